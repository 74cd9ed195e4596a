//! Messages between the leader, the nodes and the log servers. Each belongs to the leader's epoch, which its
//! frame names.

use rkyv::{Archive, Deserialize, Serialize};

use crate::joined::JoinedNodes;
use crate::membership::SlotMap;
use crate::placement::Placement;
use crate::{Endpoint, Epoch, NodeId, Peer, Role, StreamId, Version, placement};

/// Leader to candidate: this epoch's leader is alive. A candidate that hears it claims no epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Beat {}

/// Leader or candidate to candidate: take over now, because the leader is stopping or the receiver is a
/// better candidate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct HandOver {}

/// Leader to log server: refuse every older epoch permanently.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Lock {
    /// The epoch of the last generation in the register. The log server reports its end in that generation.
    pub generation: Epoch,
}

/// Log server to leader: locked, persistently; everything that was accepted is durable (I8).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Locked {
    /// The version through which this server has the whole generation, inclusive. It will never announce more
    /// for an older epoch. Frames of later, unpublished epochs do not count, because other log servers may
    /// not have applied those epochs' truncations. Zero if the server knows nothing of the generation, which
    /// means that its log is not the one that took part.
    pub durable: Version,
    /// The highest version that it knows committed.
    pub known_committed: Version,
}

/// A resolver and the start of its key shard.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct ResolverShare {
    /// The resolver.
    pub resolver: Endpoint,
    /// The first key of its shard, which ends where the next shard begins.
    pub begin: Vec<u8>,
}

/// Everything about an epoch that its roles must agree on.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct EpochPlan {
    /// The epoch.
    pub epoch: Epoch,
    /// RV: the last version of the old epochs that survives.
    pub recovery_version: Version,
    /// RTV: the first version of this epoch; its previous version is RV.
    pub first_version: Version,
    /// The leader.
    pub leader: Endpoint,
    /// The sequencer.
    pub sequencer: Endpoint,
    /// The proxies.
    pub proxies: Vec<Endpoint>,
    /// The resolvers. The first key shard begins with the empty key.
    pub resolvers: Vec<ResolverShare>,
    /// The log servers, in placement order.
    pub log_servers: Vec<Endpoint>,
    /// Log servers whose logs are incomplete through RV. Their streams have one replica fewer until they have
    /// caught up. They span fewer than `replication` failure domains.
    pub absent: Vec<NodeId>,
    /// The members of `log_servers` that were absent from the previous generation, or whose log ends below
    /// RV. They copy the missing versions through RV before they confirm their recruitment.
    pub returning: Vec<NodeId>,
    /// Replicas of each stream, including those on absent log servers.
    pub replication: u8,
    /// The placement slots of replacement nodes, including absent ones.
    pub seats: SlotMap,
}

impl EpochPlan {
    /// The indexes in `log_servers` of the replicas of `stream`, best first; at least one.
    #[must_use]
    pub fn holders(&self, stream: StreamId) -> Vec<usize> {
        let present: Vec<NodeId> = self.log_servers.iter().map(|server| server.node).collect();
        placement::holders(stream, &self.seats, &present, &self.absent, self.replication)
    }

    /// The indexes of the log servers that get the blocks of `stream`: its replicas, and the servers that are
    /// prepared to hold it.
    #[must_use]
    pub fn receivers(&self, stream: StreamId) -> Vec<usize> {
        let (mut places, configuration) = (self.holders(stream), self.seats.configuration());
        if configuration.change.is_some() {
            for (place, server) in self.log_servers.iter().enumerate() {
                let slot = self.seats.slot_of(server.node);
                if !places.contains(&place) && configuration.will_hold(slot, stream) {
                    places.push(place);
                }
            }
        }
        places
    }

    /// The plan once its epoch is published: the returning log servers are complete, and can be copied from.
    #[doc(hidden)]
    #[must_use]
    pub fn published(&self) -> Self {
        Self { returning: Vec::new(), ..self.clone() }
    }

    /// The roles that the leader recruits.
    #[doc(hidden)]
    #[must_use]
    pub fn roles(&self) -> Vec<Endpoint> {
        let resolvers = self.resolvers.iter().map(|share| share.resolver);
        let rest = self.proxies.iter().chain(&self.log_servers).copied();
        [self.sequencer].into_iter().chain(resolvers).chain(rest).collect()
    }

    /// All log servers, present and absent.
    #[must_use]
    pub fn placed(&self) -> Vec<NodeId> {
        let present = self.log_servers.iter().map(|server| server.node);
        present.chain(self.absent.iter().copied()).collect()
    }

    /// The placement that clients see.
    #[must_use]
    pub fn placement(&self) -> Placement {
        Placement::of(&self.seats, &self.placed(), self.replication)
    }

    /// The placement that this epoch replaces, if it is a switch.
    #[must_use]
    pub fn previous_placement(&self) -> Option<Placement> {
        let previous = self.seats.configuration().previous.as_ref()?;
        let whole = previous.whole.iter().map(|server| server.node);
        let slots = whole.chain(previous.others.iter().copied()).map(|node| {
            let seat = self.seats.slot_of(node);
            (seat, previous.domains.iter().find(|slot| slot.seat == seat).map(|slot| slot.domain))
        });
        Some(Placement::new(slots, previous.replication))
    }

    /// Whether this epoch is a switch in which `node` adds streams to its existing log.
    #[must_use]
    pub fn is_receiver(&self, node: NodeId) -> bool {
        let (configuration, slot) = (self.seats.configuration(), self.seats.slot_of(node));
        configuration.previous.is_some()
            && self.returning.contains(&node)
            && configuration.rebuilt.contains(&(slot, self.epoch))
    }

    /// Whether `node` copies streams in order to become a log server at the switch.
    #[must_use]
    pub fn is_being_added(&self, node: NodeId) -> bool {
        self.seats.is_prepared(node) && !self.placed().contains(&node)
    }

    /// Whether every stream keeps a replica without the absent log servers and `node`.
    #[must_use]
    pub fn can_do_without(&self, node: NodeId) -> bool {
        let missing = self.absent.iter().copied().chain([node]);
        self.seats.domain_count(missing) < usize::from(self.replication)
    }

    /// Whether every stream keeps `min_replicas` replicas without the absent log servers and `missing` (I20).
    #[must_use]
    pub fn keeps_minimum(&self, missing: impl IntoIterator<Item = NodeId>) -> bool {
        self.seats.keeps_minimum(self.replication, self.absent.iter().copied().chain(missing))
    }

    /// One more than the log servers that a recovery can leave unlocked (I4).
    #[must_use]
    pub fn confirmations_needed(&self) -> usize {
        let spare = usize::from(self.replication) - 1;
        let spare = spare - self.seats.domain_count(self.absent.iter().copied());
        if self.seats.configuration().domains.is_empty() {
            return spare + 1;
        }
        let absent: Vec<_> = self.absent.iter().map(|node| self.seats.domain_of(*node)).collect();
        let mut present: Vec<_> =
            self.log_servers.iter().map(|server| self.seats.domain_of(server.node)).collect();
        // The rest of an absent log server's domain can fail too, at no further cost.
        present.retain(|domain| !absent.contains(domain));
        let free = self.log_servers.len() - present.len();
        present.sort_unstable();
        let mut sizes: Vec<usize> = present.chunk_by(|a, b| a == b).map(<[_]>::len).collect();
        sizes.sort_unstable();
        free + sizes.iter().rev().take(spare).sum::<usize>() + 1
    }

    /// Asserts the invariants of a plan.
    pub fn check(&self) {
        assert!(
            self.first_version.since(self.recovery_version) > 2 * crate::LIFE_VERSIONS_MAX,
            "I5: {} is not far enough above {}",
            self.first_version,
            self.recovery_version
        );
        assert!(!self.proxies.is_empty() && !self.log_servers.is_empty(), "an epoch has all roles");
        assert!(
            self.resolvers.first().is_some_and(|first| first.begin.is_empty())
                && self.resolvers.windows(2).all(|pair| pair[0].begin < pair[1].begin),
            "the shares cover the key space in order"
        );
        let replication = usize::from(self.replication);
        let domain_count = |nodes: &[NodeId]| self.seats.domain_count(nodes.iter().copied());
        let (present, absent) = (self.log_servers.len(), domain_count(&self.absent));
        assert!(
            (1..=domain_count(&self.placed())).contains(&replication) && absent < replication,
            "I9: {replication} copies on {present} log servers, {absent} more are absent"
        );
        let has_sources = match &self.seats.configuration().previous {
            Some(previous) => absent == 0 && !previous.whole.is_empty(),
            None => domain_count(&[&self.absent[..], &self.returning].concat()) < replication,
        };
        let is_whole = |server: &&Endpoint| !self.returning.contains(&server.node);
        assert!(
            self.log_servers.iter().filter(is_whole).count() + self.returning.len() == present
                && has_sources,
            "I9: {:?} return to {:?}, {absent} are absent of {replication} copies",
            self.returning,
            self.log_servers
        );
        let is_present = |node| self.log_servers.iter().any(|server| server.node == node);
        assert!(!self.absent.iter().any(|node| is_present(*node)), "{:?} are there", self.absent);
    }
}

/// Leader to node: play this role in this epoch. A role of an older epoch ends with it.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Recruit {
    /// The role.
    pub role: Role,
    /// The epoch.
    pub plan: EpochPlan,
}

/// Node to leader: the role has started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Recruited {
    /// The role.
    pub role: Role,
}

/// Leader to node: the generation is in the register; clients may know of it (I10).
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Serve {
    /// The epoch.
    pub plan: EpochPlan,
}

/// Leader to node: the joined nodes, as the register has them. Resent until the node's responses show that it
/// has this list.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Members {
    /// All joined nodes.
    pub joined: JoinedNodes,
}

/// Node to leader: clients are being served.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Serving {}

/// Proxy to leader: its oldest batch has waited for `stall_ms` for roles whose nodes may well be alive.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Stalled {
    /// The roles that have not responded.
    pub waits_for: Vec<Endpoint>,
}

/// The first message on a connection, from both sides.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Hello {
    /// The sender.
    pub peer: Peer,
    /// The lowest protocol version that the sender supports.
    pub protocol_min: u16,
    /// The highest one.
    pub protocol_max: u16,
    /// Whether the sender is a client rather than a node.
    pub is_client: bool,
}

/// The first message on a connection between nodes, from both sides.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct NodeHello {
    /// The sender.
    pub peer: Peer,
    /// The node that the sender expects, because another node may have taken over its address.
    pub to: NodeId,
    /// Random for each process, to distinguish two processes that claim the same incarnation.
    pub stamp: u64,
    /// The lowest protocol version that the sender supports.
    pub protocol_min: u16,
    /// The highest one.
    pub protocol_max: u16,
    /// The name of the sender's cluster.
    pub cluster: String,
    /// A checksum of the sender's cluster configuration. Nodes warn if theirs differ.
    pub definition: u32,
}
