"""A savepoint of the Flink connector of 0.3.0 restores, with its rows, aggregates and sink progress."""

import json

from interop.drill.programs import release_tree
from interop.engines.flink import connector_jar
from interop.engines.flink_cluster import FlinkCluster
from interop.harness import ROOT, Context, expect_same, wait_until
from interop.millrace import Millrace

SCRIPT = """
CREATE TABLE amounts (n INT, t TIMESTAMP(3) {watermark}) WITH ({options}, 'streams' = 'amounts');
CREATE TABLE {sink} (k INT PRIMARY KEY NOT ENFORCED, n INT)
WITH ({options}, 'key.format' = 'json', 'streams' = '{sink}', 'sink.name' = '{sink}');
INSERT INTO {sink} SELECT 0, SUM(n) FROM amounts
"""
WATERMARKS = {"plain": "", "timed": ", WATERMARK FOR t AS t"}


def check(context: Context) -> str:
    node = Millrace(context, gateway=False, api=True)
    for table in ("amounts", *WATERMARKS):
        node.cli("table", "create", table)
    savepoints: dict[str, dict[str, object]] = {sink: {} for sink in WATERMARKS}
    for tree, amounts, total in ((release_tree("0.3.0"), {"a": 1, "b": 10}, 11), (ROOT, {"b": 100}, 101)):
        for key, amount in amounts.items():
            node.cli("table", "put", "amounts", key, json.dumps({"n": amount, "t": "2026-01-01 00:00:00"}))
        flink = FlinkCluster(context, connector_jar(tree))
        savepoints = {sink: run_until(total, flink, node, sink, saved) for sink, saved in savepoints.items()}
    for sink in WATERMARKS:
        expect_same(sink, [total for total in totals(node, sink) if total != 1], [11, 101])
    return f"{len(WATERMARKS)} jobs continued from savepoints of 0.3.0"


def run_until(
    total: int, flink: FlinkCluster, node: Millrace, sink: str, savepoint: dict[str, object]
) -> dict[str, object]:
    options = f"'connector' = 'millrace', 'addresses' = '{node.api[1]}', 'format' = 'json'"
    script = SCRIPT.format(options=options, sink=sink, watermark=WATERMARKS[sink])
    job = flink.run(
        script, {**savepoint, "execution.checkpointing.interval": "1 s", "parallelism.default": 2}
    )
    wait_until(f"{total} in {sink}", lambda: flink.state(job) and total in totals(node, sink), pause=0.5)
    return flink.stop(job)


def totals(node: Millrace, sink: str) -> list[int]:
    records = map(json.loads, node.cli("pull", sink, "-o", "json").splitlines())
    return [json.loads(record["value"])["n"] for record in records]
