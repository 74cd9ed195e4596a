"""With Millrace's Flink source, the sums of TPC-B agree at every checkpoint. With Kafka's, they do not.

One job runs the same query on both sources, so both get the same input, checkpoints and kills. Both write
through Millrace's sink, which makes each checkpoint's sums one transaction.
"""

import json
import re
import signal
import time
from contextlib import closing
from http.client import HTTPConnection, HTTPException
from itertools import accumulate, groupby
from pathlib import Path
from typing import Any

from interop.checks.flink import read_lines, split_transactions
from interop.engines.flink import VERSION, FlinkJob, connector_jar
from interop.engines.job import CHUNKS_MAX
from interop.harness import HANG_SECONDS, SOURCE, Context, Server, expect, expect_same, wait_until

TABLES = ("accounts", "tellers", "branches", "history")
SOURCES = ("millrace", "kafka")
PROGRESS = "flink/sinks"
# A chunk's id, the length of its request, and the tag of a write or an append.
COMMIT_ID = re.compile(r"\x00\$([-0-9a-f]{36})\x00\x00[\s\S]{2}[\x22\x7a]")
PARALLELISM = (2, 3, 1)
QUERY = """
CREATE TABLE {0}_sums (name STRING PRIMARY KEY NOT ENFORCED, total BIGINT) WITH (
    'connector' = 'millrace', 'addresses' = 'API', 'format' = 'json', 'key.format' = 'raw',
    'streams' = '{0}', 'sink.name' = '{0}'
);
INSERT INTO {0}_sums SELECT name, SUM(amount) FROM (
    SELECT CAST('history' AS STRING) AS name, delta AS amount FROM {0}_history
    UNION ALL SELECT 'transactions', 1 FROM {0}_history
    UNION ALL SELECT 'accounts', abalance FROM {0}_accounts
    UNION ALL SELECT 'tellers', tbalance FROM {0}_tellers
    UNION ALL SELECT 'branches', bbalance FROM {0}_branches
) GROUP BY name;
"""


def check(context: Context) -> str:
    jar = connector_jar()
    job = Bank(context, jar, split_transactions(read_lines(context.options.capture[0])))
    job.survive_kills()
    resumed = job.feed_until(job.pause_before_commit)
    job.crash(*job.cluster.ports)
    while job.chunks < CHUNKS_MAX:
        job.advance()
    job.wait("the cursors to pass the input", job.cursors_caught_up)
    job.engine.kill()

    totals = [0, *accumulate(job.fed)]
    ours, kafkas = map(job.checkpointed_sums, SOURCES)
    for sums in ours:
        count = sums.get("transactions", 0)
        expect(sums == agreeing(count, totals[count]), f"a checkpoint has {sums}, not {totals[count]}")
    # This covers the restored chunks. Their ids need not appear, because a commit stores only its last.
    expect_same("deltas", (json.loads(record["value"])["delta"] for record in job.output["deltas"]), job.fed)
    unequal = [sums for sums in kafkas if len({sums.get(table, 0) for table in TABLES}) > 1]
    expect(unequal, f"the sums also agree at all {len(kafkas)} checkpoints of Kafka's connector")
    return (
        f"Flink {VERSION}: the sums agree at all {len(ours)} checkpoints with output; through Kafka's "
        f"connector they differ at {len(unequal)} of {len(kafkas)}, such as {unequal[-1]}; "
        f"{len(job.fed):,} events written once, over {job.kills()} with rescaling; "
        f"{len(resumed)} checkpointed chunks were uncommitted at a restart"
    )


def agreeing(transactions: int, total: int) -> dict[str, int]:
    return {"transactions": transactions, **dict.fromkeys(TABLES, total)}


class Bank(FlinkJob):
    def __init__(self, context: Context, jar: Path, transactions: list[list[str]]) -> None:
        super().__init__(context, api=True)
        self.transactions = transactions
        self.fed: list[int] = []
        self.output: dict[str, list[dict[str, Any]]] = {name: [] for name in (*SOURCES, PROGRESS, "deltas")}
        self.token = ""
        self.inputs = [f"public.pgbench_{table}" for table in TABLES]
        for name in (*self.inputs, *self.output):
            self.cluster.cli("table" if name in (*SOURCES, PROGRESS) else "stream", "create", name)
        # Otherwise one source's cursors would trim the input of the others.
        for name in self.inputs:
            expect(self.call("set-retention", name=name, forever=True), f"cannot set the retention of {name}")
        self.capture = context.directory / "capture.jsonl"
        self.capture.touch()
        ingest = self.cluster.command("ingest", "wal2json", self.capture, "--follow", "--source", "tpcb")
        self.ingester = Server(context, context.directory / "ingester.log", *ingest)
        script = (SOURCE / "engines/tpcb_connector.sql").read_text() + "".join(map(QUERY.format, SOURCES))
        self.submit(context, script.replace("API", ";".join(self.cluster.api.values())), jar)

    def feed(self, chunk: int) -> None:
        start, end = (len(self.transactions) * edge // CHUNKS_MAX for edge in (chunk, chunk + 1))
        lines = [line for transaction in self.transactions[start:end] for line in transaction]
        with self.capture.open("a") as capture:
            capture.writelines(f"{line}\n" for line in lines)
        for change in map(json.loads, lines):
            self.fed += [column["value"] for column in change.get("columns", []) if column["name"] == "delta"]

    def caught_up(self) -> bool:
        self.poll()
        final = [agreeing(len(self.fed), sum(self.fed))]
        has_sums = all(self.checkpointed_sums(source)[-1:] == final for source in SOURCES)
        return has_sums and len(self.output["deltas"]) >= len(self.fed)

    def unfinished(self) -> list[str]:
        return [] if self.caught_up() else ["uncommitted output"]

    def restart_engine(self) -> None:
        setting = f"'parallelism.default' = '{PARALLELISM[self.engine_kills % len(PARALLELISM)]}'"
        self.script.write_text(re.sub(r"'parallelism.default' = '\d'", setting, self.script.read_text()))
        super().restart_engine()

    def pause_at_work(self) -> list[str]:
        # Looking for work first would take longer than a checkpoint.
        return self.feed_until(lambda: self.pause_if(self.unfinished))

    def pause_before_commit(self) -> list[str]:
        """Tries to stop Flink between a checkpoint and its commit, which cannot succeed without nodes."""

        def checkpointed() -> list[str]:
            # Small state is stored inside the metadata.
            state = (self.last_checkpoint()[1] / "_metadata").read_bytes().decode("latin-1")
            return sorted(set(COMMIT_ID.findall(state)) - self.committed())

        self.cluster.stop()
        self.node_kills += len(self.cluster.ports)
        time.sleep(1)
        self.engine.process.send_signal(signal.SIGSTOP)
        self.cluster.restart(*self.cluster.ports)
        return self.pause_if(checkpointed)

    def committed(self) -> set[str]:
        wait_until("a pull", self.poll)
        return {record["value"] for record in self.output[PROGRESS]}

    def checkpointed_sums(self, source: str) -> list[dict[str, int]]:
        """The table of sums after each transaction."""
        states, sums = [], {}
        for _, records in groupby(self.output[source], lambda record: record["position"]):
            for record in records:
                sums[record["key"]] = json.loads(record["value"])["total"]
            states.append(dict(sorted(sums.items())))
        return states

    def cursors_caught_up(self) -> bool:
        described = [stream for name in self.inputs for stream in self.call("describe-stream", name=name)]
        versions = [int(cursor["version"]) for stream in described for cursor in stream.get("cursors", [])]
        if len(versions) < len(self.inputs):
            return False
        rest = self.call("pull", streams=self.inputs, after=min(versions))
        return bool(rest) and not any(response.get("records") for response in rest)

    def poll(self) -> bool:
        """Returns whether a node has responded."""
        records, responses = [], self.call("pull", streams=list(self.output), resume_token=self.token)
        for response in responses:
            records += response.get("records", [])
            if token := response.get("resume_token"):
                for record in records:
                    self.output[record["stream"]].append(record)
                self.token, records = token, []
        return bool(responses)

    def call(self, method: str, **request: object) -> list[dict[str, Any]]:
        """The responses of a live node, up to any transient failure."""
        node = next(node for node, server in self.cluster.servers.items() if not server.killed)
        try:
            with closing(HTTPConnection(self.cluster.api[node], timeout=HANG_SECONDS)) as http:
                http.request(
                    "POST", f"/v1/{method}", json.dumps(request), {"content-type": "application/json"}
                )
                responses = [json.loads(line) for line in http.getresponse().read().splitlines()]
        except (OSError, HTTPException):
            return []
        if error := responses[-1].get("error"):
            expect(error["retryable"], f"{method}: {error}")
            responses.pop()
        return responses
