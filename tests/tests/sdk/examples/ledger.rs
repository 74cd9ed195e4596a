//! The ledger under kills. Entries hold the payer's new balance, so a missed conflict changes the sum.

use std::collections::BTreeSet;
use std::time::Duration;

use common::Prng;
use serde::Deserialize;
use tests::{Cluster, Records, run, setting};

use super::kills::{PROCESSES, Rig, Workload};
use super::processes::Call;

const DEPOSIT: u64 = 1000;
/// Large enough that some transfers are refused.
const AMOUNT_MAX: u64 = 300;

#[derive(Default)]
struct Transfers {
    accounts: u64,
    next_id: u64,
    to_repeat: Vec<String>,
    acknowledged: BTreeSet<u64>,
    refused_count: u64,
    repeated_count: u64,
    already_done_count: u64,
    slowest: Duration,
}

#[test]
fn replicas_agree_after_random_kills() {
    let (transfers, rounds) = (setting("MILLRACE_TRANSFERS", 1000), setting("MILLRACE_ROUNDS", 3));
    let accounts = setting("MILLRACE_ACCOUNTS", 100);
    let mut rig = Rig::start(
        Transfers { accounts, ..Transfers::default() },
        ["ledger a", "ledger b", "ledger c", "ledger d"],
        setting("MILLRACE_CONCURRENCY", 8) as usize,
    );
    while (rig.workload.acknowledged.len() as u64) < accounts + transfers {
        rig.round((transfers / rounds).max(100));
    }
    rig.drain();
    rig.finish();
    while let Some(request) = rig.workload.to_repeat.pop() {
        rig.processes.send(0, request);
        rig.drain();
    }

    let Transfers {
        acknowledged, refused_count, repeated_count, already_done_count, slowest, ..
    } = &rig.workload;
    let audits = Vec::from_iter((0..PROCESSES).map(|index| rig.processes.call(index, "audit")));
    println!("{}", audits.join("\n"));
    let expected = format!("{} entries, sum {},", acknowledged.len(), accounts * DEPOSIT);
    assert!(audits[0].starts_with(&expected), "expected {expected}");
    assert!(audits.iter().all(|audit| *audit == audits[0]));
    assert!(sorted_ids(&rig.cluster).iter().eq(acknowledged), "the log differs from the responses");
    println!(
        "{} transfers acknowledged, each in the log once; {refused_count} refused; {repeated_count} \
         repeated, of which {already_done_count} had committed; slowest {slowest:.1?}",
        acknowledged.len() as u64 - accounts
    );
}

impl Workload for Transfers {
    fn next_request(&mut self, prng: &mut Prng) -> String {
        if let Some(request) = self.to_repeat.pop() {
            return request;
        }
        let id = self.next_id;
        self.next_id += 1;
        if id < self.accounts {
            return format!("deposit {id} {id} {DEPOSIT}");
        }
        let (from, to) = (prng.below(self.accounts), prng.below(self.accounts));
        format!("transfer {id} {from} {to} {}", prng.between(1, AMOUNT_MAX))
    }

    fn record(&mut self, call: Call) {
        self.slowest = self.slowest.max(call.sent.elapsed());
        match call.response.as_str() {
            "ok" | "already done" => {
                self.already_done_count += u64::from(call.response != "ok");
                self.acknowledged.insert(call.request.split(' ').nth(1).unwrap().parse().unwrap());
            }
            "insufficient funds" => self.refused_count += 1,
            _ => {
                assert!(call.needs_retry(), "{call:?}");
                self.repeated_count += 1;
                self.to_repeat.push(call.request);
            }
        }
    }
}

/// Reads the log without the SDK.
fn sorted_ids(cluster: &Cluster) -> Vec<u64> {
    #[derive(Deserialize)]
    struct Entry {
        id: u64,
    }
    run(async {
        let client = cluster.client(&[1, 2, 3]).await;
        let stream = client.find_stream("ledger").await.unwrap().unwrap();
        let records = Records::of(&client, &[stream]).await;
        let id = |value| serde_json::from_str::<Entry>(value).unwrap().id;
        let mut ids = Vec::from_iter(records.values(stream).into_iter().map(id));
        ids.sort_unstable();
        ids
    })
}
