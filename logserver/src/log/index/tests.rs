//! Tests of the stream index.

use super::*;

const S: StreamId = StreamId(17);

fn block(version: u64, base: u64, record_count: u32) -> BlockRef {
    BlockRef {
        version: Version(version),
        commit_time: WallTime(0),
        base_offset: Offset(base),
        record_count,
        bytes: 10,
        checksum: 0,
        segment: SegmentId(1),
        at: 4096,
        edition: Edition::FIRST,
    }
}

fn three_blocks() -> Index {
    let mut index = Index::default();
    for (version, count) in [(10, 2), (20, 3), (30, 1)] {
        let base = index.assign(S, Version(version), count);
        let is_first = index.insert(S, block(version, base.0, count));
        assert_eq!(is_first == IsFirst::Yes, version == 10);
    }
    index
}

fn trim(through: u64, first_offset: u64) -> StreamTrim {
    let (through, first_offset) = (Version(through), Offset(first_offset));
    StreamTrim { stream: S, through, first_offset, last_gone: through }
}

/// The first segment's summary of the three blocks.
fn summary() -> StreamSummary {
    StreamSummary {
        stream: S,
        entries: 0..3,
        last: Version(30),
        base_offset: Offset(0),
        end_offset: Offset(6),
        bytes: 30,
    }
}

#[test]
fn trims_keep_the_offsets_running() {
    let mut index = three_blocks();
    assert_eq!(index.first_offset_after_trim(S, Version(25)), Offset(5));
    let mut left = Vec::new();
    index.trim(S, Version(25), Offset(5), |segment| left.push(segment.0));
    index.check();
    assert_eq!((left.len(), index.stream(S).unwrap().first_offset()), (0, Offset(5)));
    index.trim(S, Version(100), Offset(6), |segment| left.push(segment.0));
    assert_eq!((left, index.assign(S, Version(90), 4)), (vec![1], Offset(6)));
    assert_eq!(index.stream(S).unwrap().last_gone(), Version(30));
    index.trim(S, Version(200), Offset(6), |segment| panic!("nothing is left in {segment}"));
    assert_eq!(index.stream(S).unwrap().last_gone(), Version(30), "nothing more went");
}

#[test]
fn what_is_dropped_gives_its_offsets_back() {
    let mut index = three_blocks();
    index.drop_above(Version(15), |segment| panic!("there is more in {segment}"));
    index.check();
    assert_eq!(index.assign(S, Version(16), 1), Offset(2));
    index.drop_above(Version(15), |segment| panic!("nothing was inserted into {segment}"));
    assert_eq!(index.assign(S, Version(17), 1), Offset(2));
}

#[test]
fn a_hole_is_found_when_blocks_are_restored() {
    let mut index = Index::default();
    index.restore_trims([trim(5, 4)]);
    assert_eq!(index.restore(S, block(5, 0, 4)), Ok(None));
    assert_eq!(index.restore(S, block(10, 4, 2)), Ok(Some(IsFirst::Yes)));
    let error = index.restore(S, block(20, 7, 1)).unwrap_err();
    assert_eq!((error.expected, error.found), (Offset(6), Offset(7)));
}

#[test]
fn a_hole_is_found_when_summaries_are_restored() {
    let next = StreamSummary { last: Version(50), base_offset: Offset(6), ..summary() };
    let next = StreamSummary { end_offset: Offset(9), ..next };
    for (through, first) in [(0, 0), (10, 2), (25, 5)] {
        let mut index = Index::default();
        index.restore_trims([trim(through, first)]);
        assert!(matches!(index.restore_summary(&summary()), Ok(Some(_))));
        assert!(matches!(index.restore_summary(&next), Ok(Some(_))));
        assert_eq!((index.block_count(), index.assign(S, Version(90), 1)), (6, Offset(9)));
    }
    let mut index = Index::default();
    let error = index.restore_summary(&next).unwrap_err();
    assert_eq!((error.expected, error.found), (Offset(0), Offset(6)));
    index.restore_trims([trim(30, 6)]);
    assert_eq!(index.restore_summary(&summary()), Ok(None), "all of it is trimmed");
    assert!(matches!(index.restore_summary(&next), Ok(Some(_))));
}

#[test]
fn a_summary_that_does_not_advance_its_stream_is_refused() {
    let mut index = Index::default();
    assert!(matches!(index.restore_summary(&summary()), Ok(Some(_))));
    for (last, end) in [(30, 9), (50, 6)] {
        let (last, end_offset) = (Version(last), Offset(end));
        let next = StreamSummary { last, base_offset: Offset(6), end_offset, ..summary() };
        assert!(index.restore_summary(&next).is_err(), "{next:?}");
    }
}

#[test]
fn what_is_on_disk_leaves_memory_and_is_trimmed_by_summaries() {
    let mut index = three_blocks();
    let base = index.assign(S, Version(40), 1);
    let more = BlockRef { segment: SegmentId(2), ..block(40, base.0, 1) };
    assert_eq!(index.insert(S, more), IsFirst::Yes);
    index.trim(S, Version(10), Offset(2), |segment| panic!("there is more in {segment}"));
    assert_eq!(index.file(SegmentId(1), &summary()), 20);
    index.check();
    assert_eq!((index.resident_count(), index.block_count()), (1, 4));
    assert_eq!(index.stream(S).unwrap().bytes(), 30, "a third of the stream summary is gone");
    index.trim(S, Version(15), Offset(2), |segment| panic!("there is more in {segment}"));
    assert_eq!(index.stream(S).unwrap().last_gone(), Version(10), "nothing more went");
    index.trim(S, Version(25), Offset(5), |segment| panic!("{segment} is indexed on disk"));
    assert_eq!(
        index.stream(S).unwrap().last_gone(),
        Version(25),
        "of the segments indexed on disk"
    );
    assert_eq!(index.trim_on_disk(&summary(), Offset(2), Offset(6)), 20);
    index.trim(S, Version(35), Offset(6), |segment| {
        panic!("{segment} has more, or is indexed on disk")
    });
    index.check();
    assert_eq!((index.block_count(), index.stream(S).unwrap().bytes()), (1, 10));
}

#[test]
fn ranges_are_exclusive_below_and_inclusive_above() {
    let index = three_blocks();
    let stream = index.stream(S).unwrap();
    let after: Vec<u64> = stream.after(Version(10)).map(|block| block.version.0).collect();
    assert_eq!(after, [20, 30]);
    assert_eq!(stream.last_through(Version(20)), Some((Version(20), Offset(5))));
    assert_eq!(stream.last_through(Version(9)), None);
    assert_eq!(index.resident(S, Version(20)).unwrap().base_offset, Offset(2));
    assert_eq!(index.resident(S, Version(21)), None);
}

#[test]
fn a_stream_without_blocks_is_packed_and_continues_where_it_ended() {
    let mut index = three_blocks();
    index.restore_trims([1, 900].map(|id| StreamTrim { stream: StreamId(id), ..trim(5, 4) }));
    assert_eq!(index.assign(S, Version(40), 1), Offset(6));
    index.trim(S, Version(31), Offset(6), |_| {});
    assert_eq!(index.unpacked_streams().count(), 1, "a block waits for its location");
    assert!(index.streams().map(|(stream, _)| stream).eq([StreamId(1), S, StreamId(900)]));
    assert_eq!(index.insert(S, block(40, 6, 1)), IsFirst::Yes);
    index.trim(S, Version(45), Offset(7), |_| {});
    index.stamp_trim(S);
    assert_eq!((index.unpacked_streams().count(), index.stream_count()), (0, 3));
    let packed = index.stream(S).unwrap();
    assert_eq!(packed.start(S), StreamTrim { last_gone: Version(40), ..trim(45, 7) });
    assert_eq!(packed.trim_stamp(), index.last_trim_stamp());
    assert_eq!(index.file(SegmentId(1), &summary()), 0);
    assert_eq!(index.assign(S, Version(50), 1), Offset(7));
    assert_eq!((index.stream(S).unwrap().last_gone(), index.stream_count()), (Version(40), 3));
    index.check();
}
