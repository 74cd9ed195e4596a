//! The oldest PostgreSQL that a source supports, and the newest.

use tests::RegisterServer;

use super::postgres::{configure, detached_partition};
use super::rig::{Rig, insert, wait_until};

fn rig(major: u32) -> Rig {
    let mut rig = Rig::new(RegisterServer::postgres_release(major), "postgres");
    configure(&mut rig);
    rig
}

#[test]
#[cfg_attr(not(feature = "postgres-releases"), ignore = "needs two PostgreSQL releases")]
fn the_oldest() {
    let mut rig = rig(14);
    detached_partition(&mut rig);
    blocked_snapshot(&mut rig);
}

#[test]
#[cfg_attr(not(feature = "postgres-releases"), ignore = "needs two PostgreSQL releases")]
fn the_newest() {
    let mut rig = rig(18);
    detached_partition(&mut rig);
    generated_columns(&mut rig);
    // The attempt at a snapshot lasts longer than this role's transactions may.
    let password = tests::POSTGRES_PASSWORD;
    rig.sql(&format!("CREATE ROLE hasty LOGIN SUPERUSER PASSWORD '{password}'"));
    rig.sql("ALTER ROLE hasty SET transaction_timeout = '1s'");
    rig.user = "hasty";
    blocked_snapshot(&mut rig);
}

#[test]
#[cfg_attr(not(feature = "postgres-releases"), ignore = "needs two PostgreSQL releases")]
fn a_source_continues_after_a_switchover() {
    let mut rig = rig(18);
    rig.create("t", 1);
    rig.sql("SELECT pg_create_physical_replication_slot('standby', true)");
    let mut standby = rig.server.postgres_standby();
    standby.stop();
    let file = standby.directory().join("data/postgresql.auto.conf");
    let settings =
        std::fs::read_to_string(&file).unwrap().replace("user=", "dbname=postgres user=");
    std::fs::write(file, settings + "primary_slot_name = standby\nhot_standby_feedback = on\n")
        .unwrap();
    standby.start_again();
    let ask_standby = |sql| super::rig::run_sql(&mut standby.sql_client("postgres"), sql);
    rig.once(&[]);
    wait_until(|| {
        rig.sql("SELECT pg_log_standby_snapshot()");
        rig.once(&[]);
        let sql = "SELECT pg_sync_replication_slots();
            SELECT slot_name FROM pg_replication_slots WHERE synced AND NOT temporary";
        ask_standby(sql).is_ok_and(|rows| rows.contains("millrace_postgres"))
    });
    rig.server.stop();
    ask_standby("SELECT pg_promote()").unwrap();
    rig.server = standby;
    rig.sql("UPDATE t SET n = 1; UPDATE t SET n = 2");
    assert_eq!(rig.once(&[]), [0, 2]);
    rig.assert_equal(&["t"]);
}

/// A transaction that stays open holds up only the new table.
fn blocked_snapshot(rig: &mut Rig) {
    rig.begin("blocked", "rows");
    rig.create("old", 1);
    rig.once(&[]);
    rig.sql("BEGIN; SELECT pg_current_xact_id(); PREPARE TRANSACTION 'long'");
    rig.create("new", 3);
    let mut follower = rig.follow();
    wait_until(|| follower.output().contains("a snapshot waits for the write transaction"));
    rig.sql(&insert("old", 1..3, 1));
    follower.wait_for("changes_total", 2);
    assert_eq!(rig.rows("new"), []);
    rig.sql("ROLLBACK PREPARED 'long'");
    follower.wait_for("snapshot_rows_total", 3);
    rig.assert_equal(&["old", "new"]);
}

/// Each UPDATE would fail if the publication lacked a generated column.
fn generated_columns(rig: &mut Rig) {
    rig.begin("generated", "debezium");
    rig.create("t", 2);
    rig.once(&[]);
    rig.sql("ALTER TABLE t ADD twice int GENERATED ALWAYS AS (2 * n) STORED; UPDATE t SET n = 1");
    rig.once(&[]);
    rig.assert_equal(&["t"]);

    rig.sql("ALTER PUBLICATION millrace_generated_debezium SET (publish_generated_columns = none)");
    rig.once(&[]);
    rig.sql("UPDATE t SET n = 2");
    assert_eq!(rig.once(&[]), [0, 2]);
    rig.assert_equal(&["t"]);

    rig.sql("ALTER TABLE t ADD thrice int GENERATED ALWAYS AS (3 * n) VIRTUAL");
    rig.assert_fails(&["--ignore-generated-columns"], 3, &["source_table", "STORED"]);
    rig.sql("UPDATE t SET n = 3; DELETE FROM t");

    rig.begin("own", "rows");
    rig.sql(
        "CREATE TABLE t (id int PRIMARY KEY, twice int GENERATED ALWAYS AS (2 * id) STORED);
         INSERT INTO t VALUES (1);
         CREATE PUBLICATION own FOR TABLE t WITH (publish_generated_columns = stored)",
    );
    rig.once(&["--publication", "own"]);
    rig.sql("INSERT INTO t VALUES (2)");
    assert_eq!(rig.once(&["--publication", "own"]), [0, 1]);
    rig.assert_equal(&["t"]);
}
