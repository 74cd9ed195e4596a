//! Time-bounded pulls against a model: they miss no record, and skip what the index excludes.

use core::ops::Range;

use bytes::{Bytes, BytesMut};
use common::disk::{File, PAGE_BYTES};
use common::message::{Announce, Pull, Pulled, Push, Trim};
use common::packed::pack;
use common::record::{Record, Section};
use common::{
    Filter, Knobs, Mark, Note, Payload, Prng, RequestId, StreamId, TimeKind, TimeRange, Version,
    WallTime,
};

use crate::testing::MemoryDisk;
use crate::testing::rig::{Rig, body, client, proxy, push_of};

const HOUR_US: i64 = 3_600_000_000;
const NOW_US: i64 = 100_000 * HOUR_US;
const STREAMS: [u64; 2] = [17, 18];
/// Fills most of each segment, so that trimming it starts compactions.
const BULK: u64 = 30;

struct Block {
    version: u64,
    stream: u64,
    commit_us: i64,
    events_us: Vec<i64>,
}

struct Run {
    rig: Rig,
    rng: Prng,
    epoch: u64,
    last: u64,
    blocks: Vec<Block>,
}

impl Run {
    fn new(seed: u64) -> Self {
        let knobs = Knobs { pull_disk_bytes_per_second: 0, condense_ms: 5, ..Knobs::small() };
        let mut rig = Rig::with(seed, knobs, MemoryDisk::new(64 << 20));
        rig.settle();
        let mut run = Self { rig, rng: Prng::new(seed), epoch: 0, last: 0, blocks: Vec::new() };
        run.recover();
        run.write(200);
        run.commit();
        run
    }

    /// Each block has a live transaction and one of a backfill that advances an hour per version.
    fn write(&mut self, count: u64) {
        for version in self.last + 1..=self.last + count {
            // The clock goes back now and then.
            let commit_us = NOW_US + (version + self.rng.below(4)) as i64;
            let stream = *self.rng.pick(&STREAMS);
            let old = [0, 1].map(|_| (version + self.rng.below(3)) as i64 * HOUR_US);
            let plain = Bytes::from([section(0, &[None]), section(1, &old.map(Some))].concat());
            let stored = pack(&plain).filter(|_| self.rng.chance(1, 3)).unwrap_or(plain);
            let bodies = vec![(stream, 3, stored), (BULK, 1, body(0, 1, 3000))];
            let push = push_of(version - 1, version, bodies);
            let (mut bytes, mut payload) = (push.payload.contiguous(), Payload::new());
            payload.push(bytes.split_to(*self.rng.pick(&[0, 1, 12, 40])));
            payload.push(bytes);
            self.rig.push(
                self.epoch,
                Push { commit_time: WallTime(commit_us as u64), payload, ..push },
            );
            self.rig.settle();
            let events_us = vec![commit_us, old[0], old[1]];
            self.blocks.push(Block { version, stream, commit_us, events_us });
        }
        self.last += count;
    }

    fn commit(&mut self) {
        self.rig.send(proxy(), self.epoch, Announce { known_committed: Version(self.last) });
        self.rig.settle();
    }

    fn recover(&mut self) {
        self.epoch += 1;
        self.blocks.retain(|block| block.version <= self.last);
        self.rig.recruit(self.epoch, self.last);
        self.rig.serve(self.epoch, self.last);
        self.rig.settle();
    }

    fn restart(&mut self) {
        self.rig.crash();
        self.rig.settle();
        assert_eq!(self.rig.halts, []);
        self.recover();
    }

    fn pages_with(&self, magic: &[u8]) -> Vec<(File, u64)> {
        let files = self.rig.disk.files().filter(|(file, _)| file.is_segment());
        let pages =
            files.flat_map(|(file, bytes)| (0..bytes / PAGE_BYTES).map(move |at| (file, at)));
        let found = Vec::from_iter(pages.filter(|(file, page)| {
            self.rig.disk.peek(*file, page * PAGE_BYTES, PAGE_BYTES).starts_with(magic)
        }));
        assert!(found.len() >= 3, "{found:?}");
        found
    }

    fn pull(&mut self, streams: &[u64], after: u64, range: TimeRange) -> Pulled {
        let pull = Pull {
            request: RequestId(1),
            streams: streams.iter().copied().map(StreamId).collect(),
            after: Version(after),
            bytes_max: 2000,
            wait_ms: 100,
            want: Version(self.last),
            filter: Filter::new().within(range),
        };
        self.rig.send(client(), 0, pull);
        self.rig.settle();
        self.rig.last_pulled()
    }

    /// Compares a slice with the model, and returns the number of blocks that the server read in vain.
    fn check(&mut self, kind: TimeKind, times: Range<i64>) -> usize {
        let range = TimeRange::new(kind, Some(times.start), Some(times.end));
        let (mut after, mut read) = (0, Vec::new());
        while after < self.last {
            let pulled = self.pull(&STREAMS, after, range);
            assert!(pulled.through.0 > after, "no progress after {after}");
            after = pulled.through.0;
            read.extend(pulled.versions.into_iter().zip(pulled.blocks));
        }
        let sent = read.iter().filter(|(_, block)| block.bytes > 0);
        let sent = Vec::from_iter(sent.map(|(of, block)| (of.version.0, block.stream.0)));
        let expected = self.blocks.iter().filter(|block| match kind {
            TimeKind::Event => block.events_us.iter().any(|time| times.contains(time)),
            TimeKind::Commit => times.contains(&block.commit_us),
        });
        assert_eq!(sent, Vec::from_iter(expected.map(|of| (of.version, of.stream))), "{range:?}");
        read.len() - sent.len()
    }

    /// The largest result of [`Run::check`] for some random slices.
    fn wasted_blocks(&mut self) -> usize {
        let mut wasted = self.check(TimeKind::Event, NOW_US..i64::MAX);
        for _ in 0..8 {
            let since = self.rng.below(self.last) as i64;
            let until = since + self.rng.below(40) as i64;
            wasted = wasted.max(self.check(TimeKind::Event, since * HOUR_US..until * HOUR_US + 1));
            wasted = wasted.max(self.check(TimeKind::Commit, NOW_US + since..NOW_US + until));
        }
        wasted
    }

    #[track_caller]
    fn assert_indexed(&mut self) {
        let wasted = self.wasted_blocks();
        assert!(wasted <= 16, "{wasted} blocks were read in vain");
    }
}

fn section(index: u16, times: &[Option<i64>]) -> Vec<u8> {
    let mut records = BytesMut::new();
    for &event_time_us in times {
        Record { event_time_us, ..Record::append(vec![0; 100]) }.encode(&mut records);
    }
    [&Section::header(index, times.len() as u32, records.len()), &records[..]].concat()
}

#[test]
fn the_index_survives_restarts_lost_footers_and_compaction() {
    let mut run = Run::new(1);
    run.assert_indexed();
    run.restart();
    run.assert_indexed();
    for (file, page) in [run.pages_with(b"MRFT"), run.pages_with(b"MRTI")].concat() {
        run.rig.disk.blank(file, page);
    }
    for _ in 0..2 {
        run.restart();
        run.assert_indexed();
    }
    let trim = Trim { request: RequestId(1), stream: StreamId(BULK), through: Version(run.last) };
    run.rig.send(client(), run.epoch, trim);
    for _ in 0..50 {
        run.rig.pass_ms(5);
        run.rig.settle();
    }
    assert!(run.rig.marks.contains(&Mark::SegmentCondensed));
    run.assert_indexed();
    run.restart();
    run.assert_indexed();
}

#[test]
fn a_missing_or_damaged_index_hides_nothing() {
    let mut run = Run::new(2);
    let pages = run.pages_with(b"MRTI");
    run.rig.disk.blank(pages[0].0, pages[0].1);
    run.rig.disk.spoil(pages[1].0, pages[1].1);
    run.rig.disk.flip(pages[2].0, pages[2].1 * PAGE_BYTES + 85);
    run.restart();
    assert!(run.wasted_blocks() > 50);
    let is_warning =
        |note: &&Note| matches!(note, Note::Warning { code: "damaged_time_index", .. });
    assert_eq!(run.rig.notes.iter().filter(is_warning).count(), 2);
}

#[test]
fn versions_that_a_recovery_dropped_hide_nothing() {
    let mut run = Run::new(3);
    for dropped in [1, 5, 12, 70] {
        run.write(dropped + 3);
        run.last -= dropped;
        run.recover();
        run.write(4);
        run.commit();
        for version in run.last as i64 - 10..run.last as i64 + 3 {
            run.check(TimeKind::Event, version * HOUR_US..version * HOUR_US + 1);
        }
    }
    run.restart();
    run.assert_indexed();
}

#[test]
fn read_ahead_for_one_range_is_not_served_for_another() {
    let mut run = Run::new(4);
    let hours = |until| TimeRange::new(TimeKind::Event, None, Some(until * HOUR_US));
    for until in 5..40 {
        let after = run.pull(&STREAMS, 0, hours(until)).through.0;
        run.rig.marks.clear();
        let pulled = run.pull(&STREAMS, after, hours(1000 + until));
        assert_eq!(pulled.blocks.len() as u64, pulled.through.0 - after);
        assert!(!run.rig.marks.contains(&Mark::PullReadAhead));
    }
}

#[test]
fn an_index_of_several_pages_is_loaded() {
    let mut run = Run::new(5);
    run.restart();
    for streams in [100..200, 200..300, 300..400] {
        let block = |stream| (stream, 1, section(0, &[Some(150 - stream as i64), None]).into());
        run.rig.push(run.epoch, push_of(run.last, run.last + 1, streams.map(block).collect()));
        run.last += 1;
    }
    run.write(50);
    run.commit();
    run.restart();
    let length =
        |(file, page): &(File, u64)| run.rig.disk.peek(*file, page * PAGE_BYTES, PAGE_BYTES)[13];
    assert!(run.pages_with(b"MRTI").iter().any(|at| u64::from(length(at)) << 8 > PAGE_BYTES));
    let range = TimeRange::new(TimeKind::Event, None, Some(-9));
    let pulled = run.pull(&[159, 160], 0, range);
    assert_eq!(Vec::from_iter(pulled.blocks.iter().map(|block| block.stream.0)), [160]);
}
