//! After DDL, each old row is a row that the stream holds. [`super::consumer`] checks that.

use super::rig::{Rig, insert, wait_until};

/// Five changes, which leave the same ids.
const WRITES: &str = "UPDATE t SET n = n + 1 WHERE id = 1; UPDATE t SET n = n + 1 WHERE id = 1;
    DELETE FROM t WHERE id = 2; UPDATE t SET id = 2 WHERE id = 3; INSERT INTO t (id, n) VALUES (3, 0)";

const SHARED: &[&str] = &[
    "ALTER TABLE t ADD a int DEFAULT 5",
    "ALTER TABLE t DROP a, ADD a int DEFAULT 6",
    "ALTER TABLE t RENAME COLUMN a TO b",
    "ALTER TABLE t DROP body",
];
const MYSQL: &[&str] = &["ALTER TABLE t MODIFY b decimal(9, 2)", "ALTER TABLE t MODIFY b text"];
const POSTGRES: &[&str] = &[
    "ALTER TABLE t ALTER b TYPE int USING b * 100",
    "ALTER TABLE t ALTER b TYPE numeric(9, 2)",
    "ALTER TABLE t ALTER b TYPE numeric(9, 3)",
    "CREATE TYPE mood AS ENUM ('sad'); CREATE TYPE pair AS (x int);
     ALTER TABLE t ADD m mood DEFAULT 'sad', ADD p pair; UPDATE t SET p = ROW(1) WHERE id = 1",
    "ALTER TYPE mood RENAME VALUE 'sad' TO 'calm'",
    "ALTER TYPE pair ADD ATTRIBUTE y int",
];

pub(super) fn all(rig: &mut Rig) {
    while_stopped(rig);
    while_following(rig);
    without_a_snapshot(rig);
    if rig.verb == "postgres" {
        within_a_transaction(rig);
        rewritten_identities(rig, "rows");
        rewritten_identities(rig, "debezium");
    }
}

fn while_stopped(rig: &mut Rig) {
    begin(rig, "stopped", 5);
    for ddl in migrations(rig) {
        rig.sql(&format!("{WRITES}; {ddl}; {WRITES}"));
        let changes = 10 + u64::from(ddl.contains("UPDATE"));
        assert_eq!(rig.once(&[])[1], changes, "each change is stored: {ddl}");
        rig.assert_equal(&["t"]);
    }
}

/// The ingester has already found the table unchanged when the DDL runs.
fn while_following(rig: &mut Rig) {
    begin(rig, "following", 5);
    let _follower = rig.follow();
    for ddl in migrations(rig) {
        for sql in [WRITES, WRITES, &format!("{ddl}; {WRITES}")] {
            rig.sql(sql);
            let expected = rig.sql("SELECT * FROM t");
            wait_until(|| rig.rows("t") == expected);
        }
    }
}

/// Each run finds rows from before and after several migrations in the stream.
fn without_a_snapshot(rig: &mut Rig) {
    begin(rig, "ignored", 1100);
    for (id, ddl) in (10..).zip(SHARED) {
        for sql in [
            format!("{ddl}; UPDATE t SET n = n + 1 WHERE id = 1"),
            format!("DELETE FROM t WHERE id = {id}"),
        ] {
            rig.sql(&sql);
            assert_eq!(rig.once(&["--ignore-column-changes"]), [0, 1]);
        }
    }
    // Enough changes to rebuild the index.
    rig.sql(&"UPDATE t SET n = n + 1;".repeat(3));
    assert_eq!(rig.once(&["--ignore-column-changes"]), [0, 3 * 1096]);
    rig.assert_equal(&["t"]);
}

fn within_a_transaction(rig: &mut Rig) {
    begin(rig, "atomic", 5);
    let mut follower = rig.follow();
    rig.sql(WRITES);
    follower.wait_for("changes_total", 5);
    rig.sql(&format!("BEGIN; {WRITES}; {}; {WRITES}; COMMIT", SHARED[0]));
    follower.wait_for("changes_total", 15);
    follower.wait_for("snapshot_rows_total", 2);
    rig.assert_equal(&["t"]);
    assert!(rig.states("transaction").is_empty(), "it is not split");
}

/// No row of the stream corresponds to the changed row, or the wrong one does.
fn rewritten_identities(rig: &mut Rig, format: &'static str) {
    rig.begin("rewritten", format);
    let tables: &[&str] = if format == "rows" { &["keyless"] } else { &["keyless", "keyed"] };
    tables.iter().for_each(|table| rig.create(table, 3));
    rig.once(&[]);
    for write in ["UPDATE @ SET n = 1 WHERE id = 11", &insert("@", 10..11, 1), "DELETE FROM @"] {
        let sql = format!("ALTER TABLE @ ALTER id TYPE bigint USING id + 10; {write};");
        rig.sql(&String::from_iter(tables.iter().map(|table| sql.replace('@', table))));
        rig.once(&[]);
        rig.assert_equal(tables);
    }
}

fn begin(rig: &mut Rig, name: &str, rows: u64) {
    rig.begin(name, "debezium");
    rig.create("t", rows);
    rig.once(&[]);
}

fn migrations(rig: &Rig) -> Vec<&'static str> {
    [SHARED, if rig.verb == "postgres" { POSTGRES } else { MYSQL }].concat()
}
