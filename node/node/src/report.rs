//! Builds the roles' part of the status, with a reason for everything that waits.

use core::time::Duration;
use std::collections::BTreeMap;

use common::joined::JoinedNode;
use common::membership::Membership;
use common::message::EpochPlan;
use common::{Endpoint, NodeId, Role, Time};
use logserver::ScrubPass;
use proxy::{CommitStats, Histogram, LATENCY_BOUNDS_US};
use sequencer::leader::{Leader, LeaderStatus, Recovery};
use sequencer::versions::BalanceStatus;

use crate::Node;

/// The version of the object's schema.
const SCHEMA: u64 = 1;

/// The node's part of the status. `serving` only means that an epoch was published. The shell
/// combines it with [`Readiness`](crate::Readiness).
#[must_use]
pub fn status(node: &Node, now: Time) -> status::Status {
    let (streams, deleted_streams) = node.catalog.counts();
    status::Status {
        schema: SCHEMA,
        node: node.peer.node.to_string(),
        incarnation: node.peer.incarnation.0,
        up_ms: ms(now, node.started),
        epoch: node.hosted.as_ref().map(|hosted| hosted.plan.epoch.0),
        serving: node.serving_epoch().is_some(),
        roles: node.roles(),
        plan: node.plan(),
        recovery: node.recovery(now),
        sequencer: node.sequencer(now),
        proxies: node.proxy_reports(now),
        resolvers: node.resolvers(),
        log: node.log(now),
        catalog: status::Catalog { streams, deleted_streams },
        identity: node.identity(),
        connectivity: node.connectivity(),
        replica_shortage: node.replica_shortage().map(|refusal| refusal.detail),
        ..Default::default()
    }
}

impl Node {
    fn identity(&self) -> Option<status::Identity> {
        let obstacles = self.leader.iter().flat_map(Leader::feature_level_obstacles);
        let report = self.identity.as_ref()?.report();
        Some(status::Identity { feature_level_waits_for: obstacles.collect(), ..report })
    }

    fn connectivity(&self) -> Option<status::Connectivity> {
        let view = &self.connectivity;
        let own = view.heartbeat(self.peer.node)?;
        // A peer may remember a node that a rebuilt register lacks.
        let is_member = |node: &NodeId| {
            self.joined.of_node(*node).is_some()
                || self.identity.as_ref().is_none_or(|identity| identity.may_be_file_node(*node))
        };
        let broken = view
            .broken_links()
            .into_iter()
            .filter(|(a, b)| is_member(a) && is_member(b))
            .map(|(a, b)| (a.to_string(), b.to_string()));
        Some(status::Connectivity {
            unreachable: names(&own.unreachable),
            broken_links: broken.collect(),
            hung_disks: names(&own.hung),
            starved: view
                .links()
                .map(|(node, _)| node)
                .filter(|node| view.is_starved(*node))
                .map(|node| node.to_string())
                .collect(),
            timeout_factor: view.timeout_factor(),
            flush_us: own.flush_us,
        })
    }

    /// The roles that this node runs in the current epoch.
    fn roles(&self) -> Vec<String> {
        let Some(hosted) = &self.hosted else { return Vec::new() };
        let me = |endpoint: &Endpoint| endpoint.peer() == self.peer;
        let plan = &hosted.plan;
        let leader = me(&plan.leader).then(|| "leader".to_owned());
        let log_server = plan.log_servers.iter().any(me).then(|| "log_server".to_owned());
        let others = self.epoch_roles().into_iter().map(|role| match role {
            Role::Proxy(index) => format!("proxy {index}"),
            Role::Resolver(index) => format!("resolver {index}"),
            other => format!("{other:?}").to_lowercase(),
        });
        leader.into_iter().chain(others).chain(log_server).collect()
    }

    /// The nodes that run each role in the current epoch.
    fn plan(&self) -> Option<status::Plan> {
        let hosted = self.hosted.as_ref()?;
        let names = |of: &[Endpoint]| -> Vec<String> {
            of.iter().map(|endpoint| endpoint.node.to_string()).collect()
        };
        let plan = &hosted.plan;
        let resolvers: Vec<Endpoint> = plan.resolvers.iter().map(|share| share.resolver).collect();
        Some(status::Plan {
            leader: plan.leader.node.to_string(),
            recovery_version: plan.recovery_version.0,
            first_version: plan.first_version.0,
            proxies: names(&plan.proxies),
            resolvers: names(&resolvers),
            table_servers: plan
                .seats
                .configuration()
                .table_servers
                .iter()
                .map(ToString::to_string)
                .collect(),
            log_servers: names(&plan.log_servers),
            absent: plan.absent.iter().map(ToString::to_string).collect(),
            replication: plan.replication.into(),
            min_replicas: plan
                .seats
                .configuration()
                .min_replicas
                .map(|count| count.min(plan.replication).into()),
            failure_domains: plan.placement().domain_count(),
            domains: domains(plan),
            absent_domains: plan.seats.domain_count(plan.absent.iter().copied()),
        })
    }

    fn recovery(&self, now: Time) -> Option<status::Leadership> {
        let leader = self.leader.as_ref()?;
        let status = leader.status();
        Some(status::Leadership {
            phase: status.phase.to_owned(),
            since_ms: ms(now, status.since),
            waiting_for: status.waiting_for.clone(),
            epoch: status.epoch.0,
            cause: status.cause.to_owned(),
            generations: status.generations,
            register_behind: leader.is_register_behind(),
            members: members(&status),
            warnings: leader.warnings().to_vec(),
            slow_log_servers: leader.slow_log_servers().map(|node| node.to_string()).collect(),
            change: leader.change_status().map(|change| status::Change {
                log_servers: names(&change.log_servers),
                replication: change.replication.into(),
                progress: change.progress,
                bytes_total: change.copying.map(|copying| copying.bytes_total),
                bytes_left: change.copying.map(|copying| copying.bytes_left),
                seconds_left: change.copying.and_then(|copying| copying.seconds_left),
            }),
            candidates: leader.candidates().iter().map(ToString::to_string).collect(),
            recoveries: status
                .recoveries
                .iter()
                .map(|recovery| past_recovery(now, recovery))
                .collect(),
        })
    }

    fn sequencer(&self, now: Time) -> Option<status::Sequencer> {
        let sequencer = self.hosted.as_ref().and_then(|hosted| hosted.sequencer.as_ref());
        sequencer.map(|sequencer| {
            let status = sequencer.status();
            status::Sequencer {
                last_version: status.last_version.0,
                idle_ms: ms(now, status.last_at),
                requests_waiting: status.proxies.iter().map(|proxy| proxy.2).sum::<usize>(),
                balance: balance(&status.balance),
            }
        })
    }

    fn proxy_reports(&self, now: Time) -> Vec<status::Proxy> {
        let proxies = self.proxies();
        proxies
            .map(|proxy| {
                let (status, contention) = (proxy.status(), proxy.contention());
                let batches = status
                    .batches
                    .iter()
                    .map(|batch| status::Batch {
                        phase: batch.phase.name().to_owned(),
                        since_ms: ms(now, batch.since),
                        version: batch.version.map(|version| version.0),
                        transactions: batch.transaction_count,
                        waiting_for: batch.waits_for.clone(),
                    })
                    .collect();
                status::Proxy {
                    index: status.index,
                    serving: status.is_serving,
                    fenced: status.is_fenced,
                    clients: status.client_count,
                    pending: status.pending_count,
                    pending_bytes: status.bytes,
                    gathering: status.gathering_count,
                    waiting_for_catalog: status.catalog_waiting_count,
                    reservations: contention.reservation_count,
                    delayed: contention.delayed_count,
                    delayed_by_reservations: contention.reserved_count,
                    throttled: contention.throttled_count,
                    catalog_through: status.catalog_through.0,
                    settlements_unconfirmed: status.unconfirmed_count,
                    known_committed: status.known_committed.0,
                    read_versions_waiting: status.read_versions_waiting,
                    batches,
                    committed: committed(proxy.commit_stats()),
                    latency: latency(proxy.commit_stats()),
                    latency_bounds_us: LATENCY_BOUNDS_US.to_vec(),
                    log_servers: status
                        .log_servers
                        .iter()
                        .map(|server| status::PushTarget {
                            node: server.endpoint.node.to_string(),
                            durable: server.durable.0,
                            state: format!("{:?}", server.state).to_lowercase(),
                            heard_ms: ms(now, server.heard_at),
                        })
                        .collect(),
                }
            })
            .collect()
    }

    fn resolvers(&self) -> Vec<status::Resolver> {
        let resolvers = self.hosted.iter().flat_map(|hosted| &hosted.resolvers);
        resolvers
            .map(|(index, resolver)| {
                let status = resolver.status();
                status::Resolver {
                    index: *index,
                    version: status.version.0,
                    oldest: status.oldest.0,
                    entries: status.entry_count,
                    memory_bytes: status.memory_bytes,
                    under_pressure: status.is_under_pressure,
                    batches_waiting: status.waiting_count,
                    held: status.held.map(|(version, wait)| status::HeldBatch {
                        version: version.0,
                        waiting_for: wait.to_string(),
                    }),
                    batches_unsettled: status.unsettled_count,
                    unsettled_bytes: status.unsettled_bytes,
                }
            })
            .collect()
    }

    fn log(&self, now: Time) -> status::Log {
        let status = self.log_server.status();
        let damaged = status.mends.blocks.iter();
        let damaged = damaged.map(|(since, what)| status::CorruptBlock {
            what: what.clone(),
            ago_ms: ms(now, *since),
        });
        status::Log {
            standing: format!("{:?}", status.standing).to_lowercase(),
            epoch: status.epoch.0,
            locked: status.locked.0,
            last: status.last.0,
            durable: status.durable.0,
            known_committed: status.known_committed.0,
            served: status.served.0,
            state: format!("{:?}", status.state).to_lowercase(),
            segments: status.segments,
            spares: status.spares,
            streams: status.streams,
            blocks: status.blocks,
            tail_bytes: status.tail_bytes,
            index_bytes: status.index_bytes,
            unflushed_bytes: status.unflushed_bytes,
            ids: status.ids,
            pulls_waiting: status.pulls_waiting,
            pulls_reading: status.pulls_reading,
            damage: status::Damage {
                damaged: status.mends.damaged,
                mended: status.mends.mended,
                pulls_waiting: status.mends.pulls_waiting,
                blocks: damaged.collect(),
            },
            scrub: status::Scrub {
                pass: status.scrub.pass.map(|pass| scrub_pass(now, &pass)),
                segment: status.scrub.segment.map(|segment| segment.0),
                last: status.scrub.last.map(|pass| scrub_pass(now, &pass)),
            },
            read_ahead_bytes: status.read_ahead_bytes,
            waiting_for: status.waits,
        }
    }
}

/// The replacement nodes with their placement slots, and the drained, removed and joined nodes.
fn members(status: &LeaderStatus) -> status::Members {
    let sittings = status.membership.seats.sittings().iter();
    let replacements = sittings.map(|sitting| status::Replacement {
        node: sitting.node.to_string(),
        seat: NodeId(sitting.seat.0).to_string(),
    });
    status::Members {
        replacements: replacements.collect(),
        drained: names(&status.membership.drained),
        removed: names(&status.membership.removed),
        seats_waiting: status.seats_waiting.clone(),
        joined: joined(&status.membership),
    }
}

fn joined(membership: &Membership) -> Vec<status::Joined> {
    let all = membership.joined.nodes().iter();
    let value = |JoinedNode { node, card }: &JoinedNode| status::Joined {
        node: node.to_string(),
        address: card.address.clone(),
        label: card.label.clone(),
    };
    all.map(value).collect()
}

/// The number of each log server's failure domain, if replicas are spread over shared domains.
fn domains(plan: &EpochPlan) -> BTreeMap<String, u64> {
    let nodes =
        plan.log_servers.iter().map(|server| server.node).chain(plan.absent.iter().copied());
    nodes
        .filter_map(|node| Some((node.to_string(), plan.seats.domain_of(node)?.0.into())))
        .collect()
}

fn committed(stats: &CommitStats) -> status::Committed {
    status::Committed {
        transactions: stats.transactions,
        records: stats.records,
        bytes: stats.bytes,
    }
}

fn latency(stats: &CommitStats) -> BTreeMap<String, status::Histogram> {
    let phases = [
        ("batching", &stats.batching),
        ("versioning", &stats.versioning),
        ("resolving", &stats.resolving),
        ("pushing", &stats.pushing),
        ("total", &stats.total),
    ];
    let report = |(name, phase): (&str, &Histogram)| {
        (
            name.to_owned(),
            status::Histogram { buckets: phase.buckets().to_vec(), sum_us: phase.sum_us() },
        )
    };
    phases.map(report).into()
}

fn names(nodes: &[NodeId]) -> Vec<String> {
    nodes.iter().map(ToString::to_string).collect()
}

fn scrub_pass(now: Time, pass: &ScrubPass) -> status::ScrubPass {
    status::ScrubPass {
        began_ago_ms: ms(now, pass.began),
        ended_ago_ms: pass.ended.map(|ended| ms(now, ended)),
        blocks: pass.blocks,
        bytes: pass.bytes,
        damaged: pass.damaged,
    }
}

fn ms(now: Time, since: Time) -> u64 {
    whole_ms(now.since(since))
}

fn whole_ms(took: Duration) -> u64 {
    u64::try_from(took.as_millis()).unwrap_or(u64::MAX)
}

fn past_recovery(now: Time, recovery: &Recovery) -> status::Recovery {
    let phases = recovery.phases.iter();
    status::Recovery {
        epoch: recovery.epoch.0,
        cause: recovery.cause.to_owned(),
        ago_ms: ms(now, recovery.began),
        took_ms: recovery.took.map(whole_ms),
        attempts: recovery.attempts.into(),
        phases_ms: phases.map(|(name, took)| ((*name).to_owned(), whole_ms(*took))).collect(),
    }
}

/// The key shard and load of each resolver. Bytes of keys that are not printable ASCII are escaped.
fn balance(status: &BalanceStatus) -> status::Balance {
    let shares = status.shares.iter().map(|share| status::KeyShard {
        resolver: share.resolver.node.to_string(),
        begin: share.begin.escape_ascii().to_string(),
        ranges: share.load,
    });
    status::Balance {
        shares: shares.collect(),
        moves: status.move_count,
        moved_at: status.moved_at.0,
        state: status.rest.name().to_owned(),
        silent: status.silent.iter().map(|resolver| format!("{resolver:?}")).collect(),
        untold: status.untold.iter().map(|proxy| format!("{proxy:?}")).collect(),
    }
}
