//! Counts the memory of requests and of responses that are not sent yet.

use std::collections::VecDeque;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};

use api::{Caller, Permission};
use bytes::Bytes;
use common::Refusal;
use millrace_client::gateway::Reservation;
use millrace_client::{Code, Error, Result};

use crate::shortage::{Backlog, Shortage, Unsent};

const CONNECTION_BYTES_MAX: usize = 128 << 20;
const RESERVATIONS_MAX: usize = 16;
/// Once a limit is reached, small charges draw on a reserve. So neither a large request nor stalled pulls
/// hold up small calls, watermarks and single changes.
const RESERVE_BYTES: usize = 16 << 20;

#[derive(Clone)]
pub(super) struct Budget(Arc<Counts>);

struct Counts {
    /// Of the node, and of one connection.
    used: [Arc<AtomicUsize>; 2],
    node_bytes_max: usize,
    small_bytes_max: usize,
    /// The part of the node's count that was drawn on the reserve.
    drawn_bytes: Arc<AtomicUsize>,
    shortage: Arc<Shortage>,
    backlog: Backlog,
    /// The latest ones of a connection, which end soon after it.
    reservations: Mutex<VecDeque<Reservation>>,
}

enum Limit {
    Node,
    Connection,
}

/// Counts until it is dropped.
pub(super) struct Charge {
    budget: Budget,
    bytes: usize,
    /// The part that was drawn on the reserve.
    drawn_bytes: usize,
}

/// A caller with the charges for its results and its request.
pub(super) struct Metered(Arc<dyn Caller>, Mutex<Charge>, Charge);

struct Charged {
    bytes: Vec<u8>,
    _charge: Charge,
    _unsent: Unsent,
}

impl Budget {
    pub(super) fn new(
        node_bytes_max: usize,
        small_bytes_max: usize,
        shortage: Arc<Shortage>,
    ) -> Self {
        Self(
            Counts {
                used: <_>::default(),
                node_bytes_max,
                small_bytes_max,
                drawn_bytes: Arc::default(),
                shortage,
                backlog: <_>::default(),
                reservations: <_>::default(),
            }
            .into(),
        )
    }

    pub(super) fn for_connection(&self) -> Self {
        Self(Arc::new(Counts {
            used: [self.0.used[0].clone(), Arc::default()],
            node_bytes_max: self.0.node_bytes_max,
            small_bytes_max: self.0.small_bytes_max,
            drawn_bytes: self.0.drawn_bytes.clone(),
            shortage: self.0.shortage.clone(),
            backlog: Backlog::default(),
            reservations: Mutex::default(),
        }))
    }

    /// Whether a charge may grow to so many bytes. Fails if a limit was reached before.
    pub(super) fn check(&self, charge_bytes: usize) -> Result<()> {
        self.check_besides(charge_bytes, 0)
    }

    /// Leaves `own_bytes` uncounted.
    fn check_besides(&self, charge_bytes: usize, own_bytes: usize) -> Result<()> {
        if self.is_small(charge_bytes) && self.0.drawn_bytes.load(Relaxed) < RESERVE_BYTES {
            return Ok(());
        }
        match self.reached_limit(own_bytes) {
            None => Ok(()),
            Some(Limit::Node) => Err(self.refuse(self.0.node_bytes_max)),
            Some(Limit::Connection) => Err(overloaded(CONNECTION_BYTES_MAX)),
        }
    }

    pub(super) fn is_small(&self, charge_bytes: usize) -> bool {
        charge_bytes <= self.0.small_bytes_max
    }

    fn reached_limit(&self, own_bytes: usize) -> Option<Limit> {
        let [node, connection] = &self.0.used;
        if node.load(Relaxed) >= self.0.node_bytes_max.saturating_add(own_bytes) {
            return Some(Limit::Node);
        }
        (connection.load(Relaxed) >= CONNECTION_BYTES_MAX + own_bytes).then_some(Limit::Connection)
    }

    /// Checks the node's count against a limit.
    pub(super) fn check_within(&self, node_bytes_max: usize) -> Result<()> {
        if self.0.used[0].load(Relaxed) < node_bytes_max {
            return Ok(());
        }
        Err(self.refuse(node_bytes_max))
    }

    fn refuse(&self, node_bytes_max: usize) -> Error {
        self.report_shortage();
        overloaded(node_bytes_max)
    }

    /// Closes the connections whose responses have stalled.
    pub(super) fn report_shortage(&self) {
        self.0.shortage.report();
    }

    /// Returns when the connection must close.
    pub(super) async fn eviction(&self) {
        self.0.shortage.evicts(&self.0.backlog).await;
    }

    pub(super) fn unsent(&self) -> Unsent {
        self.0.backlog.add()
    }

    pub(super) fn charge(&self, bytes: usize) -> Charge {
        let mut charge = Charge { budget: self.clone(), bytes: 0, drawn_bytes: 0 };
        charge.add(bytes);
        charge
    }

    /// Counts a response until it is sent.
    pub(super) fn attach(&self, bytes: Vec<u8>) -> Bytes {
        Bytes::from_owner(Charged {
            _charge: self.charge(bytes.len()),
            _unsent: self.unsent(),
            bytes,
        })
    }
}

impl Charge {
    /// This is the charge of the caller's request.
    pub(super) fn meter(self, caller: Arc<dyn Caller>) -> Metered {
        Metered(caller, self.budget.charge(0).into(), self)
    }

    /// Fails if a limit was reached before.
    pub(super) fn try_add(&mut self, bytes: usize) -> Result<()> {
        self.try_add_besides(bytes, 0)
    }

    fn try_add_besides(&mut self, bytes: usize, own_bytes: usize) -> Result<()> {
        self.budget.check_besides(self.bytes + bytes, own_bytes)?;
        self.add(bytes);
        Ok(())
    }

    fn add(&mut self, bytes: usize) {
        self.bytes += bytes;
        if self.budget.is_small(self.bytes) && self.budget.reached_limit(0).is_some() {
            self.drawn_bytes += bytes;
            self.budget.0.drawn_bytes.fetch_add(bytes, Relaxed);
        }
        for used in &self.budget.0.used {
            used.fetch_add(bytes, Relaxed);
        }
    }
}

impl Caller for Metered {
    fn id_owner(&self) -> u64 {
        self.0.id_owner()
    }

    fn allows(&self, permission: Permission<'_>) -> bool {
        self.0.allows(permission)
    }

    fn deny(&self, permission: Permission<'_>) -> Refusal {
        self.0.deny(permission)
    }

    fn admit_cursors(&self, consumer: &str) -> Result<(), Refusal> {
        self.0.admit_cursors(consumer)
    }

    fn count_stored(&self, bytes: usize) {
        self.0.count_stored(bytes);
    }

    fn keep_reservation(&self, reservation: Reservation) {
        let mut all = self.2.budget.0.reservations.lock().expect("nothing panics with the lock");
        if all.len() == RESERVATIONS_MAX {
            all.pop_front();
        }
        all.push_back(reservation);
    }

    fn reserve(&self, bytes: usize) -> Result<()> {
        let mut charge = self.1.lock().expect("nothing panics with the lock");
        *charge = charge.budget.charge(0);
        // A request that exceeds a limit all alone must still be able to finish.
        if bytes == 0 { Ok(()) } else { charge.try_add_besides(bytes, self.2.bytes) }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.budget.0.drawn_bytes.fetch_sub(self.drawn_bytes, Relaxed);
        for used in &self.budget.0.used {
            used.fetch_sub(self.bytes, Relaxed);
        }
    }
}

impl AsRef<[u8]> for Charged {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

fn overloaded(limit: usize) -> Error {
    Error::new(
        Code::Overloaded,
        format!("open calls have reached their limit of {limit} bytes, a share of --memory-bytes"),
    )
}

#[test]
fn results_count_once_for_each_call_and_until_it_ends() {
    let budget = Budget::new(usize::MAX, 64 << 10, Arc::default());
    let [first, second] = [(); 2].map(|()| budget.charge(0).meter(Arc::new(api::Unrestricted)));
    for _attempt in 0..2 {
        first.reserve(CONNECTION_BYTES_MAX).unwrap();
    }
    assert_eq!(second.reserve(1 << 20).unwrap_err().code(), Code::Overloaded);
    second.reserve(0).unwrap();
    budget.for_connection().check(1 << 20).unwrap();
    drop(first);
    second.reserve(1 << 20).unwrap();
    budget
        .charge(CONNECTION_BYTES_MAX)
        .meter(Arc::new(api::Unrestricted))
        .reserve(1 << 20)
        .unwrap();
}

#[test]
fn small_calls_pass_a_large_one_up_to_their_own_limit() {
    let budget = Budget::new(1 << 20, 64 << 10, Arc::default());
    let _large = budget.for_connection().charge(100 << 20);
    let call = |bytes| {
        let mut charge = budget.for_connection().charge(0);
        charge.try_add(bytes).and_then(|()| charge.try_add(bytes)).map(|()| charge).ok()
    };
    assert!(call(64 << 10).is_none());
    let mut small =
        Vec::from_iter(core::iter::from_fn(|| call(1024).map(|_| budget.attach(vec![0; 4096]))));
    assert_eq!(small.len(), RESERVE_BYTES / 4096, "their unsent responses count");
    small.pop();
    assert!(call(100).is_some());
}

#[test]
fn small_charges_within_the_limit_leave_the_reserve_alone() {
    let budget = Budget::new(2 * RESERVE_BYTES, 64 << 10, Arc::default());
    let passed = core::iter::from_fn(|| budget.check(4096).ok().map(|()| budget.charge(4096)));
    assert_eq!(Vec::from_iter(passed).len(), 3 * RESERVE_BYTES / 4096);
}
