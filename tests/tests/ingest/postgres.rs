//! Random DML on a real PostgreSQL: the folded streams must equal its rows. `MILLRACE_SEED` sets the seed.

use std::time::Duration;
use std::{env, fs};

use common::Prng;
use tests::{POSTGRES_PASSWORD, RegisterServer, run};
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, Config, NoTls, SimpleQueryMessage};

use crate::ingest::harness::{Harness, Row};

const ROUNDS: usize = 5;
const TRANSACTIONS_PER_ROUND: usize = 80;

/// Name, key constraint and replica identity.
const TABLES: [(&str, &str, &str); 6] = [
    ("plain", "PRIMARY KEY (id)", "DEFAULT"),
    ("composite", "PRIMARY KEY (id, code)", "DEFAULT"),
    ("whole", "PRIMARY KEY (id)", "FULL"),
    ("indexed", "PRIMARY KEY (id)", "USING INDEX indexed_code_key"),
    ("keyless", "UNIQUE (id)", "FULL"),
    ("keyless_indexed", "UNIQUE (id)", "USING INDEX keyless_indexed_code_key"),
];

/// Name, type and an expression for a random value.
const COLUMNS: [(&str, &str, &str); 22] = [
    ("id", "numeric NOT NULL", "1e20 + (random() * 500)::int"),
    ("code", "text NOT NULL UNIQUE", "'é\"' || (random() * 500)::int"),
    ("small", "int2", "random() * 60000 - 30000"),
    ("big", "int8", "9223372036854775807 - (random() * 1e9)::int8"),
    ("single", "float4", "random() * 10 ^ (random() * 40 - 20)"),
    ("wide", "float8", "(random() - 0.5) * 10 ^ (random() * 600 - 300)"),
    ("ordinary", "float8", "random() * 1000"),
    ("amount", "numeric(40, 20)", "random()::numeric * random()::numeric * 1e18"),
    ("huge", "numeric", "1e400 + random()::numeric"),
    ("flag", "bool", "random() < 0.5"),
    ("words", "text", r"E'\\u \n😀/' || chr(1 + (random() * 300)::int)"),
    ("padded", "char(8)", "(random() * 999)::int"),
    ("toasted", "text", "repeat(md5(random()::text), 100)"),
    ("raw", "bytea", "decode(md5(random()::text), 'hex')"),
    ("day", "date", "date '2000-01-01' + (random() * 9999)::int"),
    ("moment", "timestamptz", "to_timestamp(random() * 2e9)"),
    ("span", "interval", "random() * interval '400 days'"),
    ("token", "uuid", "md5(random()::text)::uuid"),
    ("document", "jsonb", "jsonb_build_object('n', random()::numeric / 7)"),
    ("list", "float8[]", "ARRAY[random(), NULL]"),
    ("bounds", "int4range", "int4range(0, (random() * 9)::int)"),
    ("bits", "bit(9)", "(random() * 511)::int::bit(9)"),
];

/// Sources and their options. The last one consumes the changes.
const FORMATS: [(&str, &str); 5] = [
    ("format-1", "'format-version', '1'"),
    ("pretty", "'pretty-print', '1'"),
    ("chunks", "'write-in-chunks', '1'"),
    ("pretty-chunks", "'pretty-print', '1', 'write-in-chunks', '1'"),
    ("format-2", "'format-version', '2'"),
];

/// The captures of one round in each format, and each table's rows after it.
struct Round {
    captures: Vec<String>,
    rows: Vec<Vec<Row>>,
}

#[test]
#[cfg_attr(not(feature = "postgres"), ignore = "needs PostgreSQL")]
fn random_dml_folds_to_the_databases_rows() {
    let seed = env::var("MILLRACE_SEED").map_or(1, |seed| seed.parse().unwrap());
    let rounds = run(run_workload(seed));
    assert!(rounds.iter().flat_map(|round| &round.rows).flatten().count() > 100);
    let harness = Harness::start();
    for (number, round) in rounds.iter().enumerate() {
        for ((source, _), capture) in FORMATS.into_iter().zip(&round.captures) {
            // Format 1 omits the last round's TRUNCATE.
            if source != "format-2" && number == ROUNDS - 1 {
                continue;
            }
            // The second copy is what a restarted `pg_recvlogical` writes.
            let report = harness.ingest_text(source, capture.repeat(2)).with_code(0).one_json();
            assert_eq!(report["committed"], report["skipped"]);
            let mut streams = harness.tables(source);
            for ((table, ..), expected) in TABLES.iter().zip(&round.rows) {
                let folded = streams.remove(&format!("public.{table}")).unwrap_or_default();
                let mut rows: Vec<Row> = folded.rows.into_iter().map(as_postgres_text).collect();
                rows.sort();
                let case = format!("seed {seed}, round {number}, {source}, table {table}");
                assert_eq!(rows.len(), expected.len(), "{case}");
                for (row, expected) in rows.iter().zip(expected) {
                    assert_eq!(row, expected, "{case}");
                }
            }
        }
    }
}

async fn run_workload(seed: u64) -> Vec<Round> {
    let mut server = RegisterServer::postgres();
    server.stop();
    let settings = "wal_level = logical\ntimezone = '<+0530>-5:30'\nautovacuum = off\n";
    fs::write(server.directory().join("data/postgresql.auto.conf"), settings).unwrap();
    server.start_again();
    let database = connect(&server).await;
    let mut prng = Prng::new(seed);
    query(&database, &format!("SELECT setseed(0.{})", prng.below(1_000_000))).await;
    let columns = COLUMNS.map(|(name, kind, _)| format!("{name} {kind}")).join(", ");
    for (table, key, identity) in TABLES {
        let create = format!(
            "CREATE TABLE {table} ({columns}, {key});
             ALTER TABLE {table} REPLICA IDENTITY {identity}, ALTER toasted SET STORAGE EXTERNAL"
        );
        query(&database, &create).await;
    }
    query(&database, "SELECT pg_create_logical_replication_slot('slot', 'wal2json')").await;
    let mut rounds = Vec::new();
    for round in 0..ROUNDS {
        for number in 0..TRANSACTIONS_PER_ROUND {
            if round == ROUNDS - 1 && number == TRANSACTIONS_PER_ROUND / 2 {
                query(&database, "TRUNCATE plain, indexed, keyless").await;
            }
            let statements: Vec<_> =
                (0..prng.between(1, 6)).map(|_| statement(&mut prng)).collect();
            if let Err(error) = database.batch_execute(&statements.join(";")).await {
                assert_eq!(error.code(), Some(&SqlState::UNIQUE_VIOLATION), "{error:?}");
            }
        }
        let mut captures = Vec::new();
        for (source, options) in FORMATS {
            let function = if source == "format-2" { "get" } else { "peek" };
            captures.push(changes(&database, function, options).await);
        }
        let mut rows = Vec::new();
        for (table, ..) in TABLES {
            let mut found = query(&database, &format!("SELECT * FROM {table}")).await;
            found.sort();
            rows.push(found);
        }
        rounds.push(Round { captures, rows });
    }
    rounds
}

fn statement(prng: &mut Prng) -> String {
    let (table, ..) = *prng.pick(&TABLES);
    let target = format!("id = (SELECT id FROM {table} ORDER BY random() LIMIT 1)");
    let value = |prng: &mut Prng, kind: &str, random| {
        if !kind.contains("NOT NULL") && prng.chance(1, 8) { "NULL" } else { random }
    };
    match prng.below(20) {
        0..7 => {
            let values = COLUMNS.map(|(_, kind, random)| value(prng, kind, random));
            format!("INSERT INTO {table} VALUES ({})", values.join(", "))
        }
        7..16 => {
            let assignments = COLUMNS.map(|(name, kind, random)| {
                let new = if prng.chance(1, 4) { value(prng, kind, random) } else { name };
                format!("{name} = {new}")
            });
            format!("UPDATE {table} SET {} WHERE {target}", assignments.join(", "))
        }
        16..19 => format!("DELETE FROM {table} WHERE {target}"),
        _ => format!("SELECT pg_logical_emit_message({}, 'test', 'text')", prng.chance(1, 2)),
    }
}

async fn changes(database: &Client, function: &str, options: &str) -> String {
    let select = format!(
        "SELECT data FROM pg_logical_slot_{function}_changes('slot', NULL, NULL, {options},
         'include-pk', '1', 'include-lsn', '1', 'include-xids', '1', 'include-timestamp', '1')"
    );
    query(database, &select).await.iter().flat_map(|row| [row["data"].as_str(), "\n"]).collect()
}

/// Converts JSON values to the text that a `SELECT` returns.
fn as_postgres_text(mut row: Row) -> Row {
    for (name, json) in &mut row {
        match serde_json::from_str::<String>(json) {
            Ok(hex) if name == "raw" => *json = format!("\\x{hex}"),
            Ok(text) => *json = text,
            Err(_) if json == "true" || json == "false" => json.truncate(1),
            Err(_) => {}
        }
    }
    row
}

async fn query(database: &Client, sql: &str) -> Vec<Row> {
    let messages = database.simple_query(sql).await.unwrap();
    let rows = messages.iter().filter_map(|message| {
        let SimpleQueryMessage::Row(row) = message else { return None };
        let names = row.columns().iter().map(|column| column.name());
        Some(
            names
                .map(|name| (name.to_owned(), row.get(name).unwrap_or("null").to_owned()))
                .collect(),
        )
    });
    rows.collect()
}

async fn connect(server: &RegisterServer) -> Client {
    let mut config: Config = server.url_at(server.port()).parse().unwrap();
    config.password(POSTGRES_PASSWORD);
    loop {
        match config.connect(NoTls).await {
            Ok((client, connection)) => {
                tokio::spawn(connection);
                return client;
            }
            Err(error) => {
                assert_eq!(error.code(), Some(&SqlState::CANNOT_CONNECT_NOW), "{error:?}")
            }
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
