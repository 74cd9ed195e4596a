"""Debezium on Connect writes each PostgreSQL change exactly once, over kills of its worker and nodes.

Each row's changes must be in order.

interop/engines/job.py describes the kills. They begin after the snapshot.
"""

import json
from collections import defaultdict

from interop.connect import Worker
from interop.engines.job import Job
from interop.engines.postgres import USER, Postgres
from interop.engines.topics import Results
from interop.harness import HOST, Context, expect, expect_same
from interop.install import maven_jars

VERSION = "3.7.1.Final"
SNAPSHOT_ROWS = 1000
ROWS_PER_CHUNK = 10


def check(context: Context) -> str:
    job = Debezium(context)
    job.wait("the snapshot", job.caught_up)
    job.survive_kills()
    job.survive_coordinator_kill()
    job.engine.kill()
    events = {
        json.loads(key)["id"]: [event and (event["op"], event["after"]) for event in values]
        for key, values in job.events.final().items()
    }
    expect_same("events by row", sorted(events.items()), sorted(job.expected.items()))
    rows = json.loads(job.database.sql("SELECT json_agg(items ORDER BY id) FROM items"))
    expect_same("rows", (values[-1][1] for _, values in sorted(events.items()) if values[-1]), rows)
    return (
        f"Debezium {VERSION}: {job.events.count:,} events written once and in order, over {job.kills()}; "
        f"{len(rows):,} rows equal the database's"
    )


class Debezium(Job):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.events = Results(context, self.cluster, "shop.public.items")
        self.expected: dict[int, list[object]] = defaultdict(list)
        self.database = Postgres(context)
        self.database.sql("CREATE TABLE items (id serial PRIMARY KEY, stock int DEFAULT 0)")
        self._change(r=f"INSERT INTO items SELECT FROM generate_series(1, {SNAPSHOT_ROWS})")
        jars = maven_jars("debezium", f"io.debezium:debezium-connector-postgres:{VERSION}")
        settings = {"exactly.once.source.support": "enabled", "plugin.path": jars.parent}
        for part in ("key", "value"):
            settings[f"{part}.converter"] = "org.apache.kafka.connect.json.JsonConverter"
            settings[f"{part}.converter.schemas.enable"] = "false"
        self.worker = Worker(context, self.cluster.bootstrap, settings)
        self.engine = self.worker.server
        connector = {
            "exactly.once.support": "required",
            # With the default, "poll", a transaction is open too briefly to aim a kill at it.
            "transaction.boundary": "interval",
            "transaction.boundary.interval.ms": 1000,
            "plugin.name": "pgoutput",
            "topic.prefix": "shop",
            "database.hostname": HOST,
            "database.port": self.database.port,
            "database.dbname": "postgres",
            "database.user": USER,
            "database.password": self.database.password,
        }
        self.worker.configure("shop", "io.debezium.connector.postgresql.PostgresConnector", **connector)

    def feed(self, chunk: int) -> None:
        self._change(
            c=f"INSERT INTO items SELECT FROM generate_series(1, {ROWS_PER_CHUNK})",
            u=f"UPDATE items SET stock = stock + 1 WHERE id BETWEEN {chunk + 2} AND {chunk + ROWS_PER_CHUNK}",
            d=f"DELETE FROM items WHERE id = {chunk + 1}",
        )

    def caught_up(self) -> bool:
        return self.events.poll() >= sum(map(len, self.expected.values()))

    def expect_healthy(self) -> None:
        super().expect_healthy()
        expect("Task is being killed" not in self.engine.output(), f"the task failed: see {self.engine.log}")

    def _change(self, **statements: str) -> None:
        """Runs statements, named by Debezium's `op`, in one transaction, and notes the expected events."""
        changes = (
            f"{op} AS ({sql} RETURNING json_build_array('{op}', items))" for op, sql in statements.items()
        )
        query = f"WITH {', '.join(changes)} {' UNION ALL '.join(f'TABLE {op}' for op in statements)}"
        for op, row in map(json.loads, self.database.sql(query).splitlines()):
            self.expected[row["id"]] += [(op, None), None] if op == "d" else [(op, row)]
