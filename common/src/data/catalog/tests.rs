//! Deletion and name reuse, and their stored bytes.

use bytes::BytesMut;

use super::*;
use crate::record::decode_records;

const OLD: StreamId = StreamId(16);
const NEW: StreamId = StreamId(17);
/// The creation of "a", its deletion and its second creation. Logs hold these bytes: never change them.
const STORED: [&[u8]; 3] = [
    b"\x1d\0\0\0\x01\x01\0\0\0\0\0\0\0\x80\x01\0\0\0\x08\0\0\0\0\0a\0\0\0\0\0\0\0\x10",
    b"\x33\0\0\0\x01\x01\0\0\0\0\0\0\0\x80\x01\0\0\0\x08\0\0\0\x01\0a\0\0\0\0\0\0\0\x10\
      \x10\0\0\0\0\0millrace.deleted",
    b"\x3d\0\0\0\x01\x01\0\0\0\0\0\0\0\x80\x0d\0\0\0\x08\0\0\0\x01\0__reused/17.0\0\0\0\0\0\0\0\x11\
      \x0d\0\x01\0\0\0millrace.namea",
];

fn stored(index: usize) -> Record {
    decode_records(&Bytes::from_static(STORED[index])).unwrap().remove(0)
}

fn replay(indexes: &[usize]) -> Catalog {
    let mut catalog = Catalog::default();
    indexes.iter().for_each(|index| catalog.apply(&stored(*index)).unwrap());
    catalog
}

#[test]
fn records_have_the_stored_bytes() {
    let mut bytes = BytesMut::new();
    replay(&[]).creation("a", OLD).encode(&mut bytes);
    replay(&[0]).deletion(OLD).unwrap().to_record().encode(&mut bytes);
    replay(&[0, 1]).creation("a", NEW).encode(&mut bytes);
    assert_eq!(bytes, STORED.concat());
}

#[test]
fn a_deleted_stream_is_hidden_and_its_id_stays_taken() {
    let catalog = replay(&[0, 1]);
    assert_eq!((catalog.find("a"), catalog.name(OLD), catalog.contains(OLD)), (None, None, false));
    assert_eq!((catalog.iter().count(), catalog.next_id()), (0, NEW));
}

#[test]
fn a_name_is_reused_even_if_records_are_lost_or_repeated() {
    for indexes in [&[0, 1, 2][..], &[1, 2], &[0, 2], &[0, 1, 2, 0, 1, 2]] {
        let catalog = replay(indexes);
        assert_eq!(catalog.iter().collect::<Vec<_>>(), [("a", NEW)], "{indexes:?}");
        assert_eq!(catalog.deleted().collect::<Vec<_>>(), [("a", OLD)], "{indexes:?}");
    }
}

#[test]
fn an_alias_avoids_names_in_use() {
    let mut catalog = replay(&[0, 1]);
    catalog.apply(&catalog.creation("__reused/17.0", StreamId(30))).unwrap();
    assert_eq!(catalog.creation("a", NEW).key, "__reused/17.1");
}

#[test]
fn contradictions_are_refused() {
    for (applied, record, code) in [
        (&[][..], stored(1), Code::UnknownStream),
        (&[0, 1], stored(1), Code::UnknownStream),
        (&[], stored(2), Code::Malformed),
        (&[0], stored(2), Code::StreamExists),
        (&[0, 1], replay(&[]).creation("a", NEW), Code::StreamExists),
        (&[0, 1], replay(&[]).creation("b", OLD), Code::StreamExists),
    ] {
        let checked = replay(applied).check(&Entry::from_record(&record).unwrap());
        assert_eq!(checked.unwrap_err().code(), code, "{record:?} after {applied:?}");
    }
}

#[test]
fn the_kind_header_is_frozen() {
    let stream = StreamId(16);
    for (value, kind) in [("table", Kind::Table), ("internal", Kind::Internal)] {
        let headers = vec![("millrace.kind".into(), value.into())];
        let stored = Record { headers, ..Record::put("t", &b"\0\0\0\0\0\0\0\x10"[..]) };
        let mut catalog = Catalog::default();
        assert_eq!(catalog.creation_of_kind("t", stream, kind), stored);
        catalog.apply(&stored).unwrap();
        assert_eq!(catalog.kind(stream), Some(kind));
        assert_eq!(catalog.check(&catalog.deletion(stream).unwrap()), Ok(()));
    }
}

#[test]
fn internal_streams_from_before_the_kind_header_are_recognised() {
    let kind =
        |name| Entry::from_record(&Record::put(name, &b"\0\0\0\0\0\0\0\x11"[..])).unwrap().kind;
    assert_eq!(
        ["__snapshot/16", "__kafka/state", "__kafka/staged/3"].map(kind),
        [Kind::Internal; 3]
    );
    assert_eq!(["__snapshot/daily", "__kafka/3", "state"].map(kind), [Kind::Plain; 3]);
}

#[test]
fn ids_are_found_after_the_highest_is_taken() {
    let mut catalog = Catalog::default();
    for (name, id) in [("first", 16), ("last", u64::MAX)] {
        catalog.apply(&catalog.creation(name, StreamId(id))).unwrap();
    }
    assert_eq!(catalog.next_id(), StreamId(17));
}

#[test]
fn a_users_stream_is_no_snapshot_stream_whatever_its_name() {
    let (mut catalog, stream) = (Catalog::default(), StreamId(16));
    catalog.apply(&catalog.creation(&snapshot_name(stream), StreamId(17))).unwrap();
    assert_eq!(catalog.snapshot_stream(stream), None);
}

#[test]
fn compression_is_a_repeated_creation_that_snapshots_follow() {
    let (mut catalog, stream, store) = (Catalog::default(), StreamId(16), StreamId(17));
    let creation = catalog.creation("a", stream);
    catalog.apply(&creation).unwrap();
    catalog
        .apply(&catalog.creation_of_kind(&snapshot_name(stream), store, Kind::Internal))
        .unwrap();
    let change = catalog.compression_change(stream, Compression::Zstd).unwrap();
    let headers = vec![("millrace.compression".into(), "zstd".into())];
    assert_eq!(change.to_record(), Record { headers, ..creation });
    assert_eq!(catalog.check(&change), Ok(()));
    assert!(catalog.check(&Entry { name: Some("b".into()), ..change.clone() }).is_err());
    catalog.apply(&change.to_record()).unwrap();
    assert_eq!([stream, store].map(|id| catalog.compression(id)), [Compression::Zstd; 2]);
    catalog.apply(&catalog.deletion(stream).unwrap().to_record()).unwrap();
    assert_eq!(catalog.check(&change).unwrap_err().code(), Code::UnknownStream);
}
