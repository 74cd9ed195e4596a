//! Large requests: their repetition without records, and their checks on another thread.

use bytes::Bytes;
use common::Code;
use common::catalog::{Catalog, Kind};
use common::message::{CommitBatch, RepeatCommit};
use common::packed::Compression;
use common::record::{Section, records, sections};
use common::table::conflict_key;

use super::cases::{code, is_committed};
use super::schemas::{TYPED, with_typed_stream};
use super::*;
use crate::internal::prepare;

#[test]
fn a_large_commit_that_has_failed_is_repeated_once_without_its_records() {
    let mut world = World::serving(one(), Knobs::small(), CALM, 1);
    let large = CommitRequest { reads: points(&["k"]), ..append(1, &"x".repeat(5000)) };
    let rival = CommitRequest { writes: points(&["k"]), ..request(1) };
    assert!(is_committed(&world.settle(client(2), 0, &rival)));
    assert!(matches!(world.settle(client(1), 0, &large), CommitOutcome::Conflict { .. }));

    let mut repeat = |from, number| {
        let read_version = world.read_version(from, 0, 100 + number);
        let (request, payload) = (RequestId(number), common::Payload::new());
        let again = CommitRequest { request, read_version, payload, ..large.clone() };
        world.send(from, 0, RepeatCommit { request: again, earlier: RequestId(1) });
        world.run_for(50);
        world.outcome(from, request).unwrap()
    };
    assert_eq!(code(&repeat(client(2), 2)), Some(Code::Overloaded), "another client");
    assert!(is_committed(&repeat(client(1), 2)));
    assert_eq!(code(&repeat(client(1), 3)), Some(Code::Overloaded));
}

#[test]
fn rows_that_were_prepared_without_their_table_still_conflict() {
    let mut world = World::serving(one(), Knobs::small(), CALM, 1);
    let table = STREAM.plus(1);
    let creation = Catalog::default().creation_of_kind("rows", table, Kind::Table);
    let creation = with_records(request(1), &[(StreamId::CATALOG, vec![creation])]);
    assert!(is_committed(&world.settle(client(1), 0, &creation)));

    let row = with_records(request(2), &[(table, vec![Record::put("k", "v")])]);
    send_prepared(&mut world, &Catalog::default(), row.into());
    assert!(is_committed(&world.outcome(client(1), RequestId(2)).unwrap()));

    let reads = Ranges::from_ranges([KeyRange::point(&conflict_key(table, b"k"))]);
    let reader = CommitRequest { reads, ..append(1, "x") };
    assert!(matches!(world.settle(client(2), 0, &reader), CommitOutcome::Conflict { .. }));
}

#[test]
fn each_member_of_a_prepared_batch_is_checked_against_the_schema() {
    let (mut world, catalog) = with_typed_stream(None);
    let members = [r#"{"a":1}"#, r#"{"a":"x"}"#].map(|row| (TYPED, vec![Record::append(row)]));
    let read_version = world.read_version(client(1), 0, 100);
    let request = with_records(CommitRequest { read_version, ..request(2) }, &members);
    send_prepared(&mut world, &catalog, CommitBatch { request, indexes: vec![0, 1] }.into());
    assert_eq!(world.refusals(client(1)), [(2, Code::SchemaMismatch)]);
}

#[test]
fn a_large_request_has_its_own_batch_with_the_block_that_was_prepared() {
    let blocks = blocks_of_burst(&[Sent::Small, Sent::Prepared { with_zstd: false }, Sent::Small]);
    assert_eq!(blocks, [b"s", b"p", b"s"]);
}

#[test]
fn a_block_that_was_prepared_with_another_codec_is_not_used() {
    assert_eq!(blocks_of_burst(&[Sent::Prepared { with_zstd: true }]), [b"r"]);
}

enum Sent {
    /// Of `s`.
    Small,
    /// Of `r`, with the result for a request of `p`, which shows who has compressed the block.
    Prepared { with_zstd: bool },
}

/// The first byte of each section, by block. The proxy compresses with LZ4.
fn blocks_of_burst(requests: &[Sent]) -> Vec<Vec<u8>> {
    let knobs = Knobs { packed_block_bytes_min: 100, ..Knobs::small() };
    let mut world = World::serving(one(), knobs, CALM, 1);
    for (sent, number) in requests.iter().zip(1..) {
        let of = |letter: &str, count| Message::from(append(number, &letter.repeat(count)));
        let message = match sent {
            Sent::Small => of("s", 1),
            Sent::Prepared { with_zstd } => {
                let mut catalog = world.proxies[0].catalog.get().clone();
                if *with_zstd {
                    let change = catalog.compression_change(STREAM, Compression::Zstd).unwrap();
                    catalog.apply(&change.to_record()).unwrap();
                }
                let prepared = prepare(&world.knobs, &catalog, &of("p", 5000));
                world.proxies[0].set_prepared(prepared.map(Box::new));
                of("r", 5000)
            }
        };
        world.step_machine(
            proxy(0),
            Event::Message { from: client(1), epoch: Epoch::ZERO, message },
        );
    }
    world.run_for(50);
    let blocks = world.logs[0].versions.values().flat_map(|(_, blocks)| blocks);
    let letters = |body: &Bytes| {
        let first = |of: &Section| records(&of.records).next().unwrap().unwrap().value[0];
        Vec::from_iter(sections(body).unwrap().iter().map(first))
    };
    blocks.filter(|of| of.stream == STREAM).map(|of| letters(&of.body)).collect()
}

fn send_prepared(world: &mut World, catalog: &Catalog, message: Message) {
    world.proxies[0].set_prepared(prepare(&world.knobs, catalog, &message).map(Box::new));
    world.step_machine(proxy(0), Event::Message { from: client(1), epoch: Epoch::ZERO, message });
    world.run_for(50);
}
