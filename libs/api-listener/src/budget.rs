//! Counts the memory of requests and of responses that are not sent yet.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};

use api::{Caller, Permission};
use bytes::Bytes;
use common::Refusal;
use millrace_client::{Code, Error, Result};

/// Of the node, and of one connection.
const LIMITS: [usize; 2] = [512 << 20, 128 << 20];

/// The counts of the node and of one connection.
#[derive(Clone, Default)]
pub(super) struct Budget([Arc<AtomicUsize>; 2]);

/// Counts until it is dropped.
pub(super) struct Charge(Budget, usize);

/// A caller with the charge for its results.
pub(super) struct Metered(Arc<dyn Caller>, Mutex<Charge>);

struct Charged {
    bytes: Vec<u8>,
    _charge: Charge,
}

impl Budget {
    pub(super) fn for_connection(&self) -> Self {
        Self([self.0[0].clone(), Arc::default()])
    }

    pub(super) fn check(&self) -> Result<()> {
        let full = self.0.iter().zip(LIMITS).find(|(used, limit)| used.load(Relaxed) >= *limit);
        full.map_or(Ok(()), |(_, limit)| {
            Err(Error::new(
                Code::Overloaded,
                format!("open calls have reached their limit of {limit} bytes"),
            ))
        })
    }

    pub(super) fn charge(&self, bytes: usize) -> Charge {
        let mut charge = Charge(self.clone(), 0);
        charge.add(bytes);
        charge
    }

    pub(super) fn meter(&self, caller: Arc<dyn Caller>) -> Metered {
        Metered(caller, self.charge(0).into())
    }

    /// Counts a response until it is sent.
    pub(super) fn attach(&self, bytes: Vec<u8>) -> Bytes {
        Bytes::from_owner(Charged { _charge: self.charge(bytes.len()), bytes })
    }
}

impl Charge {
    /// Fails if a limit was reached before.
    pub(super) fn try_add(&mut self, bytes: usize) -> Result<()> {
        self.0.check().map(|()| self.add(bytes))
    }

    fn add(&mut self, bytes: usize) {
        self.1 += bytes;
        for used in &self.0.0 {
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

    fn reserve(&self, bytes: usize) -> Result<()> {
        let mut charge = self.1.lock().expect("nothing panics with the lock");
        *charge = charge.0.charge(0);
        if bytes == 0 { Ok(()) } else { charge.try_add(bytes) }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        for used in &self.0.0 {
            used.fetch_sub(self.1, Relaxed);
        }
    }
}

impl AsRef<[u8]> for Charged {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[test]
fn results_count_once_for_each_call_and_until_it_ends() {
    let budget = Budget::default().for_connection();
    let [first, second] = [(); 2].map(|()| budget.meter(Arc::new(api::Unrestricted)));
    for _attempt in 0..2 {
        first.reserve(LIMITS[1]).unwrap();
    }
    assert_eq!(second.reserve(1).unwrap_err().code(), Code::Overloaded);
    second.reserve(0).unwrap();
    budget.for_connection().check().unwrap();
    drop(first);
    second.reserve(1).unwrap();
}
