//! What the meta writes, and when.

use super::*;
use crate::format::history::{Series, StreamHistory};

const ROOM: Room = Room::ForTrims { live_count: 0 };

fn trim(through: u64, first_offset: u64) -> StreamTrim {
    StreamTrim {
        stream: StreamId(17),
        through: Version(through),
        first_offset: Offset(first_offset),
        last_gone: Version(through - 1),
    }
}

fn next(meta: &mut MetaSlots) -> Meta {
    assert!(meta.is_write_due());
    Meta::decode(&meta.next().1).unwrap()
}

#[test]
fn changes_during_a_write_share_the_next_one() {
    let mut meta = MetaSlots::new(NodeId(1));
    let first = meta.lock(Epoch(1));
    assert_eq!(next(&mut meta).generation, first);
    let second = meta.lock(Epoch(2));
    assert_eq!(meta.trim(trim(5, 1)), second);
    assert!(!meta.is_write_due(), "one write is in flight");
    meta.written(first);
    assert!(meta.persisted() < first, "one slot is not enough");
    let write = next(&mut meta);
    assert_eq!((write.generation, write.trims.len()), (second, 1));
    meta.written(second);
    assert_eq!(meta.persisted(), first);
    assert_eq!(meta.lock(Epoch(2)), second, "a repeat needs no write of its own");
    let copy = next(&mut meta);
    assert_eq!(Meta { generation: second, ..copy.clone() }, write, "the other slot has it, too");
    meta.written(copy.generation);
    assert_eq!(meta.persisted(), second);
    assert!(!meta.is_write_due());
}

#[test]
fn a_trim_writes_a_few_pages_however_many_streams_are_trimmed_evicted_or_moved() {
    for (count, has_lists) in [(2000, false), (20_000, false), (2000, true), (20_000, true)] {
        let mut meta = MetaSlots::new(NodeId(1));
        let of = |stream, through| StreamTrim { stream: StreamId(stream), ..trim(through, 1) };
        (0..count).for_each(|stream| meta.set_log_start(of(stream, 5)));
        for stream in (0..count).filter(|_| has_lists).map(StreamId) {
            if stream.0 % 2 == 0 {
                let mut eviction = Eviction::empty(stream, Offset(1));
                eviction.last = Version(1000);
                eviction.end_offset = Offset(2);
                meta.evict(eviction);
            } else {
                let history = StreamHistory { series: Series::LOG.next(), trim: of(stream.0, 5) };
                meta.history.streams.insert(stream, history);
                meta.set_log_start(of(stream.0, 1000));
            }
        }
        let (mut slots, mut written_bytes) = ([Vec::new(), Vec::new()], 0);
        for through in 6..2006 {
            let first_offset = Offset(1 + through / 1000);
            meta.trim(StreamTrim { first_offset, ..of(through * 7 % 500, through) });
            for (offset, data) in meta.next_pages(1024, ROOM) {
                let slot = &mut slots[usize::from(slot_of(meta.written))];
                let range = offset as usize..offset as usize + data.len();
                assert!(slot.is_empty() || range.end <= slot.len(), "the file grows");
                // The first write of a slot makes room for the later ones.
                written_bytes += if slot.is_empty() { 0 } else { data.len() };
                slot.resize(slot.len().max(range.end), 0);
                slot[range].copy_from_slice(&data);
            }
            if through % 97 == 0 {
                let slot = &slots[usize::from(slot_of(meta.written))];
                let (stored, _, history) = Meta::decode_all(slot).unwrap();
                assert_eq!(*history.streams, *meta.history.streams);
                assert!(history.evictions.iter().eq(meta.history.evictions.iter()));
                assert!(stored.trims.into_iter().eq(meta.trims()), "generation {}", meta.written);
            }
        }
        assert!(written_bytes / 2000 < 12 << 10, "{written_bytes} bytes for {count} streams");
        let compact = meta.next_pages(1024, Room::None);
        assert!(slots.iter().all(|slot| compact[0].1.len() <= slot.len()), "the file grows");
        if has_lists {
            continue;
        }
        assert!(compact[0].1.len() <= (count as usize * 32).next_multiple_of(4096) + 4096);
        meta.mark_clean(Sequence(1));
        assert_eq!(meta.next_pages(1024, ROOM)[0].1[8], 2, "release 0.3.0 reads this format");
    }
}

#[test]
fn very_many_trims_stay_packed_on_a_full_disk_and_at_a_clean_shutdown() {
    let mut meta = MetaSlots::new(NodeId(1));
    let of = |stream, through| StreamTrim { stream: StreamId(stream), ..trim(through, 1) };
    (0..20_000).for_each(|stream| meta.set_log_start(of(stream, 5)));
    let file_bytes = meta.next_pages(16, ROOM)[0].1.len();
    assert!(file_bytes < 20_000 * 10, "{file_bytes}");
    meta.set_log_start(of(0, 6));
    let file_bytes = meta.next_pages(16, Room::ForTrims { live_count: 20_000 })[0].1.len();
    let other_bytes = meta.next_pages(16, Room::None)[0].1.len();
    assert!(other_bytes < 20_000 * 5, "the other slot gets no room on a full disk");
    (0..20_000).for_each(|stream| meta.set_log_start(of(stream, 9 + stream % 2 * (1 << 46))));
    meta.mark_clean(Sequence(1));
    let slot = meta.next_pages(16, Room::None).remove(0).1;
    assert!(slot.len() <= file_bytes, "{} of {file_bytes}", slot.len());
    let (stored, extensions) = Meta::decode_packed(&slot).unwrap();
    assert_eq!((stored.trims.len(), stored.clean_shutdown), (0, Some(Sequence(1))));
    assert!(MetaSlots::restore(&stored, extensions).trims().eq(meta.trims()));
    assert!(meta.rewrite_after(9, 16).iter().all(|(_, other)| other.len() == slot.len()));
    let plain = meta.next_pages(20_000, ROOM).remove(0).1;
    assert_eq!(plain[8], 2, "a higher knob allows a downgrade");
}

#[test]
fn the_further_one_of_two_trims_stays() {
    let mut meta = MetaSlots::new(NodeId(1));
    meta.trim(trim(9, 4));
    let ticket = meta.trim(trim(5, 2));
    let write = next(&mut meta);
    assert_eq!(write.generation, ticket);
    assert_eq!(write.trims, [trim(9, 4)]);
    meta.written(ticket);
    meta.trim(trim(12, 4));
    assert_eq!(next(&mut meta).trims, [trim(12, 4)]);
}

#[test]
fn old_epoch_starts_leave_when_no_older_frame_is_left() {
    let mut meta = MetaSlots::new(NodeId(1));
    meta.begin_epoch(Epoch(1), Version(0), None);
    meta.begin_epoch(Epoch(3), Version(10), Some(Epoch(1)));
    meta.begin_epoch(Epoch(4), Version(20), Some(Epoch(3)));
    let epochs: Vec<u64> = meta.epochs().iter().map(|start| start.epoch.0).collect();
    assert_eq!(epochs, [3, 4]);
    assert!(meta.is_dropped(Epoch(1), Version(1)) && !meta.is_dropped(Epoch(3), Version(20)));
}
