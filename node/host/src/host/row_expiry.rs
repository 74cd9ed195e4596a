//! Expires rows on the node of the first proxy. Every node measures ages for that, since any may be next.

use std::cell::{Cell, RefCell};
use std::time::{Duration, Instant};

use client::Client;
use common::NodeId;
use common::ages::VersionAges;
use millrace_client::{Database, Limits};
use tables::{Expirer, TtlExpirer};
use tokio::sync::watch;
use tokio::time::sleep;

use super::ages::AgesFile;

const INTERVAL: Duration = Duration::from_secs(1);
/// Ages are measured and saved often after a start, so that a crash loses only about this part of the uptime.
/// Otherwise nothing would ever age on a node that restarts between two retention passes.
const UPTIME_DIVISOR: u32 = 8;
const INTERVAL_MIN: Duration = Duration::from_millis(100);
/// Memory for the table that is being scanned, and for the deadlines of rows with a TTL.
const TABLE_BYTES_MAX: usize = 64 << 20;
const DEADLINE_BYTES_MAX: usize = 64 << 20;

pub(super) async fn run(node: NodeId, client: Client, file: AgesFile) {
    let mut limits = Limits::default();
    limits.table_bytes_max = TABLE_BYTES_MAX;
    let Ok(db) = Database::on_client(client.clone(), limits).await else { return };
    let ages = RefCell::new(VersionAges::default());
    let (sender, mut has_duty) = watch::channel(false);
    let used_bytes = &Cell::new(0);
    let measure = async {
        let mut file = file.clone();
        let started = Instant::now();
        let mut save_at = started;
        loop {
            let unsaved_max = started.elapsed() / UPTIME_DIVISOR;
            if let (Ok(view), Ok(version)) = (client.cluster().await, client.read_version().await) {
                file.observe(version);
                // A TTL can be much shorter than a retention pass.
                if used_bytes.get() > 0 || Instant::now() >= save_at {
                    file.save();
                    save_at = Instant::now() + unsaved_max;
                }
                ages.replace(VersionAges::clone(&file.ages()));
                sender.send_replace(view.proxies.first().is_some_and(|proxy| proxy.node == node));
            }
            sleep(unsaved_max.clamp(INTERVAL_MIN, INTERVAL)).await;
        }
    };
    let expire = async {
        let report = &|table: &str, error: client::Error| report(table, &error.into());
        let by_ttl = TtlExpirer {
            db: &db,
            ages: &ages,
            interval: INTERVAL,
            bytes_max: db.knobs().memory.share(DEADLINE_BYTES_MAX),
            used_bytes,
            report,
        };
        while has_duty.wait_for(|has| *has).await.is_ok() {
            tokio::select! {
                () = by_ttl.run() => {}
                () = expire_by_age(&db, &file, sender.subscribe()) => {}
                _ = has_duty.wait_for(|has| !has) => {}
            }
        }
    };
    tokio::join!(measure, expire);
}

async fn expire_by_age(db: &Database, file: &AgesFile, mut measured: watch::Receiver<bool>) {
    let mut expirer = Expirer::default();
    while expirer.take_has_more() || measured.changed().await.is_ok() {
        match expirer.pass(db, &file.ages()).await {
            Ok(failed) => failed.iter().for_each(|(table, error)| report(table, error)),
            // The retention pass reports an unavailable cluster.
            Err(error) if error.is_retryable() => {}
            Err(error) => report("*", &error),
        }
    }
}

fn report(table: &str, error: &millrace_client::Error) {
    tracing::warn!(target: "millrace_host::host::tables", code = "expiry_failed", table, "{error}");
}
