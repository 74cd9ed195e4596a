//! Moves clients from the busiest proxy to the least busy ones.
//!
//! ```text
//!  each second:  proxy --ProxyLoad--> the others      the busiest --UseProxy--> some of its clients
//! ```
//!
//! A client keeps its proxy, because its calls then share requests. Only one proxy moves clients at a time,
//! and only if that lowers the highest load, so clients do not move back and forth.

use core::cmp::Reverse;
use core::time::Duration;
use std::collections::BTreeMap;

use common::message::{ProxyLoad, UseProxy};
use common::{Cx, Endpoint, Time};

use crate::Proxy;
use crate::batch::Transaction;

const PERIOD: Duration = Duration::from_secs(1);
/// A request costs the main thread as much as so many of its small transactions, and so do these bytes.
const REQUEST_LOAD: u64 = 8;
const BYTES_PER_LOAD: u64 = 256;
/// A move must leave its target below the busiest proxy's load by this part.
const GAIN_DIVISOR: u64 = 8;

#[derive(Clone, Debug, Default)]
pub(crate) struct Spread {
    /// Of this period, by client. Ordered lanes cannot move, and count under `None`.
    loads: BTreeMap<Option<Endpoint>, u64>,
    since: Time,
    /// The other proxies' latest reports, by index.
    reports: BTreeMap<u8, (u64, Time)>,
    /// The reports do not show the last moves before this time.
    settled_at: Time,
}

impl Proxy {
    pub(crate) fn count_load(&mut self, transaction: &Transaction) {
        if self.plan.proxies.len() > 1 {
            let client = transaction.request.lane.is_none().then_some(transaction.client);
            *self.spread.loads.entry(client).or_default() += REQUEST_LOAD
                + u64::from(transaction.position_count())
                + transaction.charge.bytes() / BYTES_PER_LOAD;
        }
    }

    pub(crate) fn handle_load(&mut self, cx: &Cx<'_>, from: Endpoint, report: ProxyLoad) {
        if let Some((index, _)) = (0..).zip(&self.plan.proxies).find(|(_, of)| **of == from) {
            self.spread.reports.insert(index, (report.load, cx.now));
        }
    }

    pub(crate) fn spread_clients(&mut self, cx: &mut Cx<'_>) {
        let spread = &mut self.spread;
        let elapsed = cx.now.since(spread.since);
        if elapsed < PERIOD {
            return;
        }
        spread.since = cx.now;
        spread.reports.retain(|_, (_, at)| cx.now.since(*at) < 2 * PERIOD);
        let mut loads = core::mem::take(&mut spread.loads);
        loads.values_mut().for_each(|load| *load = *load * 1000 / elapsed.as_millis() as u64);
        let own = loads.values().sum::<u64>();
        let others = BTreeMap::from_iter(spread.reports.iter().map(|(index, of)| (*index, of.0)));
        let highest_other = others.iter().map(|(index, load)| (*load, Reverse(*index))).max();
        // Below a full batch in a second, no proxy is busy, and an idle cluster sends nothing.
        if own.max(highest_other.map_or(0, |of| of.0)) < cx.knobs.batch_transactions_max {
            return;
        }
        let me = cx.me;
        for other in self.plan.proxies.iter().filter(|of| **of != me) {
            cx.send(*other, self.plan.epoch, ProxyLoad { load: own });
        }
        if cx.now < spread.settled_at || highest_other > Some((own, Reverse(self.index))) {
            return;
        }
        // In a random order, because released clients ignore the advice.
        let mut clients =
            Vec::from_iter(loads.iter().filter_map(|(of, load)| Some(((*of)?, *load))));
        clients.sort_by_cached_key(|_| cx.rng.next());
        for (client, index) in moves(own, others, clients) {
            spread.settled_at = cx.now.plus(2 * PERIOD + PERIOD / 2);
            cx.send(client, self.plan.epoch, UseProxy { index });
        }
    }
}

/// Each client that should leave a proxy with the load `own`, and the index of its next proxy.
fn moves<C>(mut own: u64, mut others: BTreeMap<u8, u64>, clients: Vec<(C, u64)>) -> Vec<(C, u8)> {
    let total = others.values().fold(own, |sum, load| sum.saturating_add(*load));
    let mean = total / (1 + others.len() as u64);
    let mut moves = Vec::new();
    for (client, load) in clients {
        let Some((index, least)) = others.iter_mut().min_by_key(|(_, load)| **load) else { break };
        if own > mean && least.saturating_add(load) < own - own / GAIN_DIVISOR {
            own -= load;
            *least += load;
            moves.push((client, *index));
        }
    }
    moves
}

#[test]
fn clients_move_only_if_that_lowers_the_highest_load() {
    let targets = |others: [u64; 2], loads: &[u64]| {
        let clients = loads.iter().map(|load| ((), *load)).collect();
        let moves = moves(loads.iter().sum(), (1..).zip(others).collect(), clients);
        Vec::from_iter(moves.into_iter().map(|((), index)| index))
    };
    assert_eq!(targets([0, 0], &[100; 6]), [1, 2, 1, 2]);
    assert_eq!(targets([100, 0], &[100, 100]), [2]);
    assert_eq!(targets([0, 0], &[600]), [0; 0], "a lone client stays");
    assert_eq!(targets([100, 100], &[100, 100]), [0; 0]);
    assert_eq!(targets([95, 95], &[1; 100]), [0; 0], "noise moves nobody");
}
