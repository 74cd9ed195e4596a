//! Builds the output of `status`: one JSON object, with a reason for everything that waits.

use core::time::Duration;

use common::joined::JoinedNode;
use common::membership::Membership;
use common::message::EpochPlan;
use common::{Endpoint, NodeId, Role, Time};
use logserver::ScrubPass;
use proxy::{CommitStats, Histogram, LATENCY_BOUNDS_US};
use sequencer::leader::{LeaderStatus, Recovery};
use sequencer::versions::BalanceStatus;
use serde_json::{Value, json};

use crate::Node;

/// The version of the object's schema.
const SCHEMA: u64 = 1;

impl Node {
    /// The node's status, for people and scripts. `serving` only means that an epoch was published. The shell
    /// combines it with [`Readiness`](crate::Readiness).
    #[must_use]
    pub fn status_json(&self, now: Time) -> Value {
        json!({
            "schema": SCHEMA,
            "node": self.peer.node.to_string(),
            "incarnation": self.peer.incarnation.0,
            "up_ms": ms(now, self.started),
            "epoch": self.hosted.as_ref().map(|hosted| hosted.plan.epoch.0),
            "serving": self.serving_epoch().is_some(),
            "roles": self.roles(),
            "plan": self.plan(),
            "recovery": self.recovery(now),
            "sequencer": self.sequencer(now),
            "proxies": self.proxies(now),
            "resolvers": self.resolvers(),
            "log": self.log(now),
            "connectivity": self.connectivity(),
            "replica_shortage": self.replica_shortage().map(|refusal| refusal.detail),
        })
    }

    fn connectivity(&self) -> Value {
        let view = &self.connectivity;
        let Some(own) = view.heartbeat(self.peer.node) else { return Value::Null };
        let names = |nodes: &[NodeId]| nodes.iter().map(ToString::to_string).collect::<Vec<_>>();
        let broken = view.broken_links().into_iter().map(|(a, b)| names(&[a, b]));
        json!({
            "unreachable": names(&own.unreachable),
            "broken_links": broken.collect::<Vec<_>>(),
            "hung_disks": names(&own.hung),
            "starved": view.links().map(|(node, _)| node).filter(|node| view.is_starved(*node))
                .map(|node| node.to_string()).collect::<Vec<_>>(),
            "timeout_factor": view.timeout_factor(),
            "flush_us": own.flush_us,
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
    fn plan(&self) -> Value {
        let Some(hosted) = &self.hosted else { return Value::Null };
        let names = |of: &[Endpoint]| -> Vec<String> {
            of.iter().map(|endpoint| endpoint.node.to_string()).collect()
        };
        let plan = &hosted.plan;
        let resolvers: Vec<Endpoint> = plan.resolvers.iter().map(|share| share.resolver).collect();
        json!({
            "leader": plan.leader.node.to_string(),
            "recovery_version": plan.recovery_version.0,
            "first_version": plan.first_version.0,
            "proxies": names(&plan.proxies),
            "resolvers": names(&resolvers),
            "log_servers": names(&plan.log_servers),
            "absent": plan.absent.iter().map(ToString::to_string).collect::<Vec<_>>(),
            "replication": plan.replication,
            "min_replicas": plan.seats.configuration().min_replicas.map(|of| of.min(plan.replication)),
            "failure_domains": plan.placement().domain_count(),
            "domains": domains(plan),
            "absent_domains": plan.seats.domain_count(plan.absent.iter().copied()),
        })
    }

    fn recovery(&self, now: Time) -> Value {
        let Some(leader) = &self.leader else { return Value::Null };
        let status = leader.status();
        json!({
            "phase": status.phase,
            "since_ms": ms(now, status.since),
            "waiting_for": status.waiting_for,
            "epoch": status.epoch.0,
            "cause": status.cause,
            "generations": status.generations,
            "members": members(&status),
            "warnings": leader.warnings(),
            "slow_log_servers": leader.slow_log_servers().map(|node| node.to_string())
                .collect::<Vec<_>>(),
            "change": leader.change_status().map(|change| json!({
                "log_servers": change.log_servers.iter().map(ToString::to_string).collect::<Vec<_>>(),
                "replication": change.replication,
                "progress": change.progress,
                "bytes_total": change.copying.map(|copying| copying.bytes_total),
                "bytes_left": change.copying.map(|copying| copying.bytes_left),
                "seconds_left": change.copying.and_then(|copying| copying.seconds_left),
            })),
            "candidates": leader.candidates().iter().map(ToString::to_string).collect::<Vec<_>>(),
            "recoveries": status.recoveries.iter().map(|recovery| recovery_value(now, recovery))
                .collect::<Vec<_>>(),
        })
    }

    fn sequencer(&self, now: Time) -> Value {
        let sequencer = self.hosted.as_ref().and_then(|hosted| hosted.sequencer.as_ref());
        sequencer.map_or(Value::Null, |sequencer| {
            let status = sequencer.status();
            json!({
                "last_version": status.last_version.0,
                "idle_ms": ms(now, status.last_at),
                "requests_waiting": status.proxies.iter().map(|proxy| proxy.2).sum::<usize>(),
                "balance": balance(&status.balance),
            })
        })
    }

    fn proxies(&self, now: Time) -> Value {
        let proxies = self.present_proxies();
        let all: Vec<Value> = proxies
            .map(|proxy| {
                let status = proxy.status();
                let batches: Vec<Value> = status
                    .batches
                    .iter()
                    .map(|batch| {
                        json!({
                            "phase": batch.phase.name(),
                            "since_ms": ms(now, batch.since),
                            "version": batch.version.map(|version| version.0),
                            "transactions": batch.transaction_count,
                            "waiting_for": batch.waits_for,
                        })
                    })
                    .collect();
                json!({
                    "index": status.index,
                    "serving": status.is_serving,
                    "fenced": status.is_fenced,
                    "clients": status.client_count,
                    "pending": status.pending_count,
                    "pending_bytes": status.bytes,
                    "gathering": status.gathering_count,
                    "waiting_for_catalog": status.catalog_waiting_count,
                    "catalog_through": status.catalog_through.0,
                    "settlements_unconfirmed": status.unconfirmed_count,
                    "known_committed": status.known_committed.0,
                    "read_versions_waiting": status.read_versions_waiting,
                    "batches": batches,
                    "committed": committed(proxy.commit_stats()),
                    "latency": latency(proxy.commit_stats()),
                    "latency_bounds_us": LATENCY_BOUNDS_US,
                    "log_servers": status.log_servers.iter().map(|server| json!({
                        "node": server.endpoint.node.to_string(),
                        "durable": server.durable.0,
                        "state": format!("{:?}", server.state).to_lowercase(),
                        "heard_ms": ms(now, server.heard_at),
                    })).collect::<Vec<_>>(),
                })
            })
            .collect();
        json!(all)
    }

    fn resolvers(&self) -> Value {
        let resolvers = self.hosted.iter().flat_map(|hosted| &hosted.resolvers);
        let all: Vec<Value> = resolvers
            .map(|(index, resolver)| {
                let status = resolver.status();
                json!({
                    "index": index,
                    "version": status.version.0,
                    "oldest": status.oldest.0,
                    "entries": status.entry_count,
                    "memory_bytes": status.memory_bytes,
                    "under_pressure": status.is_under_pressure,
                    "batches_waiting": status.waiting_count,
                    "held": status.held.map(|(version, wait)| json!({
                        "version": version.0,
                        "waiting_for": wait.to_string(),
                    })),
                    "batches_unsettled": status.unsettled_count,
                    "unsettled_bytes": status.unsettled_bytes,
                })
            })
            .collect();
        json!(all)
    }
}

impl Node {
    fn log(&self, now: Time) -> Value {
        let status = self.log_server.status();
        let damaged = status.mends.blocks.iter();
        let damaged = damaged.map(|(since, what)| json!({"what": what, "ago_ms": ms(now, *since)}));
        json!({
            "standing": format!("{:?}", status.standing).to_lowercase(),
            "epoch": status.epoch.0,
            "locked": status.locked.0,
            "last": status.last.0,
            "durable": status.durable.0,
            "known_committed": status.known_committed.0,
            "served": status.served.0,
            "state": format!("{:?}", status.state).to_lowercase(),
            "segments": status.segments,
            "spares": status.spares,
            "streams": status.streams,
            "blocks": status.blocks,
            "tail_bytes": status.tail_bytes,
            "index_bytes": status.index_bytes,
            "unflushed_bytes": status.unflushed_bytes,
            "ids": status.ids,
            "pulls_waiting": status.pulls_waiting,
            "pulls_reading": status.pulls_reading,
            "damage": {
                "damaged": status.mends.damaged,
                "mended": status.mends.mended,
                "pulls_waiting": status.mends.pulls_waiting,
                "blocks": damaged.collect::<Vec<_>>(),
            },
            "scrub": {
                "pass": status.scrub.pass.map(|pass| pass_value(now, &pass)),
                "segment": status.scrub.segment.map(|segment| segment.0),
                "last": status.scrub.last.map(|pass| pass_value(now, &pass)),
            },
            "read_ahead_bytes": status.read_ahead_bytes,
            "waiting_for": status.waits,
        })
    }
}

/// The replacement nodes with their placement slots, and the drained, removed and joined nodes.
fn members(status: &LeaderStatus) -> Value {
    let names = |nodes: &[NodeId]| nodes.iter().map(ToString::to_string).collect::<Vec<_>>();
    let sittings = status.membership.seats.sittings().iter();
    let replacements = sittings.map(|sitting| {
        json!({"node": sitting.node.to_string(), "seat": NodeId(sitting.seat.0).to_string()})
    });
    json!({
        "heirs": replacements.collect::<Vec<_>>(),
        "drained": names(&status.membership.drained),
        "removed": names(&status.membership.removed),
        "seats_waiting": status.seats_waiting,
        "joined": joined(&status.membership),
    })
}

fn joined(membership: &Membership) -> Value {
    let all = membership.joined.nodes().iter();
    let value = |JoinedNode { node, card }: &JoinedNode| {
        let (node, address, label) = (node.to_string(), &card.address, &card.label);
        json!({"node": node, "address": address, "label": label})
    };
    json!(all.map(value).collect::<Vec<_>>())
}

/// The number of each log server's failure domain, if replicas are spread over shared domains.
fn domains(plan: &EpochPlan) -> serde_json::Map<String, Value> {
    let nodes =
        plan.log_servers.iter().map(|server| server.node).chain(plan.absent.iter().copied());
    nodes
        .filter_map(|node| Some((node.to_string(), json!(plan.seats.domain_of(node)?.0))))
        .collect()
}

fn committed(stats: &CommitStats) -> Value {
    json!({"transactions": stats.transactions, "records": stats.records, "bytes": stats.bytes})
}

fn latency(stats: &CommitStats) -> Value {
    let value = |of: &Histogram| json!({"buckets": of.buckets(), "sum_us": of.sum_us()});
    json!({
        "batching": value(&stats.batching),
        "versioning": value(&stats.versioning),
        "resolving": value(&stats.resolving),
        "pushing": value(&stats.pushing),
        "total": value(&stats.total),
    })
}

fn pass_value(now: Time, pass: &ScrubPass) -> Value {
    json!({
        "began_ago_ms": ms(now, pass.began),
        "ended_ago_ms": pass.ended.map(|ended| ms(now, ended)),
        "blocks": pass.blocks,
        "bytes": pass.bytes,
        "damaged": pass.damaged,
    })
}

fn ms(now: Time, since: Time) -> u64 {
    whole_ms(now.since(since))
}

fn whole_ms(took: Duration) -> u64 {
    u64::try_from(took.as_millis()).unwrap_or(u64::MAX)
}

fn recovery_value(now: Time, recovery: &Recovery) -> Value {
    let phases = recovery.phases.iter();
    json!({
        "epoch": recovery.epoch.0,
        "cause": recovery.cause,
        "ago_ms": ms(now, recovery.began),
        "took_ms": recovery.took.map(whole_ms),
        "attempts": recovery.attempts,
        "phases_ms": phases.map(|(name, took)| ((*name).to_owned(), json!(whole_ms(*took))))
            .collect::<serde_json::Map<_, _>>(),
    })
}

/// The key shard and load of each resolver. Bytes of keys that are not printable ASCII are escaped.
fn balance(status: &BalanceStatus) -> Value {
    let shares = status.shares.iter().map(|share| {
        json!({
            "resolver": share.resolver.node.to_string(),
            "begin": share.begin.escape_ascii().to_string(),
            "ranges": share.load,
        })
    });
    json!({
        "shares": shares.collect::<Vec<_>>(),
        "moves": status.move_count,
        "moved_at": status.moved_at.0,
        "state": status.rest.name(),
        "silent": status.silent.iter().map(|resolver| format!("{resolver:?}")).collect::<Vec<_>>(),
        "untold": status.untold.iter().map(|proxy| format!("{proxy:?}")).collect::<Vec<_>>(),
    })
}
