//! Counts the memory of requests and of responses that are not sent yet.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use millrace_client::{Code, Error, Result};

/// Of the node, and of one connection.
const LIMITS: [usize; 2] = [512 << 20, 128 << 20];

/// The counts of the node and of one connection.
#[derive(Clone, Default)]
pub(super) struct Budget([Arc<AtomicUsize>; 2]);

/// Counts until it is dropped.
pub(super) struct Charge(Budget, usize);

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
