//! The register on a PostgreSQL primary with a synchronous standby.

use std::path::Path;
use std::time::Duration;

use common::register::RegisterOutcome;
use millrace::register::{Register, RegisterOptions};
use tests::{RegisterServer, run};
use tokio_postgres::Client;

use super::postgres::connect;
use super::servers::{HASTY_MS, PATIENT_MS, open, options};
use super::{cas, read, read_patiently, written};

const WAITING: &str = "FROM pg_stat_activity WHERE wait_event = 'SyncRep'";

/// A primary at revision 1 whose default is `synchronous_commit = local`, its stopped standby, and a session
/// on the primary.
async fn with_standby_down() -> (RegisterServer, RegisterServer, Client) {
    let mut primary = RegisterServer::postgres();
    let mut register = open(&primary, "sync", PATIENT_MS);
    read_patiently(&mut register).await;
    assert_eq!(cas(&mut register, 0, b"one").await, written(1));
    let admin = connect(&primary).await;
    admin.batch_execute("ALTER SYSTEM SET synchronous_commit = local").await.unwrap();
    let mut standby = primary.postgres_standby();
    admin.batch_execute("ALTER SYSTEM SET synchronous_standby_names = '*'").await.unwrap();
    standby.stop();
    primary.stop();
    primary.start_again();
    read_patiently(&mut register).await;
    let admin = connect(&primary).await;
    (primary, standby, admin)
}

async fn wait_for_rows(client: &Client, from: &str, count: usize) {
    while client.query(&format!("SELECT 1 {from}"), &[]).await.unwrap().len() != count {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Writes, and runs `action` once the commit waits for the standby. The write must not return earlier.
async fn write_while(
    register: &mut Register,
    expect: u64,
    admin: &Client,
    action: impl Future<Output = ()>,
) -> RegisterOutcome {
    wait_for_rows(admin, WAITING, 0).await;
    let mut writing = std::pin::pin!(cas(register, expect, b"new"));
    tokio::select! {
        outcome = &mut writing => panic!("{outcome:?} without the standby"),
        () = wait_for_rows(admin, WAITING, 1) => action.await,
    }
    writing.await
}

#[test]
#[cfg_attr(not(feature = "postgres"), ignore = "needs PostgreSQL")]
fn only_a_replicated_write_is_reported_as_written() {
    run(async {
        let (mut primary, mut standby, admin) = with_standby_down().await;
        let mut register = open(&primary, "sync", PATIENT_MS);
        for (expect, function) in [(1, "pg_terminate_backend"), (2, "pg_cancel_backend")] {
            let statement = format!("SELECT {function}(pid) {WAITING}");
            let interrupt = async { admin.batch_execute(&statement).await.unwrap() };
            let outcome = write_while(&mut register, expect, &admin, interrupt).await;
            assert!(
                matches!(outcome, RegisterOutcome::Indeterminate(_)),
                "{function}: {outcome:?}"
            );
            assert_eq!(read(&mut register).await.0, expect + 1, "visible but not replicated");
        }
        let restart = async { standby.start_again() };
        assert_eq!(write_while(&mut register, 3, &admin, restart).await, written(4));

        let hosts = format!("127.0.0.1:{},127.0.0.1:{}", standby.port(), primary.port());
        let query =
            format!("target_session_attrs=any&load_balance_hosts=disable&timeout_ms={PATIENT_MS}");
        let url = format!("postgres://millrace@{hosts}/postgres?{query}").parse().unwrap();
        let both = RegisterOptions { url, ..options(&primary, primary.port(), "sync", PATIENT_MS) };
        let mut register = Register::open(&both, Path::new("")).unwrap();
        assert_eq!(
            cas(&mut register, 1, b"stale").await,
            RegisterOutcome::Lost,
            "skips the standby"
        );
        primary.kill();
        connect(&standby).await.batch_execute("SELECT pg_promote()").await.unwrap();
        assert_eq!(read_patiently(&mut register).await, (4, "new".into()));
    });
}

#[test]
#[cfg_attr(not(feature = "postgres"), ignore = "needs PostgreSQL")]
fn retries_leak_no_backends_while_the_standby_is_down() {
    run(async {
        let (primary, mut standby, admin) = with_standby_down().await;
        let mut register = open(&primary, "sync", HASTY_MS);
        // On a loaded host it may give up before sending anything.
        while let RegisterOutcome::Unavailable(_) = cas(&mut register, 1, b"late").await {}
        wait_for_rows(&admin, WAITING, 1).await;
        let mut refusals = 0;
        while refusals < 5 {
            match cas(&mut register, 1, b"retry").await {
                RegisterOutcome::Unavailable(what) => {
                    refusals += u32::from(what.contains("standby"))
                }
                RegisterOutcome::Indeterminate(_) => {}
                other => panic!("{other:?}"),
            }
        }
        // Only the first write's backend remains.
        wait_for_rows(&admin, "FROM pg_stat_activity WHERE application_name = 'test'", 1).await;
        let mut rival = open(&primary, "sync", PATIENT_MS);
        assert_eq!(read(&mut rival).await, (1, "one".into()));
        // That write completes long after it was given up.
        standby.start_again();
        assert_eq!(cas(&mut rival, 1, b"rival").await, RegisterOutcome::Lost);
        assert_eq!(read(&mut rival).await, (2, "late".into()));
    });
}

#[test]
fn a_probe_fails_while_the_standby_is_down() {
    run(async {
        let (primary, mut standby, admin) = with_standby_down().await;
        let mut register = open(&primary, "sync", PATIENT_MS);
        let outcome = register.probe().await;
        assert!(
            matches!(&outcome, RegisterOutcome::Unavailable(why) if why.contains("standby")),
            "{outcome:?}"
        );
        standby.start_again();
        wait_for_rows(&admin, "FROM pg_stat_replication", 1).await;
        assert!(matches!(register.probe().await, RegisterOutcome::Value(..)));
    });
}
