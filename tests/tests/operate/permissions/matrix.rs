//! Principal x operation x protocol. Every cell is either allowed, or refused with the protocol's
//! authorization error.

use std::collections::BTreeMap;

use client::Transaction;
use common::Version;
use tests::run;

use super::rig::{Login, Rig};
use super::{api_cells, http_cells, kafka_cells, native_cells};

/// Each principal's letter in the tables, its name, and its grants. The policy does not list `stranger`.
const PRINCIPALS: [(char, &str, &str); 8] = [
    ('C', "chief", "cluster_admin = true"),
    ('M', "monitor", "monitor = true"),
    ('A', "owner", "admin = ['a.*']"),
    (
        'W',
        "writer",
        "write = ['a.*']\ntransactional_ids = ['a-*']\nlocks = ['a/*']\nkeys = ['a/*']",
    ),
    ('R', "reader", READER),
    (
        'O',
        "other",
        "admin = ['b.*']\ngroups = ['b-*']\ncursors = ['*']\ntransactional_ids = ['b-*']\nkeys = ['b/*']",
    ),
    ('I', "idle", ""),
    ('S', "stranger", ""),
];
const READER: &str = "read = ['a.*']\ngroups = ['a-*']\ncursors = ['a-*']";

/// The cells of one principal and protocol.
pub(super) struct Row<'a> {
    pub(super) name: &'a str,
    letter: char,
    protocol: &'static str,
    counts: &'a mut BTreeMap<&'static str, [usize; 2]>,
}

impl Row<'_> {
    /// `allowed` has the letters of the principals that may do it.
    #[track_caller]
    pub(super) fn cell(&mut self, operation: &str, allowed: &str, is_allowed: bool) {
        let (name, protocol) = (self.name, self.protocol);
        assert_eq!(is_allowed, self.is_in(allowed), "{name} x {operation} x {protocol}");
        self.counts.entry(protocol).or_default()[usize::from(is_allowed)] += 1;
    }

    pub(super) fn is_in(&self, letters: &str) -> bool {
        letters.contains(self.letter)
    }
}

#[test]
fn by_certificate() {
    check(Login::Certificate, &PRINCIPALS);
}

#[test]
fn by_sasl_user() {
    check(Login::Password, &PRINCIPALS);
}

#[test]
fn without_credentials() {
    check(Login::Anonymous, &[('R', "anonymous", READER)]);
}

fn check(login: Login, principals: &[(char, &str, &str)]) {
    let listed = principals.iter().filter(|(_, name, _)| *name != "stranger");
    let policy = listed.map(|(_, name, grants)| format!("[principals.{name}]\n{grants}\n"));
    let names = Vec::from_iter(principals.iter().map(|(_, name, _)| *name));
    let (rig, mut counts) =
        (Rig::start(login, &String::from_iter(policy), &names), BTreeMap::new());
    let commit = run(async {
        let node = rig.client("node").await;
        let streams = native_cells::Streams::create(&node).await;
        let table = node
            .handle()
            .create_of_kind("a.rows".to_owned(), common::catalog::Kind::Table)
            .await
            .unwrap();
        for &(letter, name, _) in principals {
            for protocol in ["native", "kafka"] {
                let mut row = Row { name, letter, protocol, counts: &mut counts };
                let doomed = node.create_stream(&format!("a.{protocol}-{name}")).await.unwrap();
                let mut first = Transaction::new();
                first.append(doomed, "first");
                node.commit(first).await.unwrap();
                match protocol {
                    "kafka" => kafka_cells::check(&mut row, &mut rig.kafka(name)),
                    // Native clients have no passwords, and this policy has no anonymous principal.
                    _ if login == Login::Password => {
                        row.letter = 'S';
                        native_cells::check(&mut row, &rig.client(name).await, &streams, doomed)
                            .await;
                    }
                    _ => {
                        native_cells::check(&mut row, &rig.client(name).await, &streams, doomed)
                            .await
                    }
                }
                let is_deleted =
                    node.find_stream(&format!("a.{protocol}-{name}")).await.unwrap().is_none();
                assert_eq!(is_deleted, row.is_in("CA"), "{name} x {protocol}");
            }
        }
        // Refused writes left nothing.
        let mut pull = node.pull([streams.log], Version::ZERO).await.unwrap();
        let (end, mut written) = (node.read_version().await.unwrap(), Vec::new());
        loop {
            let pulled = pull.next_until(end).await.unwrap();
            let records = pulled.batches.iter().flat_map(|batch| batch.records().unwrap());
            written.extend(records.map(|of| String::from_utf8(of.record.value.to_vec()).unwrap()));
            if pulled.through >= end {
                break;
            }
        }
        let expected = match login {
            Login::Certificate => "first chief chief owner owner writer writer",
            Login::Password => "first chief owner writer",
            Login::Anonymous => "first",
        };
        assert_eq!(written.join(" "), expected);
        let mut row = Transaction::new();
        row.put(table, "k", "v");
        node.commit(row).await.unwrap().position.version
    });
    for &(letter, name, _) in principals {
        http_cells::check(
            &mut Row { name, letter, protocol: "http", counts: &mut counts },
            &rig,
            commit,
        );
        api_cells::check(&mut Row { name, letter, protocol: "api", counts: &mut counts }, &rig);
    }
    for (protocol, [refused, allowed]) in counts {
        #[expect(clippy::print_stdout, reason = "the size of the matrix, with --nocapture")]
        {
            println!("{login:?} x {protocol}: {allowed} cells allowed, {refused} refused");
        }
    }
}
