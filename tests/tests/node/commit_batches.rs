//! Transactions with ranges that share a request have the results that they would have alone (I28).

use client::{Client, Committed, Error, Transaction, conflict_key, conflict_key_end, row};
use common::catalog::Kind;
use common::{Code, StreamId, Version};
use futures_util::future::join_all;
use tests::{Node, Records, SMALL_FILES, run};

#[test]
fn a_burst_is_one_request_unless_it_is_audited() {
    for (options, request_count) in [(&[][..], 1), (&["--audit"], 20)] {
        with_rig(options, async |node, rig| {
            let (version, ids_before) = (rig.version().await, rig.id_count().await);
            let results = rig.commit((0..20).map(|key| rig.update(version, key))).await;
            let ids = rig.id_count().await - ids_before;
            // The node commits too.
            assert!((request_count..request_count + 5).contains(&ids), "{options:?}: {ids}");
            assert!(
                results.iter().map(|of| of.as_ref().unwrap().position).is_sorted_by(|a, b| a < b)
            );
            rig.assert_stored(&results).await;
            if !options.is_empty() {
                node.cli(&["audit", "verify"]);
            }
        });
    }
}

#[test]
fn a_conflict_fails_only_its_own_transaction_and_names_its_range() {
    with_rig(&[], async |_, rig| {
        let version = rig.version().await;
        let mut rival = Transaction::new();
        rival.put(rig.table, vec![2], "rival").put(rig.table, vec![104], "rival");
        rig.client.commit(rival).await.unwrap();
        let results = rig.commit((0..6).map(|key| {
            let mut transaction = rig.update(version, key);
            transaction.read_point(&conflict_key(rig.table, &[100 + key])).report_conflicts();
            transaction
        }));
        let results = results.await;
        let lost = results.iter().enumerate().filter_map(|(key, result)| match result {
            Ok(_) => None,
            Err(Error::Retry { conflicts, .. }) => Some((key, conflicts.clone())),
            Err(other) => panic!("{other}"),
        });
        assert_eq!(Vec::from_iter(lost), [(2, vec![0]), (4, vec![1])]);
        rig.assert_stored(&results).await;
    });
}

#[test]
fn a_transaction_conflicts_with_each_kind_of_write_before_it_in_the_burst() {
    type Step = fn(&mut Transaction, StreamId) -> &mut Transaction;
    let read_row: Step = |of, table| of.read_point(&conflict_key(table, b"k"));
    let cases: [(Step, Step); 7] = [
        (|of, table| of.put(table, "k", "v"), read_row),
        (|of, table| of.delete(table, "k"), read_row),
        (|of, table| of.record(table, &row::truncate()), read_row),
        (|of, table| of.write(&conflict_key(table, b"a"), &conflict_key_end(table)), read_row),
        (|of, _| of.write_point(b"lock"), |of, _| of.read_point(b"lock")),
        (|of, _| of.write_point(b"lock"), |of, _| of.read(b"l", b"m")),
        (|of, _| of, |of, table| of.read_end(table)),
    ];
    with_rig(&[], async |_, rig| {
        for (number, (write, read)) in cases.into_iter().enumerate() {
            let version = rig.version().await;
            let mut both = [0, 1].map(|key| rig.update(version, key));
            write(&mut both[0], rig.table).write_point(b"unread");
            read(&mut both[1], rig.table).write_point(b"unread");
            let codes = rig.commit(both).await.into_iter().map(|of| of.err().map(|of| of.code()));
            assert_eq!(Vec::from_iter(codes), [None, Some(Code::Conflict)], "case {number}");
        }
    });
}

struct Rig {
    client: Client,
    table: StreamId,
    journal: StreamId,
}

fn with_rig(options: &[&str], test: impl AsyncFnOnce(&Node, Rig)) {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start(directory.path(), &[SMALL_FILES, options].concat());
    run(async {
        let client = node.client().await;
        let table = client.handle().create_of_kind("table".into(), Kind::Table).await.unwrap();
        let journal = client.create_stream("journal").await.unwrap();
        test(&node, Rig { client, table, journal }).await;
    });
}

impl Rig {
    /// Reads a row and writes it. An even one also goes to the journal.
    fn update(&self, version: Version, key: u8) -> Transaction {
        let mut transaction = Transaction::new();
        transaction.read_version(version).read_point(&conflict_key(self.table, &[key]));
        transaction.put(self.table, vec![key], key.to_string());
        if key.is_multiple_of(2) {
            transaction.append(self.journal, key.to_string());
        }
        transaction
    }

    /// The client's task runs on this thread, so it sees the calls together.
    async fn commit(
        &self,
        all: impl IntoIterator<Item = Transaction>,
    ) -> Vec<Result<Committed, Error>> {
        join_all(all.into_iter().map(|transaction| self.client.handle().commit(transaction))).await
    }

    async fn version(&self) -> Version {
        self.client.read_version().await.unwrap()
    }

    async fn id_count(&self) -> u64 {
        let states = self.client.handle().describe_at(vec![StreamId::IDS], self.version().await);
        states.await.unwrap()[0].next_offset.0
    }

    /// The results are those of [`Rig::update`], by key.
    async fn assert_stored(&self, results: &[Result<Committed, Error>]) {
        let records = Records::of(&self.client, &[self.table, self.journal]).await;
        let values = Vec::from_iter((0..results.len()).map(|key| key.to_string()));
        let mut stored = records.by_value();
        stored.remove(&(self.table, "rival"));
        for (value, result) in values.iter().zip(results) {
            let Ok(Committed { position, offsets, .. }) = result else { continue };
            for (stream, offset) in offsets {
                let expected = vec![(*position, offset.unwrap())];
                assert_eq!(stored.remove(&(*stream, value.as_str())), Some(expected), "{value}");
            }
        }
        assert!(stored.is_empty(), "{stored:?}");
    }
}
