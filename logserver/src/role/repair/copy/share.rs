//! Finds what a copy needs of the requester's streams for which this server is the source.
//!
//! Most streams have nothing new for a round, so one pass over the index finds the others before their
//! replicas are computed.

use common::archive::Eviction;
use common::internal::TrimStamp;
use common::message::{CopiedTrim, Copy};
use common::{Cx, InjectedBug, LogBug, StreamId, Version, placement};

use super::CopyRequest;
use crate::format::meta::{RELEASED, StreamTrim};
use crate::log::Log;
use crate::role::repair::follower::Selection;

/// The trims and evictions of one response.
#[derive(Clone, Debug)]
pub(super) struct TrimPage {
    pub(super) trims: Vec<CopiedTrim>,
    pub(super) evictions: Vec<Eviction>,
    pub(super) through: TrimStamp,
    pub(super) has_more: bool,
}

/// Which of the last round's streams belong to a requester's share.
#[derive(Clone, Debug, Default)]
pub(super) struct ShareCache {
    request: Option<CopyRequest>,
    /// Ascending.
    known: Vec<(StreamId, bool)>,
}

impl TrimPage {
    /// Without a stamp in the request, it has all that an earlier release expects.
    pub(super) fn new(cx: &Cx<'_>, log: &Log, request: &CopyRequest) -> Self {
        let (copy, after) = (&request.copy, request.trims_after.unwrap_or_default());
        let wants_all = copy.wants_all_trims || request.trims_after.is_some();
        let (lowest, count_max) =
            (if wants_all { Version::ZERO } else { copy.after }, request.trims_max);
        // Neither a trim nor an eviction lies above the start of its stream in the log.
        let changed = (log.index().last_trim_stamp() > after)
            .then(|| log.index().streams())
            .into_iter()
            .flatten()
            .filter(|(_, of)| of.trim_stamp() > after && of.trimmed_through() > lowest);
        let mut changed = Vec::from_iter(changed.map(|(stream, of)| (of.trim_stamp(), stream)));
        let mut through = log.index().last_trim_stamp().max(after);
        let has_more = changed.len() as u64 > count_max;
        if has_more {
            through = changed.select_nth_unstable(count_max as usize - 1).1.0;
            changed.truncate(count_max as usize);
        }
        let mut streams = Vec::from_iter(changed.into_iter().map(|(_, stream)| stream));
        streams.retain(|stream| is_in_share(cx, request, *stream));
        streams.sort_unstable();
        let trims = streams.iter().filter_map(|&stream| {
            let StreamTrim { through, first_offset, .. } = log.store().trim_of(stream)?;
            (through > lowest && through != RELEASED).then_some(CopiedTrim {
                stream,
                through,
                first_offset,
            })
        });
        Self {
            trims: trims.collect(),
            evictions: log.store().evicted_after(&streams, copy.after).copied().collect(),
            through,
            has_more: has_more && !cx.knobs.plants.is_active_in_log(LogBug::TrimPagesUnfinished),
        }
    }
}

impl ShareCache {
    /// The streams that may have blocks after the request's position, ascending.
    pub(super) fn streams(
        &mut self,
        cx: &Cx<'_>,
        log: &Log,
        request: &CopyRequest,
    ) -> Vec<StreamId> {
        let is_alike = self.request.replace(request.clone()).is_some_and(|last| {
            let (Copy { whole, others, replication, seats, .. }, new) = (&last.copy, &request.copy);
            last.selection == request.selection
                && (whole, others, replication, seats)
                    == (&new.whole, &new.others, &new.replication, &new.seats)
        });
        let known = core::mem::take(&mut self.known);
        let (mut known, after) =
            (known.into_iter().filter(|_| is_alike).peekable(), request.copy.after);
        let in_log = log.index().unpacked_streams().filter_map(|(stream, entry)| {
            entry.last_through(Version::MAX).is_some_and(|(last, _)| last > after).then_some(stream)
        });
        // A history ends at or below the start of the stream in the log.
        let moved =
            log.store().history_index().streams().map(|(stream, _)| stream).filter(|stream| {
                log.index().trimmed_through(*stream) > after
                    && log.store().history_of(*stream).is_some()
            });
        let mut streams = Vec::from_iter(in_log.chain(moved));
        streams.sort();
        streams.dedup();
        for stream in streams {
            while known.next_if(|(earlier, _)| *earlier < stream).is_some() {}
            let same = known.next_if(|(id, _)| *id == stream);
            self.known.push(same.unwrap_or_else(|| (stream, is_in_share(cx, request, stream))));
        }
        self.known.iter().filter_map(|(stream, is_in)| is_in.then_some(*stream)).collect()
    }
}

fn is_in_share(
    cx: &Cx<'_>,
    CopyRequest { copy, selection, .. }: &CopyRequest,
    stream: StreamId,
) -> bool {
    let Copy { seats, whole, others, replication, .. } = copy;
    let all = [&whole[..], others].concat();
    let holders = placement::holders(stream, seats, &all, &[], *replication);
    let count = if cx.has_bug(InjectedBug::CopyLess) { 1 } else { holders.len() };
    let holds = holders.iter().take(count).any(|place| all[*place] == copy.node);
    let (configuration, slot) = (seats.configuration(), seats.slot_of(copy.node));
    let is_selected = match (selection, &configuration.change) {
        (Selection::Gained, Some(change)) => !holds && change.target.holds(slot, stream),
        _ => holds || configuration.will_hold(slot, stream),
    };
    let first = || placement::holders(stream, seats, whole, others, *replication).first().copied();
    is_selected && first().is_some_and(|place| whole[place] == cx.me.node)
}
