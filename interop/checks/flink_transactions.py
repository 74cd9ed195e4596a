"""Four source tables and two sinks agree in every commit, on three nodes and two TaskManagers.

Each PostgreSQL transaction adds the same amount to all four tables. One has 200 MB.

The job goes through kills and rescaling. --flink 1.20.3 selects that release.
"""

import argparse
import json
import time
from itertools import groupby

from interop.engines.flink import VERSION, connector_jar
from interop.engines.flink_cluster import FlinkCluster, catalog
from interop.engines.postgres import Postgres
from interop.harness import Context, Server, expect, wait_until
from interop.millrace import Millrace

SINKS = {"left_sums": ("a", "b"), "right_sums": ("c", "d")}
TABLES = [table for tables in SINKS.values() for table in tables]
ROW_BYTES = 1000
LARGE_ROWS = 50_000
SETTINGS = {
    "execution.checkpointing.interval": "500 ms",
    "restart-strategy.type": "fixed-delay",
    "restart-strategy.fixed-delay.attempts": 10,
    "restart-strategy.fixed-delay.delay": "3 s",
}


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--flink", default=VERSION, help="flink_transactions, flink_types: Flink's version")


def check(context: Context) -> str:
    books = Books(context)
    books.start(3, {})
    books.transact()
    books.catch_up()
    for node, worker in enumerate(books.flink.workers, 1):
        books.transact()
        worker.kill()
        books.cluster.kill(node)
        books.transact()
        worker.start()
        books.cluster.restart(node)
        books.catch_up()
        books.cluster.wait_until_replicated()
    books.transact()
    books.start(4, books.flink.stop(books.job))
    books.transact()
    books.catch_up()

    books.add(LARGE_ROWS)
    wait_until("a part of the large transaction", books.is_unfinished)
    books.ingester.kill()
    time.sleep(3)
    books.start(2, books.flink.stop(books.job))
    expect(books.is_unfinished(), "the savepoint was not inside the large transaction")
    books.ingester.start()
    books.catch_up()
    books.transact()
    books.catch_up()
    return (
        f"Flink {context.options.flink}: the sums agree in all {len(books.commits())} commits for "
        f"{len(books.totals) - 1} transactions, over kills of 2 TaskManagers, 2 nodes and the ingester, "
        f"and 2 savepoints with rescaling, one inside {len(TABLES) * LARGE_ROWS * ROW_BYTES // 10**6} MB"
    )


class Books:
    def __init__(self, context: Context) -> None:
        self.flink = FlinkCluster(context, connector_jar(), workers=2)
        self.database = Postgres(context)
        self.cluster = Millrace(context, 3, gateway=False, api=True)
        self.totals = [0]
        for table in TABLES:
            self.database.sql(f"CREATE TABLE {table} (id serial PRIMARY KEY, n bigint, note text)")
        self.add(1)
        ingest = ("ingest", "postgres", self.database.url, "--password-file", self.database.password_file)
        self.cluster.cli(*ingest, "--once")
        self.ingester = Server(context, context.directory / "ingester.log", *self.cluster.command(*ingest))
        for sink in SINKS:
            self.cluster.cli("table", "create", sink, "--columns", "name text primary key, total bigint")

    def start(self, parallelism: int, savepoint: dict[str, object]) -> None:
        script = catalog(self.cluster) + "EXECUTE STATEMENT SET BEGIN "
        for sink, tables in SINKS.items():
            rows = " UNION ALL ".join(
                f"SELECT '{table}' AS name, n FROM `public`.{table}" for table in tables
            )
            script += f"INSERT INTO {sink} /*+ OPTIONS('sink.group' = 'sums') */ "
            script += f"SELECT name, SUM(n) FROM ({rows}) GROUP BY name; "
        self.job = self.flink.run(
            script + "END", {**SETTINGS, **savepoint, "parallelism.default": parallelism}
        )

    def transact(self) -> None:
        for _ in range(50):
            self.add(3)

    def add(self, count: int) -> None:
        """Inserts rows into each table, and updates one."""
        rows = f"SELECT 1, repeat('x', {ROW_BYTES}) FROM generate_series(1, {count})"
        change = f"INSERT INTO {{0}} (n, note) {rows}; UPDATE {{0}} SET n = n + 1 WHERE id = 1;"
        self.database.sql("".join(map(change.format, TABLES)))
        self.totals.append(self.totals[-1] + count + 1)

    def is_unfinished(self) -> bool:
        described = json.loads(self.cluster.cli("stream", "schema", "public.a", "-o", "json"))
        return bool(described["unfinished_writers"])

    def catch_up(self) -> None:
        def has_all() -> bool:
            self.flink.state(self.job)
            return self.commits()[-1:] == self.totals[-1:]

        wait_until("the last transaction's sums", has_all, pause=1)

    def commits(self) -> list[int]:
        """The total after each commit, which all tables must have had after one transaction."""
        records = map(json.loads, self.cluster.cli("pull", *SINKS, "-o", "json").splitlines())
        sums: dict[str, int] = {}
        totals = []
        for _, commit in groupby(records, lambda record: (record["version"], record["index"])):
            sums.update(json.loads(record["value"]).values() for record in commit)
            total = max(sums.values())
            expect(sums == dict.fromkeys(TABLES, total) and total in self.totals, f"a commit has {sums}")
            totals.append(total)
        expect(totals == sorted(set(totals)), f"a result was repeated: {totals}")
        return totals
