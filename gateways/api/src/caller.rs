//! Who makes a call, and what the policy lets it do.

use common::Refusal;
use common::catalog::{API_OUTCOMES, NAME_BYTES_MAX};
use millrace_client::{Code, Error, Result};

/// The sender of a request.
pub trait Caller: Send + Sync {
    /// Keeps the request ids of principals apart. It is stored with them.
    fn id_owner(&self) -> u64;
    fn allows(&self, permission: Permission<'_>) -> bool;
    /// Logs a denial, and explains it.
    fn deny(&self, permission: Permission<'_>) -> Refusal;

    /// Counts the memory that the call holds from now on, while it can still be refused.
    fn reserve(&self, _bytes: usize) -> Result<()> {
        Ok(())
    }

    /// Fails if the consumer's owner has used up its share of cursors.
    fn admit_cursors(&self, _consumer: &str) -> Result<(), Refusal> {
        Ok(())
    }

    /// Counts what a call stores beside its request against the write quota.
    fn count_stored(&self, _bytes: usize) {}

    /// Keeps a reservation until the caller disconnects.
    fn keep_reservation(&self, _reservation: millrace_client::gateway::Reservation) {}
}

/// Each has the name of a stream, unless it says otherwise.
#[derive(Clone, Copy, Debug)]
pub enum Permission<'a> {
    Describe(&'a str),
    Read(&'a str),
    /// Every stream whose name starts with this.
    ReadPrefix(&'a str),
    Write(&'a str),
    Admin(&'a str),
    /// The cursors of this consumer.
    Cursor(&'a str),
}

/// Any caller of a node without a policy.
pub struct Unrestricted;

impl Caller for Unrestricted {
    fn id_owner(&self) -> u64 {
        0
    }

    fn allows(&self, _: Permission<'_>) -> bool {
        true
    }

    fn deny(&self, permission: Permission<'_>) -> Refusal {
        unreachable!("{permission:?} was allowed")
    }
}

impl dyn Caller + '_ {
    pub(crate) fn require(&self, permission: Permission<'_>) -> Result<()> {
        use Permission::*;
        let (Describe(name) | Read(name) | ReadPrefix(name) | Write(name) | Admin(name)
        | Cursor(name)) = permission;
        // Errors repeat the name.
        if name.len() > NAME_BYTES_MAX {
            let detail = format!("a name has {} bytes; the limit is {NAME_BYTES_MAX}", name.len());
            return Err(Error::new(Code::BadName, detail));
        }
        if name == API_OUTCOMES {
            return Err(Error::new(Code::SystemStream, format!("{name:?} is reserved")));
        }
        if self.allows(permission) {
            Ok(())
        } else {
            Err(client::Error::from(self.deny(permission)).into())
        }
    }

    /// A stream's admin may use any cursor on it.
    pub(crate) fn require_cursor(&self, consumer: &str, stream: &str) -> Result<()> {
        self.require(Permission::Read(stream))?;
        if consumer.len() <= NAME_BYTES_MAX && self.allows(Permission::Admin(stream)) {
            return Ok(());
        }
        self.require(Permission::Cursor(consumer))
    }
}
