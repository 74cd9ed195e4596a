"""Flink copies a table of 10 million rows with the connector's default options.

It also measures the TaskManager's CPU time for reading the table, against Flink's Kafka connector.
"""

import json

from interop.engines.flink import connector_jar
from interop.engines.flink_cluster import BATCH, FlinkCluster, catalog
from interop.engines.postgres import Postgres
from interop.harness import INSTALL_SECONDS, Context, cpu_seconds, expect, expect_same, run, wait_until
from interop.millrace import Millrace

COLUMNS = "id BIGINT, n BIGINT, name STRING"
SUMS = "SELECT COUNT(*), SUM(id), SUM(n), SUM(CHAR_LENGTH(name)) FROM "
# The tables may be compacted while their sums are read.
AS_EVENTS = " /*+ OPTIONS('scan.insert-only' = '*', 'scan.consumer' = 'sums') */"


def check(context: Context) -> str:
    count = 100_000 if context.short else 10_000_000
    # Flink's default state backend keeps the rows, which retractions need, on the heap.
    flink = FlinkCluster(context, connector_jar(), heap_mib=6144)
    database = Postgres(context)
    node = Millrace(context, api=True, profile="release")
    rows = f"SELECT id, id % 1000 AS n, 'item ' || id AS name FROM generate_series(1::bigint, {count}) id"
    database.sql(f"CREATE TABLE items AS {rows}; ALTER TABLE items ADD PRIMARY KEY (id)")
    ingest = ("ingest", "postgres", database.url, "--password-file", database.password_file)
    run(*node.command(*ingest, "--typed", "--once"), seconds=INSTALL_SECONDS)
    expected = [database.sql(SUMS + "items").strip().split("|")]

    def read_seconds(table: str) -> float:
        kafka = f"""CREATE TEMPORARY TABLE topic ({COLUMNS}) WITH ('connector' = 'kafka', 'format' = 'json',
            'topic' = 'public.items', 'properties.bootstrap.servers' = '{node.bootstrap}',
            'scan.startup.mode' = 'earliest-offset', 'scan.bounded.mode' = 'latest-offset');\n"""
        before = cpu_seconds(flink.workers[0].process)
        expect_same(table, flink.run(catalog(node) + kafka + SUMS + table, BATCH), expected)
        return cpu_seconds(flink.workers[0].process) - before

    # The first round compiles the code.
    for _ in range(2):
        ours, kafkas = map(read_seconds, ("`public`.items" + AS_EVENTS, "topic"))

    create = f"CREATE TABLE twin ({COLUMNS}, PRIMARY KEY (id) NOT ENFORCED);\n"
    copy = "INSERT INTO twin SELECT * FROM `public`.items"
    job = flink.run(catalog(node) + create + copy, {"execution.checkpointing.interval": "30 s"})

    def is_copied() -> bool:
        expect(flink.state(job) != "FINISHED", "the job has ended")
        return bool(json.loads(node.cli("stream", "describe", "twin", "-o", "json"))["next_offset"] >= count)

    wait_until("the copy", is_copied, pause=2, seconds=INSTALL_SECONDS)
    flink.cancel(job)
    read_seconds("twin" + AS_EVENTS)
    return (
        f"{count:,} rows copied; reading a row takes {ours / count * 1e6:.2f} µs of CPU, "
        f"{ours / kafkas:.2f} times that of Kafka's connector"
    )
