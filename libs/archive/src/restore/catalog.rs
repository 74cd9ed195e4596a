//! Reads the catalog of a restore, and names the streams whose creation is lost.

use common::archive::ArchivedBlock;
use common::catalog::Catalog;
use common::message::PulledBlock;
use common::record::Record;
use common::{StreamId, Version, WallTime};

use crate::read::Ranges;
use crate::snapshot::Snapshot;
use crate::{Error, ErrorKind, Reader, Result};

#[derive(Default)]
pub(super) struct RestoredCatalog {
    pub(super) catalog: Catalog,
    /// Of its last record.
    pub(super) commit_time: WallTime,
    /// The first part of it that is lost.
    pub(super) damage: Option<Error>,
    creations: Vec<Record>,
}

impl RestoredCatalog {
    /// The intact records through `version`.
    pub(super) async fn read(
        reader: &Reader,
        snapshot: &Snapshot,
        version: Version,
    ) -> Result<Self> {
        let ranges = Ranges::from_iter([(StreamId::CATALOG, Version::ZERO, version)]);
        let mut read = Self::default();
        let mut position = Version::ZERO;
        while let Some(scanned) = reader.scan(snapshot, &ranges, &mut position).await? {
            read.damage = read.damage.or(scanned.damage.into_iter().next());
            for (_, block) in scanned.blocks {
                if !read.catalog.apply_block(&block.body) {
                    return Err(Error::damaged(
                        "the catalog",
                        format!("it is invalid at {}", block.version),
                    ));
                }
                read.commit_time = block.commit_time;
            }
        }
        if read.commit_time == WallTime(0) {
            if read.damage.is_none() {
                return Err(ErrorKind::Version
                    .with(format!("cannot restore {version}: it precedes the first stream")));
            }
            read.commit_time = snapshot.manifest.time;
        }
        Ok(read)
    }

    pub(super) fn knows(&self, stream: StreamId) -> bool {
        self.catalog.contains(stream) || self.catalog.is_deleted(stream)
    }

    /// Names a stream as a salvage does.
    pub(super) fn define(&mut self, stream: StreamId) {
        let mut name = format!("recovered-{}", stream.0);
        while self.catalog.find(&name).is_some() {
            name.push('_');
        }
        let creation = self.catalog.creation(&name, stream);
        self.catalog.apply(&creation).expect("the name and the id are unused");
        self.creations.push(creation);
    }

    /// The blocks of a fork, followed by those that create the named streams.
    pub(super) fn blocks_after(&self, fork: [ArchivedBlock; 2]) -> Vec<ArchivedBlock> {
        let mut blocks = Vec::from(fork);
        for body in self.creations.iter().map(Record::to_block) {
            let last = &blocks[blocks.len() - 1];
            let entry = PulledBlock {
                base_offset: last.end_offset(),
                bytes: body.len() as u32,
                checksum: crc32c::crc32c(&body),
                ..last.entry
            };
            blocks.push(ArchivedBlock::new(last.version.plus(1), last.commit_time, entry, body));
        }
        blocks
    }
}
