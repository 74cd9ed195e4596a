//! A node's place in a cluster: who it is there, and whom it knows when it starts.

use std::path::PathBuf;

use anyhow::{Context, Result};
use common::NodeId;
use common::message::NodeAddress;
use common::transport::tls::{ClientTls, Identity, ServerTls};
use sequencer::leader::Topology;

use super::MemberLock;
use crate::definition::{DefinedNode, Definition};

/// A node's place in a cluster: of the definition that it is started with, or of the register's list of those
/// that have joined.
#[derive(Clone, Debug)]
pub struct Place {
    /// Which node this is.
    pub node: NodeId,
    /// The cluster's name.
    pub cluster: String,
    /// The CA of the nodes' certificates, PEM.
    pub ca: PathBuf,
    /// The nodes that it knows at its start, itself included. Who has joined since is learned.
    pub nodes: Vec<DefinedNode>,
    /// Of the definition; `None` for a node that has none.
    pub checksum: Option<u32>,
    /// Proxies of the cluster.
    pub proxies: usize,
    /// What it makes epochs of, where it may lead.
    pub leads: Option<Topology>,
    /// Held for as long as the node runs, where it has joined.
    pub lock: Option<MemberLock>,
}

impl Place {
    /// That of a node of a definition.
    ///
    /// # Panics
    /// When the definition has no such node.
    #[must_use]
    pub fn defined(definition: &Definition, node: NodeId) -> Self {
        assert!(definition.node(node).is_some(), "{node} is not in the definition");
        let topology = &definition.topology;
        Self {
            node,
            cluster: definition.cluster.clone(),
            ca: definition.ca.clone(),
            nodes: definition.nodes.clone(),
            checksum: Some(definition.checksum()),
            proxies: topology.proxies.len(),
            leads: topology.candidates.contains(&node).then(|| topology.clone()),
            lock: None,
        }
    }

    /// What is known of a node.
    #[must_use]
    pub fn known(&self, node: NodeId) -> Option<&DefinedNode> {
        self.nodes.iter().find(|known| known.id == node)
    }

    /// Where clients reach the nodes.
    #[must_use]
    #[doc(hidden)]
    pub fn addresses(&self) -> Vec<NodeAddress> {
        let address = |known: &DefinedNode| NodeAddress {
            node: known.id,
            address: known.address.clone(),
            label: known.label.clone(),
            tls_name: known.tls_name.clone(),
        };
        self.nodes.iter().map(address).collect()
    }

    /// What the node shows, whom it trusts, and how it dials.
    pub(crate) fn tls(&self, given: Option<&ServerTls>) -> Result<(ServerTls, ClientTls)> {
        let defined: Option<Identity> =
            self.known(self.node).and_then(|known| known.identity.clone());
        let identity = given.map(|tls| tls.identity.clone()).or(defined).with_context(|| {
            format!(
                "cluster_node_certificate: {} has no certificate; set `certificate` or --tls-cert",
                self.node
            )
        })?;
        let ca = self.ca.clone();
        let dialing = ClientTls {
            ca: ca.clone(),
            identity: Some(identity.clone()),
            server_name: None,
            is_pinned: false,
        };
        let client_ca = given.and_then(|tls| tls.client_ca.clone());
        Ok((ServerTls { identity, client_ca, node_ca: Some(ca) }, dialing))
    }
}
