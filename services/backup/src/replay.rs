//! Reads the data objects of a chain in order, and checks them against their manifests.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use common::{StreamId, Version};

use crate::manifest::Object;
use crate::shell::Task;
use crate::{Batch, Chain, Error, Manifest, Result, Target, object};

/// Objects are fetched ahead until they reach this size together.
const PREFETCH_BYTES: u64 = 24 << 20;

/// Reads every object of every backup, and calls `verified` after each backup.
pub async fn verify(target: &Target, mut verified: impl FnMut(&Manifest)) -> Result<()> {
    let (mut chain, mut replay) =
        (Chain::open_for_reading(target).await?, Replay::new(target, Version::MAX));
    while let Some(manifest) = chain.next().await? {
        replay.begin(manifest);
        while chain.conflict_if_pruned(replay.next().await).await?.is_some() {}
        verified(&replay.manifest);
    }
    Ok(())
}

pub(crate) struct Replay {
    target: Target,
    /// Objects that start after this version are not read.
    through: Version,
    pub(crate) manifest: Manifest,
    /// The index of the next object to return.
    index: usize,
    fetches: VecDeque<Task<Result<Vec<Batch>>>>,
    version: Version,
    next_offsets: BTreeMap<u64, u64>,
    /// The end offsets of this backup's gaps, by stream and start offset.
    gaps: BTreeMap<(u64, u64), u64>,
    /// After a skipped object, the offsets are left to the caller.
    has_holes: bool,
}

impl Replay {
    pub(crate) fn new(target: &Target, through: Version) -> Self {
        Self {
            target: target.clone(),
            through,
            manifest: Manifest::default(),
            index: 0,
            fetches: VecDeque::new(),
            version: Version::ZERO,
            next_offsets: BTreeMap::new(),
            gaps: BTreeMap::new(),
            has_holes: false,
        }
    }

    /// Moves to the next backup of the chain.
    pub(crate) fn begin(&mut self, manifest: Manifest) {
        let gaps = manifest.gaps.iter();
        self.gaps = gaps.map(|gap| ((gap.stream, gap.start_offset), gap.end_offset)).collect();
        (self.index, self.version, self.manifest) = (0, Version(manifest.after), manifest);
    }

    /// The versions of this backup's next object.
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<Batch>>> {
        self.prefetch();
        let Some(fetch) = self.fetches.pop_front() else {
            if self.index == self.manifest.objects.len() && !self.has_holes {
                self.check_ends()?;
            }
            return Ok(None);
        };
        // After an error or a cancellation, the later fetches must not take this object's place.
        let later = std::mem::take(&mut self.fetches);
        let batches = fetch.join().await?;
        for batch in &batches {
            self.check(batch).map_err(|what| {
                Error::damaged(&self.target.locate(&self.manifest.object_name(self.index)), what)
            })?;
        }
        self.fetches = later;
        self.index += 1;
        Ok(Some(batches))
    }

    /// Skips the object on which [`Replay::next`] has failed.
    pub(crate) const fn skip_object(&mut self) {
        self.index += 1;
        self.has_holes = true;
    }

    /// A bound on the versions of the next object, if there is one.
    pub(crate) fn object_end(&self) -> Option<Version> {
        self.manifest.objects.get(self.index)?;
        let next = self.manifest.objects.get(self.index + 1);
        Some(Version(
            next.map_or(self.manifest.version, |next| next.first_version.saturating_sub(1)),
        ))
    }

    fn prefetch(&mut self) {
        let mut bytes = 0;
        for (index, object) in self.manifest.objects.iter().copied().enumerate().skip(self.index) {
            if bytes >= PREFETCH_BYTES || object.first_version > self.through.0 {
                break;
            }
            bytes = bytes.saturating_add(object.bytes);
            if index >= self.index + self.fetches.len() {
                let (target, name) = (self.target.clone(), self.manifest.object_name(index));
                self.fetches.push_back(self.target.start(async move {
                    let bytes = target.read(&name, object.bytes).await?;
                    let decoded = target.compute(move || decode(&object, bytes)).join().await;
                    decoded.map_err(|what| Error::damaged(&target.locate(&name), what))
                }));
            }
        }
    }

    fn check(&mut self, batch: &Batch) -> Result<(), String> {
        let version = batch.version;
        if version <= self.version || version.0 > self.manifest.version {
            return Err(format!("{version} is out of order"));
        }
        self.version = version;
        if self.has_holes {
            return Ok(());
        }
        for (entry, _) in &batch.blocks {
            let (stream, found) = (entry.stream, entry.base_offset);
            let next = self.next_offset(stream.0);
            if found.0 != *next {
                return Err(format!("{stream} at {version} has {found} instead of o{next}"));
            }
            *next = next.saturating_add(u64::from(entry.record_count));
        }
        Ok(())
    }

    fn check_ends(&mut self) -> Result<()> {
        let listed = &self.manifest.streams;
        let streams = Vec::from_iter(listed.keys().chain(self.next_offsets.keys()).copied());
        for stream in streams {
            let found = *self.next_offset(stream);
            let listed = self.manifest.streams.get(&stream).map_or(0, |it| it.next_offset);
            if found != listed {
                let what = format!("{} ends at o{found} instead of o{listed}", StreamId(stream));
                let name = self.manifest.own_name();
                return Err(Error::damaged(&self.target.locate(&name), what));
            }
        }
        Ok(())
    }

    /// Skips a gap that the manifest lists.
    fn next_offset(&mut self, stream: u64) -> &mut u64 {
        let next = self.next_offsets.entry(stream).or_default();
        if let Some(end) = self.gaps.remove(&(stream, *next)) {
            *next = end;
        }
        next
    }
}

fn decode(object: &Object, bytes: Bytes) -> Result<Vec<Batch>, String> {
    if bytes.len() as u64 != object.bytes {
        return Err(format!("it has {} bytes instead of {}", bytes.len(), object.bytes));
    }
    let computed = crc32c::crc32c(&bytes);
    if computed != object.crc32c {
        return Err(format!("its checksum is {computed:08x} instead of {:08x}", object.crc32c));
    }
    object::decode(bytes)
}
