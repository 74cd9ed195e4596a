//! The checker's restores: from the archive, from a lagging copy, and from a copy with a lost object.

use std::collections::BTreeMap;

use archive::internal::Shortfall;
use archive::{ErrorKind, Hold, Reader, Restore, RestoreOptions, RestoredTrim};
use common::{StreamId, Version};

use super::CHECKER;
use super::checker::{CACHE_BYTES, Checker, PAUSE_MAX, entry_of};
use super::claims::{Blocks, Fact};
use super::mistakes::LAGGING_COPY;

const EARLIER_COUNT: u64 = 2;
const DAMAGED_COPY: &str = "damaged";

/// What a restore may lack.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Loss {
    None,
    Trims,
    Objects,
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
        self.archive.server.borrow_mut().damage_any(DAMAGED_COPY);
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
        let (version, mut streams) = (restore.version, BTreeMap::<StreamId, Blocks>::new());
        while let Some(blocks) = restore.next().await? {
            self.archive.read_count.update(|count| count + u64::from(!blocks.is_empty()));
            for block in blocks.iter().filter(|block| block.version <= version) {
                streams.entry(block.entry.stream).or_default().extend([entry_of(block)]);
            }
        }
        let trims = BTreeMap::from_iter(restore.trims().map(|trim| (trim.stream, trim)));
        let start = |stream| trims.get(&stream).map_or(Version::ZERO, |trim| trim.through);
        // A trim beyond the version, or beyond an early end, is lowered to it.
        let is_exact = |trim: &&RestoredTrim| {
            trim.through < version
                && !(loss == Loss::Trims && restore.lost.contains_key(&trim.stream))
        };
        for trim in trims.values().filter(|trim| !trim.stream.is_system()).filter(is_exact) {
            self.claim(
                "archive.restored",
                trim.stream,
                Fact::Position(trim.through, trim.first_offset),
            );
        }
        // A stream that is not listed as lost must be whole, also if no block of it came.
        let is_lost = |stream: &StreamId| restore.lost.contains_key(stream);
        if loss == Loss::Objects {
            let all = self
                .session
                .catalog(|catalog| Vec::from_iter(catalog.iter().map(|(_, id)| id)))
                .await?;
            for stream in
                all.into_iter().filter(|stream| !is_lost(stream) && !is_lost(&StreamId::CATALOG))
            {
                streams.entry(stream).or_default();
            }
        }
        // The catalog and the retention stream get new offsets after a lost record.
        streams
            .retain(|stream, _| !(stream.is_system() && is_lost(stream) && loss == Loss::Objects));
        for (stream, blocks) in streams {
            let end =
                blocks.keys().next_back().copied().filter(|_| is_lost(&stream)).unwrap_or(version);
            self.claim("archive.restored", stream, Fact::Blocks(start(stream), end, blocks));
        }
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
}
