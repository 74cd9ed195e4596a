//! Measures the commits a second of a saturated cluster, in virtual time.
//!
//! Each node has one main thread, whose work takes about as long as on a real node. Connections, disks
//! and tables have threads of their own, which never limit the rate here.

use common::{Message, NodeId, Role};
use serde::Serialize;

use super::caller::Calls;
use super::{Load, REPLICATION, TrafficRun};
use crate::layout::Layout;
use crate::process::{Effect, Input};

/// For sending a message to another node, and again for receiving it.
const NODE_MESSAGE_NS: u64 = 20_000;
/// For a write or flush, with its completion.
const DISK_REQUEST_NS: u64 = 40_000;
/// At a proxy.
const REQUEST_NS: u64 = 12_000;
const PROXY_RECORD_NS: u64 = 700;
/// At a resolver, for a request.
const RESOLVE_NS: u64 = 1000;
/// At a log server, for a record or a request's id.
const LOG_RECORD_NS: u64 = 200;
const RECORD_BYTES: usize = 100;
const STREAMS: u64 = 16;

/// A cluster and its load.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Shape {
    /// The first three have the logs. With at least two more, those have a proxy each.
    pub nodes: u64,
    pub clients: u64,
    /// The calls that each client keeps in flight.
    pub window: u64,
}

#[derive(Clone, Copy, Debug, Serialize)]
pub struct Ceiling {
    pub commits_per_second: u64,
    pub versions_per_second: u64,
    pub busiest_node: u64,
    pub busy_percent: u64,
}

/// Fails as [`super::measure`] does.
pub fn measure(shape: Shape, duration_ms: u64) -> Result<Ceiling, String> {
    let log_count = u64::from(REPLICATION);
    let standbys = Vec::from_iter(log_count + 1..=shape.nodes);
    let layout = Layout {
        nodes: shape.nodes,
        candidates: log_count,
        proxies: if standbys.len() > 1 { standbys } else { vec![1] },
        log_servers: (1..=log_count).collect(),
        replication: REPLICATION,
        ..Layout::single()
    };
    let calls = Calls::new(STREAMS, RECORD_BYTES, Some(shape.window));
    let mut run = TrafficRun::start(&layout, calls, shape.clients, true)?;
    let (of, busy_ns) = run.measure(Load::Commit, shape.clients, duration_ms)?;
    let (node, ns) = busy_ns.into_iter().max_by_key(|(_, ns)| *ns).unwrap_or_default();
    Ok(Ceiling {
        commits_per_second: of.calls * 1000 / duration_ms,
        versions_per_second: of.batches * 1000 / duration_ms,
        busiest_node: node,
        busy_percent: ns / (duration_ms * 10_000),
    })
}

/// The main thread's time for an input. A proxy on n1 shares it with the resolver and a log server.
pub(super) fn input_ns(node: NodeId, input: &Input) -> u64 {
    let Input::Message(envelope) = input else { return 0 };
    if let Some(request) = envelope.message.commit_request() {
        let count = request.sections.iter().map(|of| u64::from(of.record_count)).sum::<u64>();
        let other_roles_ns = RESOLVE_NS + (count + 1) * LOG_RECORD_NS;
        return REQUEST_NS + count * PROXY_RECORD_NS + u64::from(node.0 == 1) * other_roles_ns;
    }
    NODE_MESSAGE_NS
        + match &envelope.message {
            Message::Resolve(batch) => batch.transactions.len() as u64 * RESOLVE_NS,
            Message::Push(push) => {
                push.blocks.iter().map(|of| u64::from(of.record_count) * LOG_RECORD_NS).sum()
            }
            _ => 0,
        }
}

pub(super) fn effect_ns(effect: &Effect) -> u64 {
    match effect {
        Effect::Send(envelope) if envelope.to.role != Role::Client => NODE_MESSAGE_NS,
        Effect::Disk(_) => DISK_REQUEST_NS,
        _ => 0,
    }
}

#[test]
fn nine_nodes_commit_twice_as_much_as_three() {
    for (clients, window) in [(2048, 1), (384, 64)] {
        let [three, nine] =
            [3, 9].map(|nodes| measure(Shape { nodes, clients, window }, 100).unwrap());
        assert!(three.busy_percent >= 85, "the load does not saturate three nodes: {three:?}");
        assert!(nine.commits_per_second >= 2 * three.commits_per_second, "{nine:?}, {three:?}");
    }
}
