//! Tells offline tools which blocks are live. For a stream with history files, the meta's trim is only where
//! its log starts.

use std::collections::BTreeMap;

use common::{SegmentId, StreamId, Version};

use super::evictions::Evictions;
use super::history::{HistoryList, Series};
use super::meta::{Meta, RELEASED, StreamTrim};

/// The trims of a meta slot. The default, for a log without a meta, takes every block for live.
#[derive(Clone, Debug, Default)]
pub(crate) struct Trims {
    real: BTreeMap<StreamId, StreamTrim>,
    /// The series and the log start of each stream that is served from history files.
    moved: BTreeMap<StreamId, (Series, StreamTrim)>,
    /// The streams whose trim in `real` is an eviction.
    pub(crate) evictions: Evictions,
}

impl Trims {
    pub(crate) fn new(meta: &Meta, history: &HistoryList) -> Self {
        let mut trims = Self { evictions: history.evictions.clone(), ..Self::default() };
        for trim in &meta.trims {
            let history = history.streams.get(&trim.stream).filter(|_| trim.through != RELEASED);
            let real = history.map_or(*trim, |of| of.trim);
            trims.real.extend((real.through > Version::ZERO).then_some((trim.stream, real)));
            trims.moved.extend(history.map(|of| (trim.stream, (of.series, *trim))));
        }
        trims
    }

    pub(crate) fn get(&self, stream: StreamId) -> Option<&StreamTrim> {
        self.real.get(&stream)
    }

    /// Ascending by stream.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &StreamTrim> {
        self.real.values()
    }

    /// The series of each stream with history files, and where the stream starts in the log.
    pub(crate) fn log_starts(&self) -> impl Iterator<Item = &(Series, StreamTrim)> {
        self.moved.values()
    }

    pub(crate) fn is_live(&self, file: SegmentId, stream: StreamId, version: Version) -> bool {
        self.get(stream).is_none_or(|trim| version > trim.through)
            && !self.is_superseded(file, stream, version)
    }

    /// Whether a block is left from before its stream moved away and back. The history has it again.
    pub(crate) fn is_superseded(
        &self,
        file: SegmentId,
        stream: StreamId,
        version: Version,
    ) -> bool {
        self.moved
            .get(&stream)
            .is_some_and(|(series, start)| version <= start.through && Series::of(file) != *series)
    }
}
