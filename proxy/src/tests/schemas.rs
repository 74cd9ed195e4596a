//! Typed streams (I34).

use common::Code;
use common::catalog::{Catalog, Kind};
use common::internal::{NewStream, PropertyChange};
use common::schema::{Schema, source_key};
use common::table::conflict_key;

use super::cases::{code, is_committed};
use super::deletion::{after_catching_up, fresh};
use super::*;

pub(super) const TYPED: StreamId = StreamId(40);

#[test]
fn a_lagging_proxy_takes_a_new_column_and_no_wrong_row() {
    let (mut world, catalog) = with_typed_stream(None);
    assert!(is_committed(&world.settle(client(1), 1, &row(1, r#"{"a":1}"#))));
    world.cut.push((None, Some(proxy(1)), "Pulled"));
    let wider = catalog.property_change(TYPED, Some(&"a int, b text".parse().unwrap()), None);
    let wider = fresh(&mut world, 2, StreamId::CATALOG, wider.unwrap());
    assert!(is_committed(&world.settle(client(0), 0, &wider)));
    assert!(is_committed(&after_catching_up(&mut world, &row(2, r#"{"b":""}"#))));
    assert_eq!(
        code(&world.settle(client(1), 1, &row(3, r#"{"b":1}"#))),
        Some(Code::SchemaMismatch)
    );
}

#[test]
fn only_the_exact_key_of_its_source_writes_a_captured_stream() {
    let (mut world, _) = with_typed_stream(Some("shop"));
    let key = source_key("shop");
    for (number, range, expected) in [
        (1, KeyRange::point(b"ingest/shop/position"), Some(Code::SchemaMismatch)),
        (2, KeyRange::new(&key, &key).unwrap(), Some(Code::SchemaMismatch)),
        (3, KeyRange::point(&key), None),
    ] {
        let request = CommitRequest { writes: Ranges::from_ranges([range]), ..row(number, "{}") };
        assert_eq!(code(&world.settle(client(1), 1, &request)), expected);
    }
}

#[test]
fn a_json_key_of_an_unknown_table_waits_for_the_catalog() {
    let (mut world, catalog) = with_typed_stream(None);
    assert!(is_committed(&world.settle(client(1), 1, &row(1, "{}"))));
    world.cut.push((None, Some(proxy(1)), "Pulled"));
    let table = TYPED.plus(1);
    let creation = catalog.creation_of_kind("new", table, Kind::Table);
    let creation = fresh(&mut world, 2, StreamId::CATALOG, creation);
    assert!(is_committed(&world.settle(client(0), 0, &creation)));
    let writes = Ranges::from_ranges([KeyRange::point(&conflict_key(table, b"[1]"))]);
    let request = CommitRequest { writes, ..row(2, "{}") };
    assert!(is_committed(&after_catching_up(&mut world, &request)));
}

pub(super) fn with_typed_stream(source: Option<&str>) -> (World, Catalog) {
    let mut world = World::serving(plan(2, &[""], 1, 1), Knobs::small(), CALM, 1);
    let mut schema: Schema = "a int".parse().unwrap();
    schema.is_typed = true;
    schema.source = source.map(str::to_owned);
    let properties = Some(PropertyChange::first(schema, None));
    let mut catalog = Catalog::default();
    let (_, creation) = NewStream { name: "typed".into(), kind: Kind::Plain, properties }
        .records(&catalog, TYPED)
        .remove(0);
    catalog.apply(&creation).unwrap();
    let request = fresh(&mut world, 1, StreamId::CATALOG, creation);
    assert!(is_committed(&world.settle(client(0), 0, &request)));
    (world, catalog)
}

fn row(number: u64, json: &'static str) -> CommitRequest {
    with_records(request(number), &[(TYPED, vec![Record::append(json)])])
}
