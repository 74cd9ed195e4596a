//! Benchmark: the ingester and `pg_recvlogical` drain the same backlog through the same publication.

use std::path::Path;
use std::process::Command;
use std::time::Instant;

use serde_json::json;
use tests::{POSTGRES_PASSWORD, report_figures};

use super::rig::{Rig, setting};
use crate::ingest::harness::Harness;

const ROUNDS: u64 = 3;

#[test]
#[ignore = "a benchmark; scripts/ingest-live runs it"]
fn backlog() {
    let (mut rig, rows) = (super::postgres::rig(), setting("MILLRACE_ROWS", 200_000));
    rig.harness = Harness::with_options(&[]);
    for (format, size) in [("rows", 1), ("rows", 1000), ("debezium", 1000)] {
        for round in 0..ROUNDS {
            // A new database each round, so that neither reader has to pass over older WAL.
            rig.begin(&format!("drain_{size}_{round}"), format);
            rig.create("t", 0);
            rig.once(&[]);
            let end = rig.sql(&format!(
                "DO $$ BEGIN PERFORM pg_create_logical_replication_slot('{}', 'pgoutput'); END $$;
                DO $$ BEGIN FOR low IN 1..{rows} BY {size} LOOP
                INSERT INTO t SELECT id, id, repeat(md5(id::text), 3)
                FROM generate_series(low, low + {size} - 1) id; COMMIT; END LOOP; END $$;
                CHECKPOINT; SELECT pg_current_wal_flush_lsn() lsn",
                rig.name
            ));
            let (peer_s, peer_cpu_s) = measure(|| receive(&rig, &end[0]["lsn"]));
            let (own_s, own_cpu_s) = measure(|| assert_eq!(rig.once(&[]), [0, rows]));
            println!(
                "{format}, {rows} rows, {size} per transaction: pg_recvlogical {peer_s:.2} s (CPU \
                 {peer_cpu_s:.2}), ingest {own_s:.2} s (CPU {own_cpu_s:.2}), ratio {:.2}",
                peer_s / own_s
            );
            report_figures(&json!({
                "format": format, "size": size, "peer_s": peer_s, "peer_cpu_s": peer_cpu_s,
                "own_s": own_s, "own_cpu_s": own_cpu_s,
            }));
        }
    }
}

fn receive(rig: &Rig, end: &str) {
    let (name, port) = (&rig.name, rig.server.port());
    let program =
        Path::new(rig.server.sql_client(name).get_program()).with_file_name("pg_recvlogical");
    let arguments = format!(
        "-h 127.0.0.1 -p {port} -U millrace -d {name} --slot {name} --start --no-loop --endpos {end} \
         -f /dev/null -F 0 -o proto_version=1 -o publication_names=millrace_{name}"
    );
    let status = Command::new(program)
        .args(arguments.split(' '))
        .env("PGPASSWORD", POSTGRES_PASSWORD)
        .status();
    assert!(status.unwrap().success());
}

/// Elapsed seconds, and the CPU seconds of the child processes that ended meanwhile.
fn measure(run: impl FnOnce()) -> (f64, f64) {
    let cpu_s = || {
        let stat = std::fs::read_to_string("/proc/self/stat").unwrap();
        stat.split(' ')
            .skip(15)
            .take(2)
            .map(|ticks| ticks.parse::<f64>().unwrap() / 100.0)
            .sum::<f64>()
    };
    let (start, cpu_before_s) = (Instant::now(), cpu_s());
    run();
    (start.elapsed().as_secs_f64(), cpu_s() - cpu_before_s)
}
