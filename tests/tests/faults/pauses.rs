//! Killed processes, disks that hang or turn slow, and a saturated cluster: three nodes, replication 3.
//!
//! The ignored tests are benchmarks, which `scripts/faults` runs with a release build. `strace` delays the
//! `fdatasync` calls of a node's log thread.

use std::fs;
use std::process::{Child, Command, Stdio};

use serde_json::json;
use tests::{SMALL_FILES, report_figures, setting};

use super::partitions::{THINK_TIME, in_testbed};
use super::*;

const OPTIONS: &[&str] = &["--barrier", "fdatasync"];
const SLOW: Duration = Duration::from_millis(100);
const HUNG: Duration = Duration::from_secs(600);

#[test]
#[cfg_attr(not(all(feature = "root", feature = "postgres")), ignore = "needs root and PostgreSQL")]
fn a_log_server_with_a_slow_or_hung_disk_is_left_out_and_returns() {
    in_testbed(3, async |testbed| {
        let site = testbed.start(3, &[OPTIONS, SMALL_FILES].concat()).await;
        let load = Load::start(&site, THINK_TIME, &mut Prng::new(1)).await;
        for (node, delay, problem) in [(2, 2 * SLOW, "disk_slow"), (3, HUNG, "disk_hung")] {
            site.whole().await;
            let delayed = site.delay_disk(node, delay).await;
            let is_left_out = move |status: &Value| {
                status["plan"]["absent"] == json!([format!("n{node}")])
                    && status["health"]["problems"].to_string().contains(problem)
            };
            site.aside(move |cluster, _| cluster.wait_for(1, problem, is_left_out)).await;
            load.town.more(ACKNOWLEDGED_MIN).await;
            drop(delayed);
        }
        site.whole().await;
        load.finish().await;
    });
}

#[test]
#[ignore = "a benchmark; run by scripts/faults"]
fn after_kills_and_disk_faults() {
    in_testbed(3, async |testbed| {
        let site = testbed.start(3, OPTIONS).await;
        let mut prng = Prng::new(1);
        let load = Load::start(&site, THINK_TIME, &mut prng).await;
        for role in ROLES {
            let mut pauses = Vec::new();
            for _ in 0..5 {
                let node = victim(&site.settled().await, role, &mut prng);
                let began = Instant::now();
                site.begin(Fault::Kill, node).await;
                load.town.more(ACKNOWLEDGED_MIN).await;
                pauses.push(load.town.longest_wait_since(began).as_millis());
                site.end(Fault::Kill, node).await;
            }
            println!("SIGKILL of a node of {role}: pauses of {pauses:?} ms");
            report_figures(&json!({"fault": "kill", "role": role, "pauses_ms": pauses}));
        }
        for (delay, node) in
            [HUNG, SLOW].into_iter().flat_map(|delay| (1..=3).map(move |node| (delay, node)))
        {
            site.settled().await;
            let delayed = site.delay_disk(node, delay).await;
            let began = Instant::now();
            tokio::time::sleep(Duration::from_secs(5)).await;
            load.town.more(1).await;
            let waits = load.town.waits.borrow().clone();
            let last_slow = waits
                .iter()
                .filter(|(end, wait)| *end > began && *wait >= SLOW)
                .map(|of| of.0)
                .max();
            let pause_ms = load.town.longest_wait_since(began).as_millis();
            let last_slow_ms = last_slow.map_or(0, |end| (end - began).as_millis());
            println!(
                "fdatasync of n{node} takes {delay:?}: longest pause {pause_ms} ms, \
                 the last wait over {SLOW:?} ends after {last_slow_ms} ms"
            );
            let fault = if delay == HUNG { "hung" } else { "slow" };
            report_figures(
                &json!({"fault": fault, "pause_ms": pause_ms, "last_slow_ms": last_slow_ms}),
            );
            drop(delayed);
        }
        println!("{} commits kept", load.finish().await);
    });
}

#[test]
#[ignore = "takes ten minutes; run by scripts/faults"]
fn a_saturated_cluster_keeps_its_epoch() {
    in_testbed(3, async |testbed| {
        let site = testbed.start(3, &[]).await;
        let before = site.settled().await["epoch"].clone();
        let seconds = setting("MILLRACE_SATURATED_SECONDS", 600);
        let end = Instant::now() + Duration::from_secs(seconds);
        let mut writers = Vec::new();
        for number in 0..4 {
            let client = site.client().await;
            let stream = client.create_stream(&format!("load/{number}")).await.unwrap();
            for caller in 0..128 {
                writers.push(spawn_local(append_until(client.clone(), stream, end, caller == 0)));
            }
        }
        let mut count = 0;
        for writer in writers {
            count += writer.await.unwrap();
        }
        let after = site.whole().await["epoch"].clone();
        println!("{count} commits of 512 callers in {seconds} s; epoch {before}, then {after}");
        assert_eq!(after, before);
    });
}

/// Returns the number of commits.
async fn append_until(client: Client, stream: StreamId, end: Instant, trims: bool) -> u64 {
    let mut count = 0;
    while Instant::now() < end {
        let mut transaction = Transaction::new();
        transaction.append(stream, vec![b'x'; 1024]);
        let committed = client.commit(transaction).await.unwrap();
        count += 1;
        if trims && count % 200 == 0 {
            client.trim(stream, committed.position.version).await.unwrap();
        }
    }
    count
}

/// Ends the delay when it is dropped.
struct DelayedDisk(Child);

impl Place {
    /// Whole, and with time for the last node's connections.
    async fn settled(&self) -> Value {
        self.whole().await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        self.whole().await
    }

    async fn delay_disk(&self, node: u64, delay: Duration) -> DelayedDisk {
        let status = self.aside(move |cluster, _| cluster.try_status(node).unwrap()).await;
        let threads = fs::read_dir(format!("/proc/{}/task", status["process"]["pid"])).unwrap();
        let is_log = |thread: &fs::DirEntry| {
            fs::read_to_string(thread.path().join("comm")).unwrap() == "disk-log\n"
        };
        let thread = threads.map(Result::unwrap).find(is_log).unwrap().file_name();
        let inject = format!("inject=fdatasync:delay_enter={}", delay.as_micros());
        let mut strace = Command::new("strace");
        strace
            .args(["-e", "trace=fdatasync", "-e", &inject, "-p"])
            .arg(thread)
            .stderr(Stdio::null());
        DelayedDisk(strace.spawn().expect("scripts/setup --install adds strace"))
    }
}

impl Drop for DelayedDisk {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}
