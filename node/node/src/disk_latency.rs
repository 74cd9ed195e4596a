//! Measures the latency of the log's disk, so that the leader can compare it with the other nodes' disks.
//!
//! There are two measurements: the time of a flush, and how long pending writes have made no progress. Both
//! exclude an allowance for the bytes being written, so that a busy disk does not count as slow.

use core::time::Duration;
use std::collections::VecDeque;

use common::Time;
use common::disk::{DiskOp, DiskOpId, DiskRequest, Lane};

/// The write rate from which the allowance is computed.
const BYTES_PER_US_MIN: u64 = 20;
/// The flush time is the minimum of this many samples, so single pauses do not count.
const SAMPLE_COUNT: usize = 3;
/// Older samples say nothing about the disk now.
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, Default)]
pub(crate) struct DiskLatency {
    /// Requests of the log's I/O queue, oldest first. The log limits their number.
    pending: VecDeque<Pending>,
    /// When the last flush completed, or the queue last became non-empty.
    busy_since: Time,
    /// Ticks since the last completion, or since the queue became non-empty. A pause of the process does not
    /// advance them.
    busy_ticks: u32,
    samples: VecDeque<(Time, Duration)>,
}

#[derive(Clone, Copy, Debug)]
struct Pending {
    id: DiskOpId,
    bytes: u64,
    is_flush: bool,
}

impl DiskLatency {
    pub(crate) fn submit(&mut self, now: Time, request: &DiskRequest) {
        let (bytes, is_flush) = match &request.op {
            _ if request.lane != Lane::Log => return,
            DiskOp::Read { .. } | DiskOp::List => return,
            DiskOp::Write { data, durable, .. } => (data.len() as u64, *durable),
            DiskOp::Create { bytes, .. } => (*bytes, false),
            DiskOp::Rename { .. } | DiskOp::Remove { .. } => (0, false),
        };
        if self.pending.is_empty() {
            (self.busy_since, self.busy_ticks) = (now, 0);
        }
        self.pending.push_back(Pending { id: request.id, bytes, is_flush });
    }

    pub(crate) fn complete(&mut self, now: Time, id: DiskOpId) {
        let Some(place) = self.pending.iter().position(|pending| pending.id == id) else { return };
        let took = now.since(self.busy_since).saturating_sub(self.allowance());
        if self.pending.remove(place).is_some_and(|pending| pending.is_flush) {
            if self.samples.len() == SAMPLE_COUNT {
                self.samples.pop_front();
            }
            self.samples.push_back((now, took));
            // Writes without a barrier count towards the flush that follows them.
            self.busy_since = now;
        }
        self.busy_ticks = 0;
    }

    pub(crate) const fn tick(&mut self) {
        self.busy_ticks = self.busy_ticks.saturating_add(1);
    }

    /// The fastest of the last flushes, if they are all recent.
    pub(crate) fn flush_time(&self, now: Time) -> Option<Duration> {
        let (oldest, _) = self.samples.front().filter(|_| self.samples.len() == SAMPLE_COUNT)?;
        let fastest = self.samples.iter().map(|(_, took)| *took).min();
        fastest.filter(|_| now.since(*oldest) <= SAMPLE_AGE_MAX)
    }

    /// How long the disk has completed nothing although it has work.
    pub(crate) fn wait_time(&self, tick: Duration) -> Duration {
        let ticks = if self.pending.is_empty() { 0 } else { self.busy_ticks };
        tick.saturating_mul(ticks).saturating_sub(self.allowance())
    }

    fn allowance(&self) -> Duration {
        let bytes: u64 = self.pending.iter().map(|pending| pending.bytes).sum();
        Duration::from_micros(bytes / BYTES_PER_US_MIN)
    }
}

#[cfg(test)]
mod tests {
    use common::SegmentId;
    use common::disk::File;

    use super::*;

    const TICK: Duration = Duration::from_millis(50);

    fn at(ms: u64) -> Time {
        Time(ms * 1_000_000)
    }

    fn flush(bytes: usize) -> DiskRequest {
        let (file, data) = (File::Segment(SegmentId(1)), bytes::Bytes::from(vec![0; bytes]).into());
        let op = DiskOp::Write { file, offset: 0, data, durable: true };
        DiskRequest { id: DiskOpId(1), lane: Lane::Log, op }
    }

    #[test]
    fn neither_one_pause_nor_large_flushes_make_a_disk_slow() {
        let measure = |flushes: [(usize, u64); 3]| {
            let mut disk = DiskLatency::default();
            for (start, (bytes, ms)) in (0..).step_by(1000).zip(flushes) {
                disk.submit(at(start), &flush(bytes));
                disk.complete(at(start + ms), DiskOpId(1));
            }
            assert_eq!(disk.flush_time(at(20_000)), None);
            disk.flush_time(at(3000)).unwrap().as_millis()
        };
        assert_eq!(measure([(0, 100), (0, 120), (0, 110)]), 100);
        assert_eq!(measure([(0, 900), (0, 1), (0, 900)]), 1);
        assert_eq!(measure([(4 << 20, 100); 3]), 0);
    }

    #[test]
    fn only_a_disk_with_work_is_waited_for() {
        let mut disk = DiskLatency::default();
        (0..9).for_each(|_| disk.tick());
        assert_eq!(disk.wait_time(TICK), Duration::ZERO);
        disk.submit(at(0), &flush(0));
        (0..4).for_each(|_| disk.tick());
        assert_eq!(disk.wait_time(TICK), 4 * TICK);
    }
}
