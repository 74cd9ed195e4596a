//! After peers refuse this node's incarnation: tells a lost counter from a duplicate process.
//!
//! An emptied or restored directory counts from too low a number, and to a peer it looks like a second
//! process with the same id. The refused node closes its links and reads each peer's status as a client.
//!
//! | a peer's link to this node's id | conclusion |
//! |---|---|
//! | stays up beyond the idle timeout | another process is this node: exit |
//! | is down at every peer that responds | restart above the highest incarnation that they have seen |
//!
//! Only `status` is needed, so this works with peers of every protocol version.

use std::time::{Duration, Instant};

use anyhow::Result;
use client::async_client::{Client, ConnectOptions};
use common::transport::tls::ClientTls;
use common::{Incarnation, NodeId, Peer};
use status::Status;
use tokio::task::JoinSet;

use super::config::Config;
use super::network::NODE_DIAL_DEADLINE;
use crate::definition::DefinedNode;
use crate::identity;

/// The pause between two status requests to a peer.
const POLL_PAUSE: Duration = Duration::from_millis(100);

/// What to do after an `identity_clash`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use]
pub enum Rejoin {
    /// Open the node again.
    Restart,
    /// Another process is this node.
    Duplicate,
}

/// A peer's link to this node's id.
struct Seen {
    incarnation: Incarnation,
    is_up: bool,
}

/// A node that has halted with `identity_clash`.
#[doc(hidden)]
pub struct RefusedNode {
    pub(super) me: Peer,
    pub(super) peers: Vec<DefinedNode>,
    pub(super) was_serving: bool,
}

impl RefusedNode {
    /// Asks the peers, and raises the stored incarnation unless this process is a duplicate. The shell must
    /// still hold the directory's lock.
    pub async fn prepare_rejoin(self, config: &Config) -> Result<Rejoin> {
        let Self { me, peers, was_serving } = self;
        let Some(place) = &config.place else { return Ok(Rejoin::Duplicate) };
        let (_, tls) = place.tls(config.tls.as_ref())?;
        let asked: JoinSet<_> =
            peers.into_iter().map(|peer| watch_link(peer, tls.clone(), me.node)).collect();
        let seen: Vec<Seen> = asked.join_all().await.into_iter().flatten().collect();
        // Without a response nothing refutes the refusal.
        let highest = seen.iter().map(|seen| seen.incarnation).max();
        let Some(highest) = highest.filter(|_| seen.iter().all(|seen| !seen.is_up)) else {
            // A refused start does not count, or a duplicate that keeps restarting would overtake the node.
            if !was_serving {
                identity::continue_after(&config.directory, me.incarnation.minus_saturating(1))?;
            }
            return Ok(Rejoin::Duplicate);
        };
        tracing::warn!(
            code = "incarnation_raised",
            "{me:?} is not above {highest}, which peers have seen: restarting above it"
        );
        identity::continue_after(&config.directory, highest.max(me.incarnation))?;
        Ok(Rejoin::Restart)
    }
}

/// Polls a peer until its link to `me` is down, or has outlasted any dead connection.
async fn watch_link(peer: DefinedNode, tls: ClientTls, me: NodeId) -> Option<Seen> {
    let mut options = ConnectOptions::new(tls.ca.clone());
    options.tls = ClientTls { server_name: Some(peer.tls_name), ..tls };
    (options.discover, options.connect_timeout) = (false, 2 * NODE_DIAL_DEADLINE);
    let idle = options.quic.idle;
    let client = Client::connect([peer.address], options).await.ok()?;
    let (deadline, mut seen) = (Instant::now() + 2 * idle, None);
    while let Ok(Some(link)) = tokio::time::timeout(idle, read_link(&client, me)).await {
        if !seen.insert(link).is_up || Instant::now() > deadline {
            break;
        }
        tokio::time::sleep(POLL_PAUSE).await;
    }
    client.close().await;
    seen
}

async fn read_link(client: &Client, me: NodeId) -> Option<Seen> {
    let status = Status::parse(&client.status().await.ok()?).ok()?;
    let name = me.to_string();
    let link = status.links().iter().find(|link| link.node == name)?;
    let incarnation = Incarnation(link.incarnation?);
    Some(Seen { incarnation, is_up: link.is_up() })
}
