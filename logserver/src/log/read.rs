//! Reads the bodies of blocks that have left the tail from their segments. Nearby blocks share one disk
//! request, called a *run*.
//!
//! ```text
//! blocks      [a]  [b][c]            [d]         by file offset in a segment
//! runs        |---- pages ----|   |- pages -|    a run is one DiskOp::Read, joined up to `read_bytes`
//! ```
//!
//! A segment is not recycled while a read of it is in flight. A body is returned only if its checksum
//! matches. A run that fails is retried in halves, so that a bad sector fails only the blocks in its page.

use core::fmt;
use core::ops::Range;
use std::collections::BTreeMap;

use bytes::Bytes;
use common::disk::{DiskError, DiskOp, DiskOutput, File, Lane};
use common::{Cx, SegmentId, StreamId};

use super::index::BlockRef;
use super::io::{Io, Purpose};
use super::store::Store;
use super::{Log, LogEvent, data};

/// The most runs of one read that are in flight at once.
const RUNS_IN_FLIGHT_MAX: usize = 4;
/// Blocks share a run if at most this many bytes lie between their pages.
const GAP_BYTES_MAX: u64 = 16 << 10;

/// Identifies a read.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct ReadId(u64);

/// A block that is unreadable or corrupt.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ReadFailure {
    pub(crate) stream: StreamId,
    pub(crate) block: BlockRef,
    /// The reason, for messages.
    pub(crate) what: String,
}

impl fmt::Display for ReadFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { stream, block: BlockRef { version, segment, .. }, what } = self;
        write!(f, "{stream} at {version} in segment {segment}: {what}")
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Reads {
    next: u64,
    running: BTreeMap<ReadId, Running>,
}

#[derive(Clone, Debug)]
struct Running {
    wanted: Vec<(StreamId, BlockRef)>,
    bodies: Vec<Option<Bytes>>,
    runs: Vec<Run>,
    /// The number of runs that have been submitted.
    asked: usize,
    in_flight: usize,
    failures: Vec<ReadFailure>,
}

#[derive(Clone, Debug)]
struct Run {
    segment: SegmentId,
    file: File,
    /// `start` and `end` are page-aligned file offsets.
    start: u64,
    end: u64,
    /// Indexes into `wanted`.
    members: Vec<usize>,
}

/// Whether [`plan_runs`] would join two consecutive blocks, ignoring its limit on the size of a run.
pub(crate) fn is_near(block: &BlockRef, next: &BlockRef) -> bool {
    block.segment == next.segment && next.pages().start <= block.pages().end + GAP_BYTES_MAX
}

/// The approximate extra memory needed to read `block` after `before`: whole pages, including the gap between
/// the two if they share a run.
pub(crate) fn read_bytes(before: Option<&BlockRef>, block: &BlockRef) -> u64 {
    let Range { start, end } = block.pages();
    match before {
        Some(before) if is_near(before, block) => end.saturating_sub(before.pages().end),
        _ => end - start,
    }
}

/// Groups nearby blocks into runs.
fn plan_runs(wanted: &[(StreamId, BlockRef)], run_bytes_max: u64) -> Vec<Run> {
    let mut order: Vec<usize> = (0..wanted.len()).collect();
    order.sort_by_key(|place| (wanted[*place].1.segment, wanted[*place].1.at));
    let mut runs: Vec<Run> = Vec::new();
    for place in order {
        let block = &wanted[place].1;
        let Range { start, end } = block.pages();
        if let Some(run) = runs.last_mut()
            && run.segment == block.segment
            && start <= run.end + GAP_BYTES_MAX
            && end.max(run.end) - run.start <= run_bytes_max
        {
            run.end = run.end.max(end);
            run.members.push(place);
            continue;
        }
        runs.push(Run {
            segment: block.segment,
            file: block.file(),
            start,
            end,
            members: vec![place],
        });
    }
    runs
}

impl Log {
    /// Whether the files of all blocks still exist. A segment may have been recycled or compacted since a
    /// block was looked up, because a read holds only the segments that it has yet to read.
    pub(crate) fn has_segments_of(&self, blocks: &[(StreamId, BlockRef)]) -> bool {
        blocks.iter().all(|(_, block)| self.store.has_file_of(block))
    }

    /// Starts to read the bodies of `wanted`. [`LogEvent::Read`] reports all of them, or the unreadable
    /// blocks, ascending by version.
    pub(crate) fn read(&mut self, cx: &mut Cx<'_>, wanted: Vec<(StreamId, BlockRef)>) -> ReadId {
        assert!(!wanted.is_empty(), "a read of nothing");
        let id = ReadId(self.reads.next);
        self.reads.next += 1;
        let runs = plan_runs(&wanted, cx.knobs.read_bytes);
        runs.iter().for_each(|run| self.store.pin(run.segment));
        let bodies = vec![None; wanted.len()];
        let running =
            Running { wanted, bodies, runs, asked: 0, in_flight: 0, failures: Vec::new() };
        self.reads.running.insert(id, running);
        self.reads.ask_runs(cx, &mut self.io, id);
        id
    }
}

impl Reads {
    fn ask_runs(&mut self, cx: &mut Cx<'_>, io: &mut Io, id: ReadId) {
        loop {
            let running = self.running.get_mut(&id).expect("the read is running");
            if running.in_flight >= RUNS_IN_FLIGHT_MAX || running.asked >= running.runs.len() {
                return;
            }
            let run = running.asked;
            running.asked += 1;
            running.in_flight += 1;
            let Run { file, start, end, .. } = running.runs[run];
            let op = DiskOp::Read { file, offset: start, bytes: end - start };
            io.request(cx, Lane::Background, Purpose::Read { id, run }, op);
        }
    }

    pub(super) fn handle_run(
        &mut self,
        cx: &mut Cx<'_>,
        io: &mut Io,
        store: &mut Store,
        id: ReadId,
        run: usize,
        result: Result<DiskOutput, DiskError>,
    ) {
        let running = self.running.get_mut(&id).expect("the read is running");
        running.in_flight -= 1;
        let segment = running.runs[run].segment;
        let parts = match result {
            Err(_) if running.runs[run].members.len() > 1 => running.split(run),
            result => {
                running.take_run(run, result.map(data));
                0
            }
        };
        let is_done = running.in_flight == 0 && running.asked == running.runs.len();
        (0..parts).for_each(|_| store.pin(segment));
        store.unpin(segment);
        if !is_done {
            return self.ask_runs(cx, io, id);
        }
        let running = self.running.remove(&id).expect("it was just looked at");
        let mut failures = running.failures;
        failures.sort_by_key(|failure| (failure.block.version, failure.stream));
        let result = if failures.is_empty() {
            Ok(running.bodies.into_iter().map(|body| body.expect("all were read")).collect())
        } else {
            Err(failures)
        };
        io.emit(LogEvent::Read { id, result });
    }
}

impl Running {
    /// Splits the blocks of a run into two new runs. Returns the number of runs added.
    fn split(&mut self, run: usize) -> u32 {
        let members = core::mem::take(&mut self.runs[run].members);
        let (near, far) = members.split_at(members.len() / 2);
        assert!(!near.is_empty() && !far.is_empty(), "{members:?} are two halves");
        for half in [near, far] {
            let pages = half.iter().map(|place| self.wanted[*place].1.pages());
            let start = pages.clone().map(|pages| pages.start).min();
            let end = pages.map(|pages| pages.end).max();
            let (start, end) = start.zip(end).expect("a half has a block");
            let Run { segment, file, .. } = self.runs[run];
            self.runs.push(Run { segment, file, start, end, members: half.to_vec() });
        }
        2
    }

    fn take_run(&mut self, run: usize, result: Result<Bytes, DiskError>) {
        let Run { start, ref members, .. } = self.runs[run];
        for place in members {
            let (stream, block) = &self.wanted[*place];
            let found = result.as_ref().map_err(ToString::to_string).and_then(|bytes| {
                let from = (block.at - start) as usize;
                let to = from + block.bytes as usize;
                if bytes.len() < to {
                    return Err(format!("{} of {to} bytes are there", bytes.len()));
                }
                let body = bytes.slice(from..to);
                let checksum = crc32c::crc32c(&body);
                if checksum == block.checksum {
                    return Ok(body);
                }
                Err(format!("checksum {:08x}, computed {checksum:08x}", block.checksum))
            });
            match found {
                Ok(body) => self.bodies[*place] = Some(body),
                Err(what) => {
                    self.failures.push(ReadFailure { stream: *stream, block: *block, what });
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use common::{Offset, Version, WallTime};

    use super::super::Edition;
    use super::*;

    fn block(segment: u64, at: u64, bytes: u32) -> (StreamId, BlockRef) {
        let block = BlockRef {
            version: Version(1),
            commit_time: WallTime(0),
            base_offset: Offset(0),
            record_count: 1,
            bytes,
            checksum: 0,
            segment: SegmentId(segment),
            at,
            edition: Edition::FIRST,
        };
        (StreamId(17), block)
    }

    #[test]
    fn neighbours_share_a_run_up_to_the_limit() {
        let wanted = [
            block(1, 4096 + 128, 100),
            block(2, 4096, 10),
            block(1, 4096 + 300, 8000),
            block(1, 400_000, 10),
        ];
        let runs = plan_runs(&wanted, 64 << 10);
        let shape: Vec<_> = runs.iter().map(|run| (run.segment.0, run.start, run.end)).collect();
        assert_eq!(shape, [(1, 4096, 16384), (1, 397_312, 401_408), (2, 4096, 8192)]);
        assert_eq!(runs[0].members, [0, 2]);
        let runs = plan_runs(&wanted[..1], 4096);
        assert_eq!(runs.len(), 1, "one block always fits");
    }
}
