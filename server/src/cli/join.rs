//! `millrace serve --join`: a node that no definition names asks the cluster for its number.
//!
//! ```text
//!  new: draws the directory's id, makes it durable
//!  --Join over a connection that shows the node's certificate--> the leader's node: register
//!  <--its number, and where everybody is-- : DIR/member ----------------> starts
//!  nobody answers, and DIR/member has a number for this card -----------> starts with what it knows
//! ```

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use client::async_client::{Client, ConnectOptions};
use common::internal::{ClusterId, is_forgotten_among};
use common::joined::{DiskId, NodeCard};
use common::message::{ClusterView, NodeAddress};
use common::register::{RegisterOp, RegisterOutcome, RegisterState};
use common::transport::tls::{ClientTls, DEVELOPMENT_NAME, Identity};
use common::{Code, Epoch, NodeId, transport};
use millrace_host::member::{Card, Member, MemberLock, Standing};

use super::connect::is_development;
use super::exit::{Exit, Failure};
use super::output::Output;
use crate::definition::Definition;
use crate::host::Place;
use crate::host::internal::read_register_copy;
use crate::register::{Register, RegisterOptions};

/// How long a node that has joined before waits for news of the cluster, when it starts.
const REFRESH_PATIENCE: Duration = Duration::from_secs(2);
const REGISTER_TIMEOUT: Duration = Duration::from_secs(5);
/// Looks at the cluster after it has joined, at most, until an epoch serves; and the pause between them.
const VIEWS_MAX: u32 = 20;
const VIEW_PAUSE: Duration = Duration::from_millis(100);

/// How a node joins.
#[derive(Args, Clone, Debug)]
pub(crate) struct JoinArgs {
    /// Joins a running cluster as a standby node, through these comma-separated `host:port`.
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',', conflicts_with = "node",
        requires_all = ["tls_ca", "tls_cert", "tls_key", "listen"])]
    pub(crate) join: Vec<String>,
    /// Address at which others reach this node (default: --listen).
    #[arg(long, value_name = "ADDRESS", requires = "join")]
    advertise: Option<String>,
    /// Failure domain, such as a rack or zone.
    #[arg(long, value_name = "LABEL", requires = "join", default_value = "")]
    label: String,
    /// Name in this node's certificate (default: the host of its address).
    #[arg(long, value_name = "NAME", requires = "join")]
    tls_name: Option<String>,
    /// CA that signed the nodes' certificates (PEM).
    #[arg(long, value_name = "FILE", requires = "join")]
    tls_ca: Option<PathBuf>,
    /// Name expected in the certificates of the --join nodes (default: the host name).
    #[arg(long, value_name = "NAME", requires = "join")]
    join_tls_name: Option<String>,
}

impl JoinArgs {
    /// The node's place: the one that it has, or a new one. With `candidate`, the node may lead.
    ///
    /// # Errors
    /// When the directory is another node's, the card is wrong, or the cluster says no or nothing.
    pub(crate) async fn place(
        &self,
        directory: PathBuf,
        listen: Option<std::net::SocketAddr>,
        identity: Identity,
        candidate: Option<(&Definition, &RegisterOptions)>,
        output: Output,
    ) -> Result<Place> {
        let ca = self.tls_ca.clone().context("--tls-ca")?;
        let listen = listen.map(|listen| listen.to_string());
        let address = self.advertise.clone().or(listen).context("--listen")?;
        let host = || transport::host(&address).to_owned();
        let tls_name = self.tls_name.clone().unwrap_or_else(host);
        let card = Card { address, label: self.label.clone(), tls_name };
        let lock = MemberLock::take(&directory)?;
        let mut member = Member::open(&directory, card, DiskId(crate::host::seed()))?;
        let card = member.card().map_err(|error| Failure::usage(format!("join_card: {error}")))?;
        let known = member.place(ca.clone(), &lock);
        output.say(&format!("requesting a node id from {}", self.join.join(", ")));
        let mut options = ConnectOptions::new(ca.clone());
        options.tls = ClientTls {
            ca: ca.clone(),
            identity: Some(identity),
            server_name: self
                .join_tls_name
                .clone()
                .or_else(|| is_development(&ca).then(|| DEVELOPMENT_NAME.to_owned())),
            is_pinned: false,
        };
        // The nodes of --join may all have been replaced since.
        options.known = known.iter().flat_map(Place::addresses).collect();
        let (definition, register) = candidate.unzip();
        let state = read_register(register, &directory).await?;
        options.known.extend(state.iter().flat_map(joined_addresses));
        let disk = card.disk;
        let cluster = definition.map(|definition| definition.cluster.as_str());
        let id = read_register_copy(&directory)?.and_then(|copy| Some(copy.record()?.id));
        // Unlike `known`, this outlasts a change of the card.
        let own =
            Member::read(&directory)?.and_then(|old| Some(old.place(ca.clone(), &lock)?.node));
        let asked = ask(self.join.clone(), options, card, cluster, own.map(|own| (own, id)));
        let asked = match &known {
            None => asked.await,
            Some(_) => match tokio::time::timeout(REFRESH_PATIENCE, asked).await {
                Ok(asked) => asked,
                Err(_) => Err(client::Error::new(Code::TimedOut, "nobody answers".to_owned())),
            },
        };
        if let (Ok((node, _)), Some(own)) = (&asked, own)
            && own.0 != *node
        {
            let what = format!(
                "identity_clash: the directory is that of {own}, which this cluster does not know; \
                 check the volume, or join with an empty directory"
            );
            return Err(Failure::refused(what).into());
        }
        let place = match (asked, known) {
            (Ok((node, view)), known) => {
                if known.is_none()
                    && let Some(state) = read_register(register, &directory).await?
                    && !state.membership.joined.nodes().iter().any(|it| it.card.disk == disk)
                {
                    let what =
                        "cluster_conflict: the cluster uses another register than --cluster names";
                    return Err(Failure::usage(what).into());
                }
                // Persisted before it starts: the number is the register's, and this directory's.
                member.take(&directory, standing(node, &view, &member))?;
                output.say(&format!("{} has joined cluster {:?}", NodeId(node), view.cluster));
                member.place(ca, &lock).context("the node has not joined")?
            }
            (Err(error), Some(known)) if Exit::of(error.code()) == Exit::Unavailable => {
                output.say(&format!(
                    "{error}: {} is starting with its stored membership",
                    known.node
                ));
                known
            }
            (Err(error), _) => return Err(error.into()),
        };
        Ok(definition.into_iter().try_fold(place, as_candidate)?)
    }
}

/// Makes a joined node a leader candidate of the cluster in `definition`.
fn as_candidate(place: Place, definition: &Definition) -> Result<Place, Failure> {
    if definition.cluster != place.cluster {
        return Err(Failure::usage(format!(
            "cluster_conflict: --cluster describes {:?}, but the node has joined {:?}",
            definition.cluster, place.cluster
        )));
    }
    let mut topology = definition.topology.clone();
    topology.candidates.retain(|node| *node != place.node);
    topology.candidates.push(place.node);
    Ok(Place { leads: Some(topology), checksum: Some(definition.checksum()), ..place })
}

/// `None` if the register does not respond in time, because a node can start without it.
async fn read_register(
    options: Option<&RegisterOptions>,
    directory: &Path,
) -> Result<Option<RegisterState>> {
    let Some(options) = options else { return Ok(None) };
    let mut register = Register::open(options, directory)?;
    Ok(match tokio::time::timeout(REGISTER_TIMEOUT, register.apply(RegisterOp::Read)).await {
        Ok(RegisterOutcome::Value(_, bytes)) => RegisterState::decode(&bytes).ok(),
        _ => None,
    })
}

fn joined_addresses(state: &RegisterState) -> impl Iterator<Item = NodeAddress> {
    let members = &state.membership;
    members.joined.nodes().iter().filter(|it| !members.removed.contains(&it.node)).map(Into::into)
}

/// The number that the register holds for the card, and how the cluster stands.
async fn ask(
    nodes: Vec<String>,
    options: ConnectOptions,
    card: NodeCard,
    cluster: Option<&str>,
    known_as: Option<(NodeId, Option<ClusterId>)>,
) -> Result<(u64, ClusterView), client::Error> {
    let client = Client::connect(nodes, options)
        .await
        .map_err(|error| client::Error::new(Code::TimedOut, error.to_string()))?;
    let view = client.cluster().await?;
    if let Some(expected) = cluster.filter(|expected| *expected != view.cluster) {
        let what =
            format!("--cluster describes {expected:?}, but --join reaches {:?}", view.cluster);
        return Err(client::Error::new(Code::WrongCluster, what));
    }
    if let Some((node, id)) = known_as {
        check_cluster_id(id, &view)?;
        check_not_forgotten(node, &view)?;
    }
    let node = client.join(card).await?;
    let mut view = client.cluster().await?;
    for _ in 0..VIEWS_MAX {
        // A node that does not serve yet does not know who plays which role.
        if view.epoch > Epoch::ZERO {
            break;
        }
        tokio::time::sleep(VIEW_PAUSE).await;
        view = client.cluster().await?;
    }
    client.close().await;
    Ok((node.0, view))
}

/// The leader would record a foreign directory as a new node, which takes this address from the right one.
fn check_cluster_id(own: Option<ClusterId>, view: &ClusterView) -> Result<(), client::Error> {
    let theirs = view.seats.configuration().record.as_ref().map(|record| record.id);
    own.zip(theirs).filter(|(own, theirs)| own != theirs).map_or(Ok(()), |(own, theirs)| {
        let what = format!("the log belongs to cluster {own}, but --join reaches cluster {theirs}");
        Err(client::Error::new(Code::WrongCluster, what))
    })
}

/// The leader would take the directory of a forgotten node for a new one.
fn check_not_forgotten(node: NodeId, view: &ClusterView) -> Result<(), client::Error> {
    if view.joined_changes == 0 || !is_forgotten_among(node, &view.addresses) {
        return Ok(());
    }
    Err(client::Error::new(Code::NodeRemoved, format!("{node} was removed")))
}

/// What the cluster says, with the node itself as it knows itself.
fn standing(node: u64, view: &ClusterView, member: &Member) -> Standing {
    let others = view.addresses.iter().filter(|known| known.node.0 != node);
    let mut nodes: Vec<(u64, Card)> = others
        .map(|known| {
            let (address, label) = (known.address.clone(), known.label.clone());
            (known.node.0, Card { address, label, tls_name: known.tls_name.clone() })
        })
        .collect();
    nodes.push((node, member.own_card()));
    Standing { node, cluster: view.cluster.clone(), proxies: view.proxies.len(), nodes }
}
