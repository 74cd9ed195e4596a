//! Tables and internal streams, written by clients that know nothing of them.

use common::catalog::{Catalog, Kind};
use common::message::LogState;
use common::retention::{Change, Policy};
use common::table::conflict_key;
use common::{Code, KeyRange, Ranges};

use super::cases::{code, is_committed};
use super::*;
use crate::internal::SpaceReport;

const SUBJECT: StreamId = StreamId(40);
const RANGES_MAX: u64 = 64;

struct Cluster {
    world: World,
    number: u64,
}

impl Cluster {
    fn with(kind: Kind) -> Self {
        let knobs = Knobs { transaction_ranges_max: RANGES_MAX, ..Knobs::small() };
        let world = World::serving(plan(2, &["", "m"], 1, 1), knobs, CALM, 1);
        let mut cluster = Self { world, number: 0 };
        let creation = Catalog::default().creation_of_kind("subject", SUBJECT, kind);
        assert!(is_committed(&cluster.write(StreamId::CATALOG, vec![creation])));
        cluster
    }

    fn begin(&mut self) -> CommitRequest {
        self.number += 1;
        let read_version = self.world.read_version(client(0), 0, 100 + self.number);
        CommitRequest { read_version, ..request(self.number) }
    }

    fn write(&mut self, stream: StreamId, records: Vec<Record>) -> CommitOutcome {
        let request = with_records(self.begin(), &[(stream, records)]);
        self.world.settle(client(0), 0, &request)
    }

    /// Whether a reader of the key `k` still commits after `records`.
    fn reader_survives(&mut self, records: Vec<Record>) -> bool {
        let reads = Ranges::from_ranges([KeyRange::point(&conflict_key(SUBJECT, b"k"))]);
        let reader = CommitRequest { reads, ..self.begin() };
        assert!(is_committed(&self.write(SUBJECT, records)));
        is_committed(&self.world.settle(client(1), 1, &reader))
    }
}

#[test]
fn undeclared_writes_conflict_in_tables_only() {
    let truncate = Record { headers: vec![("action".into(), "T".into())], ..Record::append("{}") };
    let keys = (0..RANGES_MAX).map(|key| key.to_string());
    let bulk = keys.chain(["k".to_owned()]).map(Record::delete).collect();
    for records in [vec![Record::put("k", "v")], vec![Record::delete("k")], vec![truncate], bulk] {
        assert!(Cluster::with(Kind::Plain).reader_survives(records.clone()));
        assert!(!Cluster::with(Kind::Table).reader_survives(records));
    }
    assert!(Cluster::with(Kind::Table).reader_survives(vec![Record::put("other", "v")]));
}

#[test]
fn a_table_refuses_records_that_no_reader_could_conflict_with() {
    let mut cluster = Cluster::with(Kind::Table);
    let long = Record::delete(vec![0; Knobs::small().key_bytes_max as usize - 8]);
    assert_eq!(code(&cluster.write(SUBJECT, vec![long])), Some(Code::KeyTooLong));
    assert_eq!(code(&cluster.write(SUBJECT, vec![Record::append("v")])), Some(Code::Malformed));
}

#[test]
fn an_internal_stream_refuses_plain_appends() {
    let outcome = Cluster::with(Kind::Internal).write(SUBJECT, vec![Record::append("v")]);
    assert_eq!(code(&outcome), Some(Code::SystemStream));
}

#[test]
fn only_managed_changes_remove_records() {
    let floor = Change::floor(SUBJECT, Version(1));
    let policy = |policy| Change::policy(SUBJECT, policy);
    let by_age = policy(Policy { age_ms: 1, bytes: 0 });
    for (record, allowed) in [
        (floor.to_record(), [true, false, false]),
        (by_age.to_record(), [true, false, false]),
        (policy(Policy::default()).to_record(), [true, false, false]),
        (by_age.to_managed_record(), [true, true, false]),
        (floor.to_managed_record(), [true; 3]),
        (policy(Policy::UNLIMITED).to_record(), [true; 3]),
    ] {
        let codes = [Kind::Plain, Kind::Internal, Kind::Table].map(|kind| {
            code(&Cluster::with(kind).write(StreamId::RETENTION, vec![record.clone()]))
        });
        assert_eq!(codes, allowed.map(|is| (!is).then_some(Code::SystemStream)), "{record:?}");
    }
}

#[test]
fn a_full_log_admits_deletes_within_its_reported_space() {
    for (kind, admitted_count) in [(Kind::Table, 2), (Kind::Plain, 0)] {
        let mut cluster = Cluster::with(kind);
        cluster.world.logs[0].state = LogState::Full;
        cluster.world.run_for(300);
        let node = cluster.world.proxies[0].log_servers[0].endpoint.node;
        let report = SpaceReport { full_logs: [(node, 14_000)].into(), ..<_>::default() };
        let delete =
            |cluster: &mut Cluster| code(&cluster.write(SUBJECT, vec![Record::delete("k")]));
        assert_eq!(delete(&mut cluster), Some(Code::DiskFull));
        for _report in 0..2 {
            cluster.world.proxies[0].report_space(cluster.world.now, report.clone());
            let mixed = vec![Record::delete("k"), Record::put("k", "v")];
            assert_eq!(code(&cluster.write(SUBJECT, mixed)), Some(Code::DiskFull));
            assert_eq!((0..5).filter(|_| delete(&mut cluster).is_none()).count(), admitted_count);
            cluster.world.run_for(4000);
        }
    }
}

#[test]
fn a_full_table_takes_only_deletes() {
    let mut cluster = Cluster::with(Kind::Table);
    for (table, of_put) in [(SUBJECT, Some(Code::DiskFull)), (StreamId(41), None)] {
        let report = SpaceReport { full_tables: [table].into(), ..<_>::default() };
        cluster.world.proxies[0].report_space(cluster.world.now, report);
        assert_eq!(code(&cluster.write(SUBJECT, vec![Record::put("k", "v")])), of_put);
        let truncate =
            Record { headers: vec![("action".into(), "T".into())], ..Record::append("{}") };
        assert!(is_committed(&cluster.write(SUBJECT, vec![truncate])));
        assert!(is_committed(&cluster.write(SUBJECT, vec![Record::delete("k")])));
    }
}
