//! The checker's restores: from the archive, from a lagging copy, and from a copy with a lost object.

use std::collections::{BTreeMap, BTreeSet};

use archive::internal::Shortfall;
use archive::{ErrorKind, Hold, Reader, Restore, RestoreOptions};
use common::archive::ArchivedBlock;
use common::{Offset, StreamId, Version};

use super::CHECKER;
use super::checker::{CACHE_BYTES, Checker, PAUSE_MAX, entry_of};
use super::claims::{Blocks, Fact};
use super::mistakes::LAGGING_COPY;

pub(super) const EARLIER_COUNT: u64 = 2;
const DAMAGED_COPY: &str = "damaged";

/// What a restore may lack.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Loss {
    None,
    Trims,
    Objects,
}

/// The result of a restore from any source.
#[derive(Default)]
pub(super) struct Restored {
    pub(super) version: Version,
    pub(super) streams: BTreeMap<StreamId, Blocks>,
    pub(super) trims: BTreeMap<StreamId, (Version, Offset)>,
    pub(super) lost: BTreeSet<StreamId>,
    /// The streams whose blocks have stayed in the bucket.
    pub(super) evicted: BTreeSet<StreamId>,
}

impl Checker {
    /// `newest` is the version of the last record.
    pub(super) async fn check_restores(
        &self,
        reader: &Reader,
        newest: Version,
    ) -> archive::Result<()> {
        self.hold_and_restore(reader, None, Loss::None).await?;
        for _ in 0..EARLIER_COUNT {
            let earlier = Some(newest.minus_saturating(self.below(1 << 22)));
            match self.hold_and_restore(reader, earlier, Loss::None).await {
                Err(error) if error.kind == ErrorKind::Gap => {
                    self.hold_and_restore(reader, earlier, Loss::Trims).await?;
                }
                Err(error) if error.kind == ErrorKind::Version => {
                    self.archive.count("archive.restore_refused")
                }
                restored => restored.map(drop)?,
            }
        }
        if let Some((least, has_damage)) = self.archive.mistakes.copied.get() {
            self.archive.count("mistake.lagging_copy");
            let copy = self.archive.reader(CHECKER, LAGGING_COPY, CACHE_BYTES);
            let restored = self
                .hold_and_restore(&copy, None, if has_damage { Loss::Objects } else { Loss::None })
                .await?;
            if restored < least {
                self.archive.fail(
                    "archive.restored",
                    format!("a copy of {least} restores only {restored}"),
                );
            }
        }
        self.archive.server.borrow_mut().copy("archive/", DAMAGED_COPY);
        self.archive.server.borrow_mut().damage_any(&format!("{DAMAGED_COPY}/archive/objects/"));
        let copy = self.archive.reader(CHECKER, DAMAGED_COPY, CACHE_BYTES);
        self.hold_and_restore(&copy, None, Loss::Objects).await.map(drop)
    }

    /// Returns the restored version.
    pub(super) async fn hold_and_restore(
        &self,
        reader: &Reader,
        version: Option<Version>,
        loss: Loss,
    ) -> archive::Result<Version> {
        let hold = Hold::create(reader, &*self.executor).await;
        hold.failure.clone().map_or(Ok(()), Err)?;
        let restored = self.restore(&hold, version, loss).await;
        hold.release().await;
        restored
    }

    async fn restore(
        &self,
        hold: &Hold,
        version: Option<Version>,
        loss: Loss,
    ) -> archive::Result<Version> {
        let location = format!("restored-{}", self.executor.random());
        let mut options = RestoreOptions::default();
        options.version = version;
        options.accept_loss = loss != Loss::None;
        options.new_archive = (loss != Loss::Objects && self.below(2) == 0)
            .then(|| self.archive.bucket(CHECKER, &location));
        let mut restore = Restore::open(hold, self.executor.clone(), options).await?;
        // The archiver may replace objects meanwhile.
        self.executor.pause(PAUSE_MAX * 5).await;
        let version = restore.version;
        let trims = BTreeMap::from_iter(
            restore.trims().map(|trim| (trim.stream, (trim.through, trim.first_offset))),
        );
        let mut restored = Restored {
            version,
            streams: BTreeMap::new(),
            trims: trims.clone(),
            lost: restore.lost.keys().copied().collect(),
            evicted: restore.evictions().iter().map(|eviction| eviction.stream).collect(),
        };
        while let Some(blocks) = restore.next().await? {
            self.note_restored(&mut restored, &blocks);
        }
        self.claim_restored("archive.restored", restored, loss).await?;
        let start = |stream| trims.get(&stream).map_or(Version::ZERO, |(through, _)| *through);
        let is_lost = |stream: &StreamId| restore.lost.contains_key(stream);
        let new = self.archive.reader(CHECKER, &location, CACHE_BYTES);
        restore.create_archive().await?;
        for eviction in restore.evictions() {
            new.refresh().await?;
            let version = if is_lost(&eviction.stream) { eviction.last } else { version };
            self.claim(
                "archive.restored",
                eviction.stream,
                Fact::Position(version, eviction.end_offset),
            );
            self.read_all(
                &new,
                eviction.stream,
                start(eviction.stream),
                version,
                "archive.restored",
            )
            .await?;
        }
        self.archive.count("archive.restored");
        if !restore.lost.is_empty() {
            self.archive.count("archive.restored_with_loss");
        }
        if Shortfall::of(&restore).fallback.is_some() {
            self.archive.count("archive.restored_after_fallback");
        }
        Ok(version)
    }

    pub(super) fn note_restored(&self, restored: &mut Restored, blocks: &[ArchivedBlock]) {
        self.archive.read_count.update(|count| count + u64::from(!blocks.is_empty()));
        for block in blocks.iter().filter(|block| block.version <= restored.version) {
            restored.streams.entry(block.entry.stream).or_default().extend([entry_of(block)]);
        }
    }

    pub(super) async fn claim_restored(
        &self,
        rule: &'static str,
        restored: Restored,
        loss: Loss,
    ) -> Result<(), client::Error> {
        let Restored { version, mut streams, trims, lost, evicted } = restored;
        for (&stream, &(through, first_offset)) in trims.iter().filter(|(id, _)| !id.is_system()) {
            // A trim beyond the version, or beyond an early end, is lowered to it.
            if through < version && !(loss == Loss::Trims && lost.contains(&stream)) {
                self.claim(rule, stream, Fact::Position(through, first_offset));
            }
        }
        // A stream that is not listed as lost must be whole, also if no block of it came.
        if !lost.contains(&StreamId::CATALOG) {
            let all = self
                .session
                .catalog(|catalog| Vec::from_iter(catalog.iter().map(|(_, id)| id)))
                .await?;
            for stream in all.into_iter().filter(|id| !lost.contains(id) && !evicted.contains(id)) {
                streams.entry(stream).or_default();
            }
        }
        // The catalog and the retention stream get new offsets after a lost record.
        streams.retain(|id, _| !(id.is_system() && lost.contains(id) && loss == Loss::Objects));
        for (stream, blocks) in streams {
            let start = trims.get(&stream).map_or(Version::ZERO, |(through, _)| *through);
            let end = blocks.keys().next_back().copied().filter(|_| lost.contains(&stream));
            self.claim(rule, stream, Fact::Blocks(start, end.unwrap_or(version), blocks));
        }
        Ok(())
    }
}
