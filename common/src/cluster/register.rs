//! The interface of the register, one small value with compare-and-set, and the state that Millrace stores in
//! it.
//!
//! ```text
//! leader --RegisterRequest--> file, PostgreSQL, etcd or simulated register --RegisterAnswer--> leader
//! ```
//!
//! Safety needs only the compare-and-set (I10). A response may be *indeterminate*: the value may or may not
//! have been written. The caller then reads the register, and recognises its own write by
//! [`RegisterState::stamp`].

use bytes::Bytes;
use rkyv::{Archive, Deserialize, Serialize};

use crate::configuration::Configuration;
use crate::internal::ClusterRecord;
use crate::membership::Membership;
use crate::placement::Placement;
use crate::{Epoch, NodeId, Version};

/// The largest value that every register accepts. A state is a few hundred bytes; etcd accepts 1.5 MiB.
pub const REGISTER_BYTES_MAX: usize = 240 << 10;

/// How often the register was written; 0 before the first time.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Revision(pub u64);

/// A request to the register.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RegisterRequest {
    /// Chosen by the requester, and returned in the response.
    pub id: u64,
    /// The operation.
    pub op: RegisterOp,
}

/// An operation on the register.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RegisterOp {
    /// Reads the newest value, linearizably.
    Read,
    /// Writes `value` if the register's revision is still `expect`.
    Cas {
        /// The revision that the writer has seen.
        expect: Revision,
        /// The new value.
        value: Bytes,
    },
}

/// A response from the register.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RegisterAnswer {
    /// The request's id.
    pub id: u64,
    /// The outcome.
    pub outcome: RegisterOutcome,
}

/// The outcome of a register request.
#[derive(Clone, PartialEq, Eq, Debug)]
#[must_use]
pub enum RegisterOutcome {
    /// The value and its revision; empty bytes at revision 0.
    Value(Revision, Bytes),
    /// Written, with this new revision.
    Written(Revision),
    /// Not written, because another writer changed the revision. Read again.
    Lost,
    /// Perhaps written. Read and compare.
    Indeterminate(String),
    /// Not reached; nothing was written.
    Unavailable(String),
}

/// The state that the register stores.
#[derive(Clone, PartialEq, Eq, Debug, Hash, Archive, Serialize, Deserialize)]
pub struct RegisterState {
    /// The newest epoch that a leader has claimed.
    pub epoch: Epoch,
    /// The node that claimed it.
    pub leader: NodeId,
    /// Random for each write, so that a writer recognises its own write after an indeterminate outcome.
    pub stamp: u64,
    /// All generations that may still hold data, oldest first; only the last has no end.
    pub generations: Vec<Generation>,
    /// The holders of the placement slots, and the drained, removed and joined nodes.
    pub membership: Membership,
}

/// The log servers of one epoch.
#[derive(Clone, PartialEq, Eq, Debug, Hash, Archive, Serialize, Deserialize)]
pub struct Generation {
    /// The newest epoch that wrote to it. Consecutive epochs on the same log servers share one generation.
    pub epoch: Epoch,
    /// The oldest epoch that wrote to it.
    pub first_epoch: Epoch,
    /// The recovery version at which it began, exclusive.
    pub begin: Version,
    /// The last version that survived, inclusive; `None` while it is live.
    pub end: Option<Version>,
    /// The log servers that hold its data, in placement order.
    pub log_servers: Vec<NodeId>,
    /// Log servers that have assigned streams, but whose logs were incomplete when it began.
    pub absent: Vec<NodeId>,
    /// Replicas of each stream, including those on absent log servers.
    pub replication: u8,
}

impl Generation {
    /// How many of its log servers may be unreachable while every stream still has a replica on the others.
    #[must_use]
    pub fn spare_copies(&self) -> usize {
        usize::from(self.replication).saturating_sub(1 + self.absent.len())
    }
}

const MAGIC: [u8; 4] = *b"MRRG";
const FORMAT: u16 = 4;
/// Written only if there is a configuration, so that earlier releases read the other values.
const FORMAT_WITH_CONFIGURATION: u16 = 5;
/// Each field of the configuration's extension has a lowest format.
const FORMAT_MAX: u16 = 8;
const HEADER_BYTES: usize = 12;

impl RegisterState {
    /// The state of a register that was never written.
    #[must_use]
    pub fn empty() -> Self {
        Self {
            epoch: Epoch::ZERO,
            leader: NodeId::ZERO,
            stamp: 0,
            generations: Vec::new(),
            membership: Membership::default(),
        }
    }

    /// The log servers of the last generation, including absent ones.
    #[must_use]
    pub fn placed(&self) -> Vec<NodeId> {
        let last = self.generations.last();
        last.map_or_else(Vec::new, |last| [&last.log_servers[..], &last.absent].concat())
    }

    #[doc(hidden)]
    #[must_use]
    pub fn record(&self) -> Option<&ClusterRecord> {
        self.membership.seats.configuration().record.as_ref()
    }

    /// The placement of the last generation.
    #[must_use]
    pub fn placement(&self) -> Option<Placement> {
        let replication = self.generations.last()?.replication;
        Some(Placement::of(&self.membership.seats, &self.placed(), replication))
    }

    /// The bytes: `MRRG`, u16 format, u16 zero, u32 crc32c of the rest, then the rkyv body. From format 5
    /// on the body is followed by the rkyv configuration and its length as a u32.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut body = rkyv::to_bytes::<rkyv::rancor::Error>(self).expect("plain data encodes");
        let configuration = self.membership.seats.encode_configuration();
        let base = if configuration.is_empty() { FORMAT } else { FORMAT_WITH_CONFIGURATION };
        let format =
            self.membership.seats.configuration().requires(base, |tag| tag.register_format);
        if !configuration.is_empty() {
            let length = u32::try_from(configuration.len()).expect("a few kilobytes");
            body.extend_from_slice(&configuration);
            body.extend_from_slice(&length.to_le_bytes());
        }
        let mut out = Vec::with_capacity(HEADER_BYTES + body.len());
        out.extend_from_slice(&MAGIC);
        out.extend_from_slice(&format.to_le_bytes());
        out.extend_from_slice(&[0; 2]);
        out.extend_from_slice(&crc32c::crc32c(&body).to_le_bytes());
        out.extend_from_slice(&body);
        Bytes::from(out)
    }

    /// Whether `bytes` are an intact value of a later release, which must not be overwritten.
    #[must_use]
    pub fn has_newer_format(bytes: &[u8]) -> bool {
        bytes.split_at_checked(HEADER_BYTES).is_some_and(|(head, body)| {
            head[..4] == MAGIC
                && u16::from_le_bytes([head[4], head[5]]) > FORMAT_MAX
                && head[8..] == crc32c::crc32c(body).to_le_bytes()
        })
    }

    /// The inverse of [`RegisterState::encode`]. Empty input decodes to the empty state.
    ///
    /// # Errors
    /// A description of the defect.
    pub fn decode(bytes: &[u8]) -> Result<Self, String> {
        if bytes.is_empty() {
            return Ok(Self::empty());
        }
        if bytes.len() < HEADER_BYTES || bytes[..4] != MAGIC {
            return Err("not a Millrace register".to_owned());
        }
        let format = u16::from_le_bytes([bytes[4], bytes[5]]);
        if !(FORMAT..=FORMAT_MAX).contains(&format) {
            return Err(format!(
                "register format {format}; this build knows {FORMAT} to {FORMAT_MAX}"
            ));
        }
        let body = &bytes[HEADER_BYTES..];
        let stored = u32::from_le_bytes([bytes[8], bytes[9], bytes[10], bytes[11]]);
        let computed = crc32c::crc32c(body);
        if stored != computed {
            return Err(format!("register checksum {stored:08x}, computed {computed:08x}"));
        }
        let (body, configuration) = match format {
            FORMAT => (body, &[][..]),
            _ => split_configuration(body).ok_or("the register's configuration is cut off")?,
        };
        let mut state: Self =
            rkyv::from_bytes::<_, rkyv::rancor::Error>(body).map_err(|error| error.to_string())?;
        let configuration = Configuration::decode(configuration).map_err(|of| of.to_string())?;
        state.membership.seats.configure(configuration);
        state.check()?;
        Ok(state)
    }

    /// Checks the membership, and that generations are in epoch order, that all but the last are closed, and
    /// that each begins at or above the end of the previous one.
    ///
    /// # Errors
    /// A description of the violation.
    pub fn check(&self) -> Result<(), String> {
        self.membership.check()?;
        for pair in self.generations.windows(2) {
            let Some(end) = pair[0].end else {
                return Err(format!("{} has a successor but no end", pair[0].epoch));
            };
            if pair[0].epoch >= pair[1].epoch || pair[1].begin < end {
                return Err(format!(
                    "{} ends at {end} but {} begins at {}",
                    pair[0].epoch, pair[1].epoch, pair[1].begin
                ));
            }
        }
        match self.generations.last() {
            Some(last) if last.epoch > self.epoch => {
                Err(format!("generation {} is above epoch {}", last.epoch, self.epoch))
            }
            _ => Ok(()),
        }
    }
}

fn split_configuration(body: &[u8]) -> Option<(&[u8], &[u8])> {
    let (rest, length) = body.split_last_chunk()?;
    let length = Some(u32::from_le_bytes(*length) as usize).filter(|length| *length > 0)?;
    rest.split_at_checked(rest.len().checked_sub(length)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn states_round_trip_and_damage_is_named() {
        let state = RegisterState {
            epoch: Epoch(2),
            leader: NodeId(7),
            stamp: 9,
            generations: vec![Generation {
                epoch: Epoch(2),
                first_epoch: Epoch(2),
                begin: Version(5),
                end: None,
                log_servers: vec![NodeId(7)],
                absent: vec![NodeId(8)],
                replication: 2,
            }],
            membership: Membership::default(),
        };
        let bytes = state.encode();
        assert_eq!(RegisterState::decode(&bytes).unwrap(), state);
        assert_eq!(RegisterState::decode(&[]).unwrap(), RegisterState::empty());
        for at in 0..bytes.len() * 8 {
            let mut bad = bytes.to_vec();
            bad[at / 8] ^= 1 << (at % 8);
            if !(6..8).contains(&(at / 8)) {
                assert!(RegisterState::decode(&bad).is_err(), "bit {at}");
            }
        }
    }
}
