//! Keeps the histories of inbound streams in step with the meta (see `inbound`).

use common::archive::Eviction;
use common::{Offset, StreamId, Version};

use super::Store;
use crate::format::history::{Series, StreamHistory};
use crate::format::meta::{RELEASED, StreamTrim};
use crate::log::inbound::released;
use crate::log::meta::MetaSlots;

impl Store {
    pub(in crate::log) fn trim_inbound(
        &mut self,
        meta: &mut MetaSlots,
        stream: StreamId,
        through: Version,
        first_offset: Offset,
    ) {
        self.add_inbound_stream(meta, stream);
        self.evictions.trim(stream, through, first_offset);
        meta.history.evictions.trim(stream, through, first_offset);
        self.free_inbound(meta, stream, through, first_offset);
    }

    pub(in crate::log) fn evict_inbound(&mut self, meta: &mut MetaSlots, eviction: Eviction) {
        let stream = eviction.stream;
        self.add_inbound_stream(meta, stream);
        let start = self.history.index.stream(stream).expect("it was just added").start(stream);
        self.evictions.evict(start, eviction);
        meta.history.evictions.evict(start, eviction);
        self.free_inbound(meta, stream, eviction.last, eviction.end_offset);
    }

    pub(in crate::log) fn attach_streams(
        &mut self,
        meta: &mut MetaSlots,
        recovery_version: Version,
        is_assigned: impl Fn(StreamId) -> bool,
    ) {
        let released = self.index.streams().filter(|(_, of)| of.trimmed_through() == RELEASED);
        for stream in Vec::from_iter(released.map(|(id, _)| id).filter(|id| is_assigned(*id))) {
            self.add_inbound_stream(meta, stream);
            let history = self.history.index.stream(stream).expect("it was just added");
            let start = StreamTrim {
                stream,
                through: recovery_version,
                first_offset: history.next_offset(),
                last_gone: history.last_on_disk().map_or(history.last_gone(), |(last, _)| last),
            };
            self.index.reset(&start);
            meta.set_log_start(start);
        }
    }

    /// Frees the histories and evictions of the streams that a move has not attached.
    pub(in crate::log) fn forget_unattached(
        &mut self,
        meta: &mut MetaSlots,
        series: Series,
        is_attached: bool,
    ) {
        if !is_attached {
            self.forget_series(series);
            meta.history.streams.retain(|of| of.series != series);
        }
        for stream in self.inbound_streams(meta) {
            if self.index.trimmed_through(stream) == RELEASED {
                self.forget_history(stream);
                meta.history.streams.remove(stream);
            }
        }
        let evicted = self.evictions.iter().map(|of| of.trim.stream);
        for stream in
            Vec::from_iter(evicted.filter(|id| self.index.trimmed_through(*id) == RELEASED))
        {
            self.evictions.remove(stream);
            meta.history.evictions.remove(stream);
        }
    }

    fn free_inbound(
        &mut self,
        meta: &mut MetaSlots,
        stream: StreamId,
        through: Version,
        first_offset: Offset,
    ) {
        let series = meta.inbound_move().series;
        if through <= self.history.index.trimmed_through(stream) {
            return;
        }
        self.trim_series(series, stream, through, first_offset);
        let last_gone = self.history.index.stream(stream).map_or(through, |of| of.last_gone());
        let trim = StreamTrim { stream, through, first_offset, last_gone };
        meta.history.streams.insert(stream, StreamHistory { series, trim });
        meta.touch(false);
    }

    /// Gives a stream an empty history in the inbound series, unless it has one. Returns that series.
    pub(in crate::log) fn add_inbound_stream(
        &mut self,
        meta: &mut MetaSlots,
        stream: StreamId,
    ) -> Series {
        let series = meta.inbound_move().series;
        if self.history.series.get(&stream) == Some(&series) {
            return series;
        }
        if self.index.stream(stream).is_none() {
            self.index.reset(&released(stream, Offset::ZERO));
            meta.set_log_start(released(stream, Offset::ZERO));
        }
        let start = self.index.trimmed_through(stream);
        assert_eq!(start, RELEASED, "I18: {stream} moves to a log that holds it");
        let trim = StreamTrim::none(stream);
        meta.history.streams.insert(stream, StreamHistory { series, trim });
        self.history.series.insert(stream, series);
        self.history.index.reset(&trim);
        series
    }

    pub(in crate::log) fn inbound_streams(&self, meta: &MetaSlots) -> Vec<StreamId> {
        let series = meta.inbound().map(|of| of.series);
        let streams = self.history.series.iter().filter(|(_, of)| Some(**of) == series);
        streams.map(|(stream, _)| *stream).collect()
    }
}
