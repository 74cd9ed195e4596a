//! Reads the data objects of a chain in order, and checks them against their manifests.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use common::{StreamId, Version};
use tokio::task::{JoinHandle, spawn_blocking};

use crate::manifest::Object;
use crate::{Batch, Chain, Error, Manifest, Result, Store, object};

/// Objects are fetched ahead until they reach this size together.
const PREFETCH_BYTES: u64 = 24 << 20;

/// Reads every object of every backup, and calls `verified` after each backup.
///
/// # Errors
/// Names the first object that is missing or damaged.
pub async fn verify(store: &Store, mut verified: impl FnMut(&Manifest)) -> Result<()> {
    let (mut chain, mut replay) = (Chain::open(store).await?, Replay::new(store, Version::MAX));
    while let Some(manifest) = chain.next().await? {
        replay.begin(manifest);
        while chain.conflict_if_pruned(replay.next().await).await?.is_some() {}
        verified(&replay.manifest);
    }
    Ok(())
}

pub(crate) struct Replay {
    store: Store,
    /// Objects that start after this version are not read.
    through: Version,
    pub(crate) manifest: Manifest,
    /// The index of the next object to return.
    index: usize,
    fetches: VecDeque<JoinHandle<Result<Vec<Batch>>>>,
    version: Version,
    next_offsets: BTreeMap<u64, u64>,
    /// The end offsets of this backup's gaps, by stream and start offset.
    gaps: BTreeMap<(u64, u64), u64>,
}

impl Replay {
    pub(crate) fn new(store: &Store, through: Version) -> Self {
        Self {
            store: store.clone(),
            through,
            manifest: Manifest::default(),
            index: 0,
            fetches: VecDeque::new(),
            version: Version::ZERO,
            next_offsets: BTreeMap::new(),
            gaps: BTreeMap::new(),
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
            if self.index == self.manifest.objects.len() {
                self.check_ends()?;
            }
            return Ok(None);
        };
        let batches = fetch.await.expect("a fetch does not panic")?;
        for batch in &batches {
            self.check(batch).map_err(|what| {
                Error::damaged(&self.store.locate(&self.manifest.object_name(self.index)), what)
            })?;
        }
        self.index += 1;
        Ok(Some(batches))
    }

    fn prefetch(&mut self) {
        let mut bytes = 0;
        for (index, object) in self.manifest.objects.iter().copied().enumerate().skip(self.index) {
            if bytes >= PREFETCH_BYTES || object.first_version > self.through.0 {
                break;
            }
            bytes = bytes.saturating_add(object.bytes);
            if index >= self.index + self.fetches.len() {
                let (store, name) = (self.store.clone(), self.manifest.object_name(index));
                self.fetches.push_back(tokio::spawn(async move {
                    let bytes = store.read(&name, object.bytes).await?;
                    let decoded = spawn_blocking(move || decode(&object, bytes)).await;
                    let decoded = decoded.expect("decoding does not panic");
                    decoded.map_err(|what| Error::damaged(&store.locate(&name), what))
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
                return Err(Error::damaged(&self.store.locate(&name), what));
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
