//! Tests of pulls with a filter.

use bytes::{BufMut, Bytes, BytesMut};
use common::message::{Announce, Message, Pull, Pulled};
use common::packed::pack;
use common::record::{Record, Section};
use common::{Code, FILTER_PREFIXES_MAX, Filter, Mark, RequestId, StreamId, Version};

use crate::testing::rig::{Rig, client, proxy, push, push_of, versions};

/// The body of a block with one record of a key.
fn keyed(key: &str, value: Vec<u8>) -> Bytes {
    let (mut records, mut body) = (BytesMut::new(), BytesMut::new());
    Record::put(key.to_owned(), value).encode(&mut records);
    body.put_slice(&Section::header(0, 1, records.len()));
    body.put_slice(&records);
    body.freeze()
}

/// Versions 10, 20, .. with a record of stream 17 each: every fifth one's key begins with `eu/`.
fn filled(seed: u64, count: u64, form: impl Fn(Bytes) -> Bytes) -> Rig {
    let mut rig = Rig::serving(seed);
    for at in 1..=count {
        let key = if at % 5 == 0 { "eu/1" } else { "us/1" };
        let body = form(keyed(key, vec![at as u8; 3000]));
        rig.push(1, push_of(10 * (at - 1), 10 * at, vec![(17, 1, body)]));
        rig.settle();
    }
    rig.send(proxy(), 1, Announce { known_committed: Version(10 * count) });
    rig.sent.clear();
    rig
}

fn only(request: u64, after: u64, filter: Filter) -> Pull {
    Pull {
        request: RequestId(request),
        streams: vec![StreamId(17)],
        after: Version(after),
        bytes_max: u32::MAX,
        wait_ms: 0,
        want: Version::ZERO,
        filter,
    }
}

fn eu() -> Filter {
    Filter::new().key_prefix("eu/")
}

fn answers(rig: &mut Rig) -> Vec<Pulled> {
    rig.settle();
    rig.take_sent(|message| match message {
        Message::Pulled(pulled) => Some(pulled),
        _ => None,
    })
}

/// The versions whose blocks came with their records; these are what was written.
fn whole(pulled: &Pulled) -> Vec<u64> {
    let mut at = 0;
    let of_version = pulled.versions.iter().zip(&pulled.blocks);
    let whole = of_version.filter(|(_, block)| block.bytes > 0).map(|(version, block)| {
        let body = pulled.payload.slice(at, block.bytes as usize).unwrap();
        assert_eq!(crc32c::crc32c(&body), block.checksum);
        at += body.len();
        version.version.0
    });
    let whole = whole.collect();
    assert_eq!(at, pulled.payload.len());
    whole
}

#[test]
fn blocks_without_a_match_are_named_and_stay_behind() {
    // Some of it in memory, all of it, and with LZ4.
    let plain = |body| body;
    let packed = |body: Bytes| pack(&body).expect("it repeats itself");
    for mut rig in [filled(1, 60, plain), filled(2, 10, plain), filled(3, 60, packed)] {
        let all = rig.pulled(&[17], 0);
        rig.send(client(), 0, only(2, 0, eu()));
        let filtered = answers(&mut rig).remove(0);
        assert_eq!((filtered.through, &filtered.versions), (all.through, &all.versions));
        let wanted: Vec<u64> = versions(&all).into_iter().filter(|at| at % 50 == 0).collect();
        assert_eq!(whole(&filtered), wanted);
        for (named, block) in filtered.blocks.iter().zip(&all.blocks) {
            assert_eq!(named.base_offset, block.base_offset, "I12");
            assert_eq!((named.record_count, named.checksum), (1, block.checksum));
        }
        assert!(rig.marks.contains(&Mark::BlockLeftOut));
        assert!(!rig.marks.contains(&Mark::SentUnjudged));
        // No record matches, but the watermark advances.
        rig.send(client(), 0, only(3, 0, Filter::new().has_header("none")));
        let nothing = answers(&mut rig).remove(0);
        assert_eq!((nothing.through, nothing.payload.len()), (all.through, 0));
    }
}

#[test]
fn what_would_take_too_much_to_unpack_is_sent() {
    let mut rig = filled(4, 10, |body| pack(&body).expect("it repeats itself"));
    // Several blocks would fit as they are stored, but the first alone unpacks to over four times the limit.
    rig.knobs.pull_bytes_max = 600;
    rig.send(client(), 0, only(1, 0, eu()));
    let pulled = answers(&mut rig).remove(0);
    assert_eq!((whole(&pulled), pulled.through.0), (vec![10], 10));
    assert!(rig.marks.contains(&Mark::SentUnjudged));
}

#[test]
fn what_was_looked_at_counts_for_the_pace() {
    let mut rig = filled(5, 60, |body| body);
    rig.knobs.pull_disk_bytes_per_second = 1 << 20;
    rig.push(1, push(600, 610, &[(18, 1, 10)]));
    rig.settle();
    let nothing = || Filter::new().has_header("none");
    let first = Pull { bytes_max: 20_000, ..only(1, 0, nothing()) };
    rig.send(client(), 0, first.clone());
    let through = answers(&mut rig).remove(0).through;
    rig.send(client(), 0, Pull { after: through, ..first });
    assert_eq!(answers(&mut rig).len(), 0, "the disk and the loop have worked for the first one");
    rig.pass_ms(20);
    assert_eq!(answers(&mut rig)[0].after, through);
}

#[test]
fn two_filters_of_one_client_wait_side_by_side() {
    let mut rig = filled(6, 2, |body| body);
    let waiting = |request, filter| Pull { wait_ms: 500, ..only(request, 20, filter) };
    rig.send(client(), 0, waiting(1, eu()));
    rig.send(client(), 0, waiting(2, Filter::new().key_prefix("us/")));
    assert_eq!(rig.server.status().pulls_waiting, 2);
    rig.push(1, push_of(20, 30, vec![(17, 1, keyed("us/2", vec![]))]));
    rig.settle();
    rig.send(proxy(), 1, Announce { known_committed: Version(30) });
    let woken = answers(&mut rig);
    let woken: Vec<_> = woken.iter().map(|pulled| (pulled.request.0, whole(pulled))).collect();
    assert_eq!(woken, [(1, vec![]), (2, vec![30])]);
}

#[test]
fn a_filter_beyond_its_limits_is_refused() {
    let mut rig = filled(7, 1, |body| body);
    let many = (0..=FILTER_PREFIXES_MAX).map(|at| format!("{at:04}"));
    rig.send(client(), 0, only(1, 0, many.fold(Filter::new(), Filter::key_prefix)));
    assert_eq!(rig.refusals()[0].code(), Code::LimitExceeded);
}
