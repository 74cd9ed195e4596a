//! Frozen frames, negotiation and malformed input.

use proptest::prelude::*;

use super::*;
use crate::message::{
    CommitKind, CommitRequest, Confirm, Locate, Located, Place, Pull, Pulled, PulledBlock,
    PulledVersion, Push, PushBlock, Resolve, ResolveTransaction, Resolved, SectionEntry, Settle,
    Settlement, Verdict,
};
use crate::{
    Filter, IdempotencyId, KeyRange, Offset, Ranges, RequestId, StreamId, Version, WallTime,
};

const PEER: Peer = Peer { node: NodeId(1), incarnation: Incarnation(2) };
const NODE: NodeId = NodeId(3);

fn envelope(message: impl Into<Message>) -> Envelope {
    let to = Endpoint { node: NODE, incarnation: Incarnation(4), role: Role::Proxy(1) };
    Envelope { from: PEER.endpoint(Role::Client), to, epoch: Epoch(5), message: message.into() }
}

fn commit() -> CommitRequest {
    CommitRequest {
        request: RequestId(7),
        answered_below: RequestId(6),
        kind: CommitKind::User,
        read_version: Version(9),
        report_conflicts: true,
        id: Some(IdempotencyId([3; 16])),
        lane: None,
        reads: Ranges::from_ranges([KeyRange::point(b"k"), KeyRange::new(b"a", b"c").unwrap()]),
        writes: Ranges::default(),
        sections: vec![SectionEntry { stream: StreamId(20), record_count: 1, bytes: 4 }],
        payload: Bytes::from_static(b"data").into(),
    }
}

fn push() -> Push {
    let mut payload = Payload::new();
    payload.push(Bytes::from_static(b"ab"));
    payload.push(Bytes::from_static(b"c"));
    Push {
        previous_version: Version(1),
        version: Version(2),
        commit_time: WallTime(3),
        known_committed: Version(1),
        answered: Version(0),
        blocks: vec![PushBlock { stream: StreamId(20), record_count: 1, bytes: 3, checksum: 4 }],
        payload,
    }
}

#[test]
fn messages_round_trip_and_payloads_are_not_copied() {
    for envelope in [envelope(commit()), envelope(push()), envelope(Confirm { number: 8 })] {
        let bytes = encode(&envelope).to_bytes();
        let back = decode(&bytes, PEER, NODE).unwrap();
        assert_eq!(back, envelope);
        if let Message::CommitRequest(request) = back.message {
            let piece = &request.payload.pieces()[0];
            assert!(bytes.as_ptr_range().contains(&piece.as_ptr()), "shares the frame's bytes");
        }
    }
}

#[test]
fn peers_agree_on_the_highest_common_version() {
    let ranges = [(1, 1), (1, 2), (1, 3), (2, 18), (18, 19), (0, 0), (2, 1)];
    let agreed = ranges.map(|(min, max)| negotiate(min, max));
    assert_eq!(agreed, [Some(1), Some(2), Some(3), Some(17), None, None, None]);
    assert_eq!(
        [1, 99, 100, 101, 110, 120, 130, 140, 150, 160, 170, 180, 190, 200, 210].map(protocol_of),
        [1, 1, 2, 2, 3, 4, 6, 7, 8, 9, 10, 11, 12, 13, 14]
    );
}

#[test]
fn the_bytes_of_a_frame_are_frozen() {
    let bytes = encode(&envelope(Confirm { number: 0x0102 })).to_bytes();
    let expect: &[&[u8]] = &[
        &[48, 0, 0, 0],
        &bytes[4..8],
        &[1, 0, 33, 0, 40, 0, 6, 0, 3, 1, 0, 0, 8, 0, 0, 0],
        &[5, 0, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0, 0, 0, 0, 0],
        &[2, 1, 0, 0, 0, 0, 0, 0],
    ];
    assert_eq!(bytes, expect.concat());
    assert_eq!(bytes[4..8], crc32c::crc32c(&bytes[8..]).to_le_bytes());
}

#[test]
fn the_bytes_of_protocol_2_are_frozen() {
    use crate::message::{LockSource, LogDamaged};
    let frozen: [(Message, u16, [u8; 2]); 5] = [
        (LockSource::Memory.into(), 100, [0, 0]),
        (LockSource::Disk { downtime_us: 7 }.into(), 100, [1, 7]),
        (LockSource::OldRelease.into(), 100, [2, 0]),
        (LogDamaged::Closed { known_committed: Version(9) }.into(), 101, [0, 9]),
        (LogDamaged::Open.into(), 101, [1, 0]),
    ];
    for (message, number, start) in frozen {
        assert_eq!((message.protocol(), message.number()), (2, number));
        assert_eq!(message.encode_body(Vec::new()), [&start[..], &[0; 7]].concat());
    }
}

#[test]
fn the_bytes_of_resolving_and_settling_are_frozen() {
    let settlement = Settlement::new(Version(0x0a), [true, false, true]);
    let transaction = ResolveTransaction {
        read_version: Version(9),
        reads: Ranges::from_ranges([KeyRange::point(b"k")]),
        writes: Ranges::from_ranges([KeyRange::new(b"a", b"b").unwrap()]),
        report_conflicts: true,
        is_final: false,
    };
    let resolve = Resolve {
        previous_version: Version(0x0a),
        version: Version(0x0b),
        answered: Version(8),
        settlements: vec![settlement.clone()],
        transactions: vec![transaction],
    };
    let conflict = Verdict::Conflict { ranges: vec![7] };
    let resolved = Resolved {
        version: Version(0x0b),
        settled: Version(0x0a),
        verdicts: vec![Verdict::Committed, conflict, Verdict::TooOld, Verdict::Yours],
    };
    let settle = Settle { settlements: vec![settlement] };
    let frozen = [
        (
            22,
            Message::from(resolve),
            "050a00000000000000f7ffffff010000006b01000000ffffffff6162010000000100000009000000\
         00000000e5ffffff01000000deffffff01000000deffffff02000000d8ffffff0100000001000a00\
         0000000000000b0000000000000008000000000000009bffffff01000000b6ffffff01000000",
        ),
        (
            23,
            Message::from(resolved),
            "0700000000000000000000000001f2ffffff01000000020000000000000000030000000000000000\
         0b000000000000000a00000000000000ccffffff04000000",
        ),
        (24, Message::from(settle), "050a00000000000000f7ffffff01000000f0ffffff01000000"),
    ];
    for (number, message, expect) in frozen {
        check_frozen(number, message, expect);
    }
}

fn check_frozen(number: u16, message: Message, expect: &str) {
    let envelope = envelope(message);
    let bytes = encode(&envelope).to_bytes();
    let body: String =
        bytes[FRAME_HEADER_BYTES..].iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!((envelope.message.number(), &body[..]), (number, expect));
    assert_eq!(decode(&bytes, PEER, NODE).unwrap(), envelope);
}

#[test]
fn the_bytes_of_an_append_batch_are_frozen() {
    let mut request = CommitRequest::empty(CommitKind::User, RequestId(7));
    request.sections = vec![SectionEntry { stream: StreamId(0x11), record_count: 1, bytes: 2 }; 2];
    let batch = Message::from(crate::message::AppendBatch::new(request));
    assert_eq!(batch.protocol(), APPEND_BATCH_PROTOCOL);
    let frozen = concat!(
        "1100000000000000010000000200000011000000000000000100000002000000",
        "0700000000000000070000000000000000000000000000000000000000000000",
        "00000000000000000000000000000000000000000000000000000000a4ffffff",
        "000000009cffffff0000000094ffffff000000008cffffff0000000084ffffff",
        "02000000"
    );
    check_frozen(130, batch, frozen);
}

#[test]
fn the_bytes_of_reading_rows_are_frozen() {
    use crate::message::{ReadRows, Row, RowQuery, Rows};
    let query = RowQuery { rows_max: 2, bytes_max: 3, is_reverse: true, ..RowQuery::key(b"k") };
    let frozen = concat!(
        "6b6b00",
        "000000000000000011000000000000000a00000000000000",
        "e5ffffff0100000001ddffffff02000000",
        "0200000000000000030000000000000001"
    );
    check_frozen(140, ReadRows::new(StreamId(17), Version(10), query).into(), frozen);
    let rows =
        vec![Row::new("k".into(), "v".into(), crate::Position { version: Version(10), index: 1 })];
    let rows = Rows {
        request: RequestId(7),
        rows,
        has_more: true,
        priority_stream: Some(StreamId(18)),
        catalog_version: None,
        further_key_count: 0,
    };
    let frozen = concat!(
        "6b76feffffff01000000f7ffffff010000000a000000000000000100",
        "0700000000000000deffffff0100000001011200000000000000"
    );
    check_frozen(141, rows.clone().into(), frozen);
    let later = Message::from(Rows { catalog_version: Some(Version(9)), ..rows.clone() });
    assert_eq!(later.payload().to_slice()[..], 9_u64.to_le_bytes());
    let later = Message::from(Rows { further_key_count: 2, ..rows });
    assert_eq!(later.payload().to_slice()[..], [0, 0, 0, 0, 0, 0, 0, 0, 2, 0]);
    let query = RowQuery::keys(b"k", [&b"ab"[..], b""].into_iter());
    let later = Message::from(ReadRows::new(StreamId(17), Version(10), query));
    assert_eq!(later.payload().to_slice()[..], *b"\x02\0ab\0\0");
}

#[test]
fn the_bytes_of_catalog_lookups_are_frozen() {
    use crate::message::catalog::*;
    let (request, id) = (RequestId(1), StreamId(17));
    let selectors = vec![
        Selector::Name("a".into()),
        Selector::Id(id),
        Selector::Deleted(id),
        Selector::Predecessors(id),
        Selector::Prefix("b".into()),
        Selector::DeletedPrefix("c".into()),
        Selector::Tables,
        Selector::NameAt("d".into(), Version(3)),
    ];
    let read = ReadCatalog { request, at_least: Version(2), selectors };
    let frozen = concat!(
        "0061ffffffffffffff0000000000000000011100000000000000000000000000",
        "0000021100000000000000000000000000000003110000000000000000000000",
        "000000000462ffffffffffffff00000000000000000563ffffffffffffff0000",
        "00000000000006000000000000000000000000000000000764ffffffffffffff",
        "03000000000000000100000000000000020000000000000068ffffff08000000"
    );
    check_frozen(170, read.into(), frozen);
    let stream = ExcerptStream {
        id,
        name: "a".into(),
        alias: Some("b".into()),
        kind: "table".into(),
        compression: Some("zstd".into()),
        deleted_at: Some(Version(3)),
    };
    let ends = vec![(id, Offset(7))];
    let excerpt = CatalogExcerpt {
        properties: Vec::new(),
        request,
        through: Version(9),
        streams: vec![stream],
        forks: vec![ExcerptFork {
            restored: Version(4),
            version: Version(5),
            kafka_shift: 6,
            ends,
        }],
    };
    let frozen = concat!(
        "110000000000000061ffffffffffffff0162ffffffffffffff7461626c65ffff",
        "ff017a737464ffffffff01030000000000000011000000000000000700000000",
        "000000040000000000000005000000000000000600000000000000d8ffffff01",
        "000000010000000000000009000000000000008dffffff01000000c8ffffff01",
        "000000"
    );
    check_frozen(171, excerpt.into(), frozen);
}

#[test]
fn the_bytes_of_changes_are_frozen() {
    use crate::internal::Selector;
    use crate::message::{Changes, FindChanges, ReadCatalog};
    let (request, after, streams) = (RequestId(1), Version(3), vec![StreamId(17)]);
    let find = FindChanges {
        request,
        epoch: Epoch(2),
        prefix: "a".into(),
        streams: streams.clone(),
        after,
        wait_ms: 4,
        want: Version(5),
    };
    let frozen = concat!(
        "11000000000000000100000000000000020000000000000061ffffffffffffff",
        "e0ffffff010000000300000000000000040000000500000000000000"
    );
    check_frozen(180, find.into(), frozen);
    let changes = Changes { request, after, through: Version(9), streams: Some(streams) };
    let frozen = concat!(
        "1100000000000000010000000000000003000000000000000900000000000000",
        "01dfffffff01000000"
    );
    check_frozen(181, changes.into(), frozen);
    let selectors = vec![
        Selector::DeletedAfter("a".into(), after),
        Selector::PredecessorsAfter(StreamId(17), after),
        Selector::Last,
    ];
    let read = ReadCatalog { request, at_least: Version(2), selectors };
    let frozen = concat!(
        "0861ffffffffffffff0300000000000000",
        "0911000000000000000300000000000000",
        "0a00000000000000000000000000000000",
        "01000000000000000200000000000000bdffffff03000000"
    );
    check_frozen(170, read.into(), frozen);
}

#[test]
fn the_bytes_of_ledger_lookups_are_frozen() {
    use crate::internal::{ConsumerCursors, LedgerScope};
    use crate::message::{LedgerExcerpt, ReadLedger};
    let (request, version) = (RequestId(1), Version(2));
    let scope = LedgerScope::streams([StreamId(17)]).with_consumer("a", ConsumerCursors::All);
    let frozen = concat!(
        "110000000000000001000000000000000200000000000000e8ffffff01000000",
        "0161ffffffffffffff01"
    );
    check_frozen(182, ReadLedger { request, at_least: version, scope }.into(), frozen);
    let excerpt = LedgerExcerpt { request, through: version, cursor_count: 3, records: vec![4] };
    let frozen = "04010000000000000002000000000000000300000000000000e7ffffff01000000";
    check_frozen(183, excerpt.into(), frozen);
}

#[test]
fn the_bytes_of_locating_are_frozen() {
    let (request, stream) = (RequestId(7), StreamId(17));
    let locate = |place| Message::from(Locate { request, stream, place });
    let located = Located { request, through: Version(0x0a), next_offset: Offset(0x0b) };
    let frozen = [
        (
            48,
            locate(Place::Time(WallTime(5))),
            "07000000000000001100000000000000000500000000000000",
        ),
        (
            48,
            locate(Place::Offset(Offset(6))),
            "07000000000000001100000000000000010600000000000000",
        ),
        (48, locate(Place::Bytes(9)), "07000000000000001100000000000000020900000000000000"),
        (49, Message::from(located), "07000000000000000a000000000000000b00000000000000"),
    ];
    for (number, message, expect) in frozen {
        check_frozen(number, message, expect);
    }
}

#[test]
fn the_bytes_of_pulls_are_frozen() {
    let (request, after, version) = (RequestId(7), Version(0x0a), Version(0x0b));
    let pull = |filter| Pull {
        request,
        streams: vec![StreamId(0x11)],
        after,
        bytes_max: 0x0c,
        wait_ms: 0x0d,
        want: version,
        filter,
    };
    let (stream, base_offset, record_count) = (StreamId(0x11), Offset(0x0e), 2);
    let left_out = PulledBlock { stream, base_offset, record_count, bytes: 0, checksum: 0x0f };
    let pulled = Pulled {
        request,
        after,
        through: version,
        versions: vec![PulledVersion { version, commit_time: WallTime(5), block_count: 1 }],
        blocks: vec![left_out],
        payload: Payload::new(),
    };
    let filter = Filter::new().key_prefix("k").header("h", "w").has_header("t");
    let frozen = [
        (
            35,
            Message::from(pull(Filter::new())),
            "11000000000000000700000000000000f0ffffff010000000a000000000000000c0000000d0000000b00\
         000000000000d8ffffff00000000d0ffffff00000000",
        ),
        (
            35,
            pull(filter).into(),
            "11000000000000006bffffffff01000000687774fdffffff0100000001f5ffffff01000000eeffffff01\
         0000000000000000000000000700000000000000c2ffffff010000000a000000000000000c0000000d00\
         00000b00000000000000abffffff01000000aeffffff02000000",
        ),
        (
            41,
            pulled.into(),
            "0b0000000000000005000000000000000100000011000000000000000e00000000000000020000000000\
         00000f00000007000000000000000a000000000000000b00000000000000b8ffffff01000000c4ffffff\
         01000000",
        ),
    ];
    for (number, message, expect) in frozen {
        check_frozen(number, message, expect);
    }
}

#[test]
fn every_flipped_bit_and_every_cut_is_noticed() {
    let bytes = encode(&envelope(commit())).to_bytes();
    for bit in 0..bytes.len() * 8 {
        let mut bad = bytes.to_vec();
        bad[bit / 8] ^= 1 << (bit % 8);
        assert!(matches!(decode(&bad.into(), PEER, NODE), Err(WireError::Malformed(_))));
    }
    for cut in 0..bytes.len() {
        assert!(decode(&bytes.slice(..cut), PEER, NODE).is_err());
    }
}

#[test]
fn a_payload_with_checksums_of_its_own_is_left_to_whoever_reads_it() {
    let payload = Payload::from(Bytes::from_static(b"data"));
    let pulled = Pulled {
        request: RequestId(7),
        after: Version(8),
        through: Version(9),
        versions: Vec::new(),
        blocks: Vec::new(),
        payload,
    };
    let bytes = encode(&envelope(pulled)).to_bytes();
    let payload_at = bytes.len() - 4;
    for bit in 0..bytes.len() * 8 {
        let mut bad = bytes.to_vec();
        bad[bit / 8] ^= 1 << (bit % 8);
        assert_eq!(decode(&bad.into(), PEER, NODE).is_ok(), bit / 8 >= payload_at, "bit {bit}");
    }
}

#[test]
fn an_unknown_type_is_told_from_garbage() {
    let mut bytes = encode(&envelope(Confirm { number: 1 })).to_bytes().to_vec();
    bytes[10..12].copy_from_slice(&999_u16.to_le_bytes());
    let checksum = crc32c::crc32c(&bytes[8..]);
    bytes[4..8].copy_from_slice(&checksum.to_le_bytes());
    let error = decode(&bytes.into(), PEER, NODE).unwrap_err();
    assert_eq!(error, WireError::Unsupported { number: 999, from: Role::Client });
    assert_eq!(error.refusal().code(), Code::Unsupported);
}

proptest! {
    #[test]
    fn hostile_bodies_with_good_checksums_never_panic(
        number in 0_u16..128,
        body in prop::collection::vec(any::<u8>(), 0..200),
        split in any::<prop::sample::Index>(),
    ) {
        let mut bytes = encode(&envelope(Confirm { number: 1 })).to_bytes()[..40].to_vec();
        bytes.extend_from_slice(&body);
        let total = bytes.len() as u32;
        bytes[..4].copy_from_slice(&total.to_le_bytes());
        bytes[10..12].copy_from_slice(&number.to_le_bytes());
        let body_bytes = split.index(body.len() + 1) as u32;
        bytes[20..24].copy_from_slice(&body_bytes.to_le_bytes());
        let checksum = crc32c::crc32c(&bytes[8..]);
        bytes[4..8].copy_from_slice(&checksum.to_le_bytes());
        if let Ok(envelope) = decode(&bytes.into(), PEER, NODE)
            && let Message::CommitRequest(request) = envelope.message {
            let _ = crate::transaction::validate(&request, &crate::Knobs::default());
        }
    }
}
