"""Runs the book's tutorial: PostgreSQL, `millrace ingest`, Flink SQL and a result table.

The results must be those that docs/src/guide/flink.md shows.
"""

import argparse
import json
import re
import shlex
import time
from contextlib import suppress
from functools import partial
from typing import Any

from interop.engines.flink import FlinkJob, connector_jar
from interop.engines.postgres import Postgres
from interop.harness import ROOT, Context, Server, expect

PAGE = ROOT / "docs/src/guide/flink.md"
# Stands for the cluster in the page's script.
API = "127.0.0.1:7080"
REVENUE = """
    SELECT json_object_agg(country, revenue) FROM (
        SELECT country, count(*) AS orders, sum(amount) AS total
        FROM orders JOIN customers ON customer = customers.id GROUP BY country
    ) AS revenue
"""
say = partial(print, flush=True)


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--keep-running", action="store_true", help="tutorial: keep the pipeline up until Ctrl-C"
    )


def check(context: Context) -> str:
    page = PAGE.read_text()
    tables, script, changes = re.findall(r"^```sql\n(.*?)^```", page, re.MULTILINE | re.DOTALL)
    say("Starting PostgreSQL and three nodes. The first run builds Millrace, unless MILLRACE_BINARY is set.")
    job = Shop(context)
    say(f"\n1. Create the tables\n\n{tables}")
    job.database.sql(tables)
    say("2. Ingest them into public.customers and public.orders\n")
    job.ingest(context)
    say(f"3. Start the Flink job (the first run downloads Flink and builds the connector)\n\n{script}")
    jar = connector_jar()
    job.submit(context, script.replace(API, ";".join(job.cluster.api.values())), jar)
    expect(job.show_revenue() in page, f"step 3: {PAGE.name} shows another result")
    say(f"4. Change two tables in one transaction\n\n{changes}")
    before = len(job.records())
    job.database.sql(changes)
    expect(job.show_revenue() in page, f"step 4: {PAGE.name} shows another result")
    commits = {(record["version"], record["index"]) for record in job.records()[before:]}
    expect(len(commits) == 1, f"step 4: the result changed in {len(commits)} commits")

    say("5. Kill Flink and a node while new orders arrive, and restart them\n")
    before = len(job.records())
    job.pause_at_work()
    job.crash(1)
    job.show_revenue()
    added = orders_added(job.records(), before)
    expect(added == job.chunks, f"{job.chunks} orders added {added} to the results")
    if context.options.keep_running:
        job.keep_running()
    return f"revenue equals PostgreSQL's; each of {job.chunks} orders was counted once over the kills"


def rows(records: list[dict[str, Any]]) -> dict[str, Any]:
    last = {record["key"]: record for record in records}
    values = (json.loads(record["value"]) for record in last.values() if record["op"] == "put")
    return {row["country"]: row for row in values}


def orders_added(records: list[dict[str, Any]], start: int) -> int:
    """Each record from `start` on must raise its country's count: one that is written again does not."""
    counts = {country: row["orders"] for country, row in rows(records[:start]).items()}
    before = sum(counts.values())
    for record in records[start:]:
        row = json.loads(record["value"])
        expect(row["orders"] > counts[row["country"]], f"{record} repeats an earlier result")
        counts[row["country"]] = row["orders"]
    return int(sum(counts.values()) - before)


class Shop(FlinkJob):
    def __init__(self, context: Context) -> None:
        self.database = Postgres(context)
        super().__init__(context, api=True)

    def ingest(self, context: Context) -> None:
        options = ("--source", "shop", "--password-file", self.database.password_file)
        command = self.cluster.command("ingest", "postgres", self.database.url, *options)
        self.ingester = Server(context, context.directory / "ingester.log", *command)
        # The catalog has a table once its schema is committed, which its rows follow.
        self.ingester.wait_until(
            "both streams", lambda: self.cluster.cli("stream", "list").count("public.") == 2
        )
        for name in ("public.customers", "public.orders"):
            self.ingester.wait_until(name, partial(self.cluster.cli, "pull", name, "-o", "json"))

    def feed(self, chunk: int) -> None:
        self.database.sql(f"INSERT INTO orders (customer, amount) VALUES ({chunk % 3 + 1}, {chunk}.99)")

    def records(self) -> list[dict[str, Any]]:
        """All changes of the result. The table stays too small to be compacted."""
        return [json.loads(line) for line in self.cluster.cli("pull", "revenue", "-o", "json").splitlines()]

    def caught_up(self) -> bool:
        return bool(rows(self.records()) == json.loads(self.database.sql(REVENUE)))

    def unfinished(self) -> list[str]:
        return [] if self.caught_up() else ["uncommitted output"]

    def show_revenue(self) -> str:
        self.wait("the sink's table", lambda: "revenue" in self.cluster.cli("stream", "list"), pause=1)
        self.wait("PostgreSQL's result in the table", self.caught_up, pause=1)
        lines = sorted(filter(None, {it["key"]: it.get("value") for it in self.records()}.values()))
        text = "".join(f"    {line}\n" for line in lines)
        say(f"The table revenue has the same rows as the query in PostgreSQL:\n\n{text}")
        return text

    def keep_running(self) -> None:
        pull = shlex.join(map(str, self.cluster.command("pull", "revenue", "--follow")))
        say(f"Change rows:        PGPASSWORD={self.database.password} psql {self.database.url}")
        say(f"Follow the result:  {pull}\nKafka brokers:      {self.cluster.bootstrap}")
        say("Press Ctrl-C to stop everything and remove its data.")
        with suppress(KeyboardInterrupt):
            while True:
                time.sleep(1)
                self.expect_healthy()
