//! Records the point at which a restored or salvaged log diverges from the cluster's earlier history.
//!
//! Both create and delete a stream. The creation has the header `millrace.fork`, big-endian:
//!
//! ```text
//! format 1 | restored 8 | version 8 | (stream 8 | end offset 8)*
//! ```

use std::collections::BTreeMap;

use bytes::{Buf, BufMut, BytesMut};

use super::{Catalog, Kind};
use crate::record::Record;
use crate::{Code, Offset, Refusal, StreamId, Version};

const HEADER: &str = "millrace.fork";
const FORMAT: u8 = 1;

/// One restore or salvage.
#[derive(Clone, PartialEq, Eq, Debug, Hash)]
#[non_exhaustive]
pub struct Fork {
    /// The last version that both histories have.
    pub restored: Version,
    /// The version of this record, above all of the abandoned history.
    pub version: Version,
    /// The end offsets of the streams that may lack records from before `restored`.
    pub cut: BTreeMap<StreamId, Offset>,
}

impl Fork {
    /// Starts the name of a fork's stream.
    pub const NAME_PREFIX: &str = "__restored/";
    /// Stream ids to skip, because the abandoned history may have used them.
    pub const STREAM_MARGIN: u64 = 1000;

    /// A fork in which no stream ends early.
    #[must_use]
    pub const fn new(restored: Version, version: Version) -> Self {
        Self { restored, version, cut: BTreeMap::new() }
    }

    /// Whether a record claims to be a fork. Clients must not write one.
    #[must_use]
    pub fn is_in(record: &Record) -> bool {
        record.headers.iter().any(|(name, _)| name == HEADER)
    }

    /// The catalog records for `version` and the next one. Later streams get ids above `stream`.
    #[must_use]
    pub fn records(&self, mut catalog: Catalog, stream: StreamId) -> [Record; 2] {
        let name = format!("{}{}", Self::NAME_PREFIX, self.version.0);
        let is_free = !catalog.contains(stream) && !catalog.is_deleted(stream);
        let stream = if is_free { stream.max(catalog.next_id()) } else { catalog.next_id() };
        let creation = self.add_to(catalog.creation_of_kind(&name, stream, Kind::Internal));
        catalog.apply(&creation).expect("the key and the id are unused");
        [creation, catalog.deletion(stream).expect("it was created").to_record()]
    }

    /// Adds this fork to the record that creates its stream.
    #[must_use]
    pub fn add_to(&self, mut creation: Record) -> Record {
        let mut value = BytesMut::new();
        value.put_u8(FORMAT);
        let cut = self.cut.iter().flat_map(|(stream, end)| [stream.0, end.0]);
        [self.restored.0, self.version.0].into_iter().chain(cut).for_each(|it| value.put_u64(it));
        creation.headers.push((HEADER.into(), value.freeze()));
        creation
    }

    pub(super) fn from_record(record: &Record) -> Option<Self> {
        let mut value = &record.headers.iter().find(|(name, _)| name == HEADER)?.1[..];
        value.try_get_u8().ok().filter(|format| *format == FORMAT)?;
        let mut pair = || value.try_get_u64().ok().zip(value.try_get_u64().ok());
        let (restored, version) = pair()?;
        let cut = core::iter::from_fn(pair).map(|(stream, end)| (StreamId(stream), Offset(end)));
        Some(Self { restored: Version(restored), version: Version(version), cut: cut.collect() })
    }

    pub(super) fn check_position(&self, position: Version) -> Result<(), Refusal> {
        // A pull of the restored log can report the version just below the fork as its watermark.
        if position <= self.restored || position >= self.version.minus_saturating(1) {
            return Ok(());
        }
        let detail = format!(
            "{position} is from an abandoned history: the cluster was restored to {0}, and the later \
             commits are gone. Undo their effects or accept them, and continue after {0}",
            self.restored
        );
        Err(Refusal::new(Code::AbandonedVersion, detail))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::Catalog;

    /// Restored to v5 and forked at v256; s17 ends early, at offset 3.
    const STORED: &[u8] =
        b"\x01\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\0\x11\0\0\0\0\0\0\0\x03";

    #[test]
    fn a_stored_fork_refuses_the_positions_between_the_histories() {
        let mut catalog = Catalog::default();
        let mut fork = Fork::new(Version(5), Version(256));
        fork.cut.insert(StreamId(17), Offset(3));
        let record = fork.add_to(catalog.creation("__restored/256", StreamId(1000)));
        assert_eq!(record.headers, [("millrace.fork".into(), STORED.into())]);
        catalog.apply(&record).unwrap();
        let refused = (0..300).filter(|at| catalog.check_position(Version(*at)).is_err());
        assert!(refused.eq(6..255));
        assert_eq!(catalog.cut_end(StreamId(17), Version(4)), Some(Offset(3)));
        assert_eq!(catalog.cut_end(StreamId(17), Version(300)), None);
        assert_eq!(catalog.cut_end(StreamId(18), Version(4)), None);
    }
}
