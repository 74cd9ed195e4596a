//! A node's replica of the catalog as it is stored, so that a restart reads only the later records.
//!
//! ```text
//! magic "MRCT" 4 | format 4, little-endian | the rkyv form of `Stored` | crc32c of all before 4
//! ```

use std::collections::BTreeSet;

use rkyv::rancor::Error;
use rkyv::{Archive, Deserialize, Serialize};

use super::forgotten::Forgotten;
use super::replica::CatalogReplica;
use super::streams::sorted_map;
use crate::message::CatalogExcerpt;
use crate::{Offset, StreamId, Version, WallTime};

/// Format 1 is not read: its writers dropped the properties, so the replica is built from the log again.
const HEADER: &[u8] = b"MRCT\x02\0\0\0";

/// A replica through a block of the catalog. A clone takes constant time.
#[derive(Clone, Debug)]
pub struct CatalogSnapshot {
    /// Its `through` is the version of that block.
    pub replica: CatalogReplica,
    /// The snapshot is valid for a log that has this block.
    pub last: LastBlock,
}

/// Identifies a block of the catalog stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct LastBlock {
    /// Its version.
    pub version: Version,
    /// Tells one cluster from another.
    pub commit_time: WallTime,
    /// The offset after its last record.
    pub end: Offset,
    /// Of its body.
    pub checksum: u32,
}

#[derive(Archive, Serialize, Deserialize)]
struct Stored {
    last: LastBlock,
    streams: CatalogExcerpt,
    forgotten_through: Version,
    last_forgotten: StreamId,
    forgotten_keys: Vec<u64>,
    properties: Vec<u8>,
}

impl CatalogSnapshot {
    /// `None` beyond 2 GiB.
    #[must_use]
    pub fn encode(&self) -> Option<Vec<u8>> {
        let CatalogReplica { catalog, forgotten_through, .. } = &self.replica;
        let streams = self.replica.excerpt_of(&BTreeSet::from_iter(catalog.streams.ids()));
        let stored = Stored {
            last: self.last,
            properties: streams.encode_properties(),
            streams,
            forgotten_through: *forgotten_through,
            last_forgotten: catalog.forgotten.last_id,
            forgotten_keys: catalog.forgotten.hashes(),
        };
        let mut bytes = [HEADER, &rkyv::to_bytes::<Error>(&stored).ok()?].concat();
        bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
        Some(bytes)
    }

    /// `None` for damaged bytes or another format.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (body, checksum) = bytes.split_last_chunk::<4>()?;
        let stored = body
            .strip_prefix(HEADER)
            .filter(|_| crc32c::crc32c(body).to_le_bytes() == *checksum)?;
        let Stored {
            last,
            mut streams,
            forgotten_through,
            last_forgotten,
            forgotten_keys,
            properties,
        } = rkyv::from_bytes::<Stored, Error>(stored).ok()?;
        streams.decode_properties(&properties).ok()?;
        let deleted = || streams.streams.iter().filter_map(|of| Some((of.id, of.deleted_at?)));
        let mut replica = CatalogReplica {
            catalog: streams.to_catalog(),
            through: last.version,
            deleted_at: sorted_map(deleted()),
            deletions: sorted_map(deleted().map(|(id, version)| ((version, id), ()))),
            forgotten_through,
        };
        replica.catalog.forgotten = Forgotten::new(last_forgotten, forgotten_keys);
        Some(Self { replica, last })
    }
}

#[test]
fn format_2_is_frozen_and_any_damage_is_noticed() {
    let mut replica = super::replica::tests::replica();
    let deletion = replica.catalog.deletion(StreamId(20)).unwrap().to_record();
    replica.apply(Version(8), &deletion).unwrap();
    let schema = "id int".parse().unwrap();
    let change = replica.property_change(StreamId(19), Some(&schema), Some(("w", true))).unwrap();
    replica.apply(Version(8), &change).unwrap();
    replica.forget_deleted(1);
    replica.through = Version(8);
    let last =
        LastBlock { version: Version(8), commit_time: WallTime(9), end: Offset(8), checksum: 7 };
    let bytes = CatalogSnapshot { replica: replica.clone(), last }.encode().unwrap();
    let hex = String::from_iter(bytes.iter().map(|byte| format!("{byte:02x}")));
    assert_eq!(hex, include_str!("snapshot-2.hex").replace('\n', ""));
    let decoded = CatalogSnapshot::decode(&bytes).unwrap();
    assert_eq!((decoded.last, decoded.encode().unwrap()), (last, bytes.clone()));
    assert_eq!(decoded.replica.catalog.streams, replica.catalog.streams);
    assert!(
        decoded.replica.catalog.has_key("a") && decoded.replica.catalog.is_deleted(StreamId(16))
    );
    let old = include_str!("snapshot-1.hex").replace('\n', "");
    let old = (0..old.len()).step_by(2).map(|at| u8::from_str_radix(&old[at..at + 2], 16).unwrap());
    assert!(CatalogSnapshot::decode(&Vec::from_iter(old)).is_none());
    for at in 0..bytes.len() {
        let mut flipped = bytes.clone();
        flipped[at] ^= 1;
        assert!(
            CatalogSnapshot::decode(&flipped).or(CatalogSnapshot::decode(&bytes[..at])).is_none()
        );
    }
}
