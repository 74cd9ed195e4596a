"""Flink SQL sums a TPC-B capture exactly once, over kills of Flink and nodes.

All balances and sums must be right, and each running balance written once, with both naming strategies.
--capture CHANGES ROWS selects another capture.

interop/engines/job.py describes the kills. One more kill of everything falls between a checkpoint and its
commit.
"""

import argparse
import json
from collections import Counter, defaultdict
from itertools import accumulate
from pathlib import Path

import zstandard

from interop.engines.flink import VERSION, FlinkJob
from interop.engines.job import CHUNKS_MAX
from interop.engines.topics import Results
from interop.harness import ROOT, SOURCE, Context, Failure, Server, expect, expect_same

KEY_COLUMNS = {"accounts": "aid", "tellers": "tid", "branches": "bid"}
# Flink commits within milliseconds of a checkpoint.
CHECKPOINT_POLL_SECONDS = 0.0005


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--capture",
        nargs=2,
        type=Path,
        metavar=("CHANGES", "ROWS"),
        default=[ROOT / "tests/data" / name for name in ("tpcb-1000.jsonl.zst", "tpcb-1000.rows.csv")],
        help="flink: a wal2json capture of pgbench and its final rows, plain or zstd (default: tests/data's)",
    )


def check(context: Context) -> str:
    changes, rows = map(read_lines, context.options.capture)
    balances = {name: int(balance) for name, _, balance in (row.rpartition(",") for row in rows)}
    sums: Counter[str] = Counter()
    for name, balance in balances.items():
        sums[name.split(",")[0]] += balance
    sums["history"] = sums["branches"]

    job = Tpcb(context, split_transactions(changes))
    job.survive_kills()
    job.survive_coordinator_kill()
    resumed = job.feed_until(job.pause_before_commit)
    job.crash(*job.cluster.ports)
    for chunk in range(job.chunks, CHUNKS_MAX):
        job.feed(chunk)
    job.wait("the last results", job.caught_up)
    totals = {table: {"total": total} for table, total in sums.items()}
    job.wait(f"the sums {totals}", lambda: job.sums.latest() == totals)
    job.engine.kill()

    job.expect_each_result_once()
    computed = {name: row["balance"] for name, row in job.balances.latest().items()}
    expect_same("balances", sorted(computed.items()), sorted(balances.items()))
    expect_same(
        "sums", sorted((table, rows[-1]) for table, rows in job.sums.final().items()), sorted(totals.items())
    )
    return (
        f"Flink {VERSION}: {len(balances):,} balances and {len(sums)} sums ({sums['history']}) equal the "
        f"database's; {job.balances.count + job.deltas.count:,} results written once, over {job.kills()}; "
        f"{len(resumed)} checkpointed transactions were committed after a restart"
    )


class Tpcb(FlinkJob):
    def __init__(self, context: Context, transactions: list[list[str]]) -> None:
        super().__init__(context)
        self.transactions = transactions
        self.fed: dict[str, list[int]] = defaultdict(list)
        self.balances = Results(context, self.cluster, "balances")
        self.deltas = Results(context, self.cluster, "deltas")
        self.sums = Results(context, self.cluster, "sums")
        for table in (*KEY_COLUMNS, "history"):
            self.cluster.cli("stream", "create", f"public.pgbench_{table}")
        self.capture = context.directory / "capture.jsonl"
        self.capture.touch()
        ingest = self.cluster.command("ingest", "wal2json", self.capture, "--follow", "--source", "tpcb")
        self.ingester = Server(context, context.directory / "ingester.log", *ingest)
        self.submit(context, (SOURCE / "engines/tpcb.sql").read_text())

    def feed(self, chunk: int) -> None:
        start, end = (len(self.transactions) * edge // CHUNKS_MAX for edge in (chunk, chunk + 1))
        lines = [line for transaction in self.transactions[start:end] for line in transaction]
        with self.capture.open("a") as capture:
            capture.writelines(f"{line}\n" for line in lines)
        for change in map(json.loads, lines):
            if change.get("table") == "pgbench_history":
                row = {column["name"]: column["value"] for column in change["columns"]}
                for table, column in KEY_COLUMNS.items():
                    self.fed[f"{table},{row[column]}"].append(row["delta"])

    def caught_up(self) -> bool:
        return min(self.balances.poll(), self.deltas.poll()) >= sum(map(len, self.fed.values()))

    def pause_before_commit(self) -> list[str]:
        """Tries to stop Flink between a checkpoint and its commit. Flink never resends those records."""
        last, path = self.last_checkpoint()
        # A checkpoint that fails leaves a gap in the ids.
        files = [path.with_name(f"chk-{last + ahead}") / "_metadata" for ahead in (1, 2, 3)]
        self.wait("a checkpoint", lambda: any(file.exists() for file in files), CHECKPOINT_POLL_SECONDS)
        return self.pause_if(self._checkpointed)

    def expect_each_result_once(self) -> None:
        deltas, balances = {}, {}
        for name, fed in self.fed.items():
            deltas[name] = [{"delta": delta} for delta in fed]
            balances[name] = [{"changes": n, "balance": total} for n, total in enumerate(accumulate(fed), 1)]
        self.deltas.expect_exactly(deltas)
        self.balances.expect_exactly(balances)

    def _checkpointed(self) -> list[str]:
        """The open transactions of complete checkpoints. Their ids are PREFIX-SUBTASK-CHECKPOINT."""
        last, _ = self.last_checkpoint()
        ids = (name for name in self.unfinished() if name.startswith("balances-"))
        return [name for name in ids if int(name.split("-")[-1]) <= last]


def read_lines(path: Path) -> list[str]:
    try:
        with zstandard.open(path, "rt") if path.suffix == ".zst" else path.open() as file:
            return [line.rstrip("\n") for line in file]
    except (OSError, zstandard.ZstdError) as error:
        raise Failure(f"--capture: cannot read {path.absolute()}: {error}") from None


def split_transactions(lines: list[str]) -> list[list[str]]:
    starts = [index for index, line in enumerate(lines) if line.startswith('{"action":"B"')]
    expect(len(starts) >= CHUNKS_MAX, f"--capture has {len(starts)} transactions, and needs {CHUNKS_MAX}")
    return [lines[start:end] for start, end in zip(starts, [*starts[1:], len(lines)], strict=True)]
