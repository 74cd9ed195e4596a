//! The event times of a compressed block, so that log servers index it without decompressing it.
//!
//! ```text
//! | u32 0x184d2a50 | u32 bytes | (i64 lowest, i64 highest)* |
//! ```
//!
//! This is a skippable frame of zstd, which every decoder ignores. An interval of `i64::MIN` stands for the
//! records without an event time.

use bytes::{Buf, BufMut};

use super::{HEADER_BYTES, KAFKA, ZSTD, codec_of};
use crate::record::{borrowed_records, visit_unpacked};
use crate::{TimeKind, WallTime};

const MAGIC: [u8; 4] = 0x184d_2a50_u32.to_le_bytes();
const INTERVAL_BYTES: usize = 16;
const NO_TIME: (i64, i64) = (i64::MIN, i64::MIN);
/// A smaller block is quick to decompress, and would grow noticeably.
const BLOCK_BYTES_MIN: usize = 4096;
/// Consecutive sections share an interval if their times are this close.
const MERGED_GAP_US: i64 = 1_000_000;

/// Inclusive intervals that cover the event times of a body's records, if it states them.
#[must_use]
pub fn event_times(body: &[u8], commit_time: WallTime) -> Option<impl Iterator<Item = (i64, i64)>> {
    codec_of(body).filter(|codec| [ZSTD, KAFKA].contains(codec))?;
    let (intervals, _) = split(body.get(HEADER_BYTES..)?)?;
    let default_us = TimeKind::Event.time_us(None, commit_time);
    Some(intervals.chunks_exact(INTERVAL_BYTES).map(move |mut interval| {
        match (interval.get_i64_le(), interval.get_i64_le()) {
            NO_TIME => (default_us, default_us),
            stated => stated,
        }
    }))
}

/// The frame for an uncompressed body. It is left out if that is small or malformed.
pub(super) fn encode(body: &[u8]) -> Vec<u8> {
    let mut frame = Vec::new();
    if body.len() >= BLOCK_BYTES_MIN
        && let Some(intervals) = intervals_of(body)
    {
        frame.put_slice(&MAGIC);
        frame.put_u32_le((intervals.len() * INTERVAL_BYTES) as u32);
        for (lowest, highest) in intervals {
            frame.put_i64_le(lowest);
            frame.put_i64_le(highest);
        }
    }
    frame
}

/// The intervals and the bytes after them, if `bytes` begin with a frame.
pub(super) fn split(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.strip_prefix(&MAGIC)?.split_first_chunk()?;
    rest.split_at_checked(u32::from_le_bytes(*length) as usize)
}

fn intervals_of(body: &[u8]) -> Option<Vec<(i64, i64)>> {
    let (mut intervals, mut lacks_time) = (Vec::<(i64, i64)>::new(), false);
    let visited = visit_unpacked(body, |_, _, records| {
        let (mut lowest, mut highest) = (i64::MAX, i64::MIN);
        for record in borrowed_records(records) {
            let time_us = record?.event_time_us;
            lacks_time |= time_us.is_none();
            lowest = lowest.min(time_us.unwrap_or(i64::MAX));
            highest = highest.max(time_us.unwrap_or(i64::MIN));
        }
        match intervals.last_mut() {
            _ if lowest > highest => {}
            Some(last)
                if lowest.max(last.0).saturating_sub(highest.min(last.1)) <= MERGED_GAP_US =>
            {
                *last = (lowest.min(last.0), highest.max(last.1));
            }
            _ => intervals.push((lowest, highest)),
        }
        Ok(())
    });
    intervals.extend(lacks_time.then_some(NO_TIME));
    visited.ok().map(|()| intervals)
}

#[test]
fn a_zstd_block_states_its_times_and_stays_plain_zstd() {
    use crate::record::Record;

    let times = [Some(5), None, Some(-7), Some(9_000_000), Some(i64::MAX)];
    let body = times
        .map(|event_time_us| Record { event_time_us, ..Record::append(vec![0; 1000]) }.to_block())
        .concat();
    let packed = super::pack_zstd(&body).unwrap();
    let stated = Vec::from_iter(event_times(&packed, WallTime(77)).unwrap());
    assert_eq!(stated, [(-7, 5), (9_000_000, 9_000_000), (i64::MAX, i64::MAX), (77, 77)]);
    assert_eq!(packed[8..24], *b"\x50\x2a\x4d\x18\x40\0\0\0\xf9\xff\xff\xff\xff\xff\xff\xff");
    assert_eq!(zstd::bulk::decompress(&packed[HEADER_BYTES..], body.len()).unwrap(), body);
}
