"""Runs the book's tutorial: PostgreSQL, `millrace ingest`, Flink SQL and a result topic."""

import argparse
import json
import re
import shlex
import time
from contextlib import suppress
from functools import partial

from interop.engines.flink import FlinkJob
from interop.engines.postgres import Postgres
from interop.engines.topics import Results
from interop.harness import ROOT, Context, Server, expect

PAGE = ROOT / "docs/src/tutorial.md"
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
    say(f"3. Start the Flink job (the first run downloads Flink)\n\n{script}")
    job.submit(context, script)
    expect(job.show_revenue() in page, f"step 3: {PAGE.name} shows another result")
    say(f"4. Change rows\n\n{changes}")
    job.database.sql(changes)
    expect(job.show_revenue() in page, f"step 4: {PAGE.name} shows another result")

    say("5. Kill Flink and a node while new orders arrive, and restart them\n")
    before = job.revenue.count
    job.pause_at_work()
    job.crash(1)
    job.show_revenue()
    added = job.revenue.count - before
    expect(added == job.chunks, f"{job.chunks} orders added {added} results")
    if context.options.keep_running:
        job.keep_running()
    return f"revenue equals PostgreSQL's; {job.chunks} orders added {added} results over the kills"


class Shop(FlinkJob):
    def __init__(self, context: Context) -> None:
        self.database = Postgres(context)
        super().__init__(context)
        self.revenue = Results(context, self.cluster, "revenue", partitions=1)

    def ingest(self, context: Context) -> None:
        options = ("--source", "shop", "--format", "debezium", "--password-file", self.database.password_file)
        command = self.cluster.command("ingest", "postgres", self.database.url, *options)
        self.ingester = Server(context, context.directory / "ingester.log", *command)
        # Flink fails on a topic that does not exist.
        self.ingester.wait_until(
            "both streams", lambda: self.cluster.cli("stream", "list").count("public.") == 2
        )

    def feed(self, chunk: int) -> None:
        self.database.sql(f"INSERT INTO orders (customer, amount) VALUES ({chunk % 3 + 1}, {chunk}.99)")

    def caught_up(self) -> bool:
        return bool(self.revenue.latest() == json.loads(self.database.sql(REVENUE)))

    def show_revenue(self) -> str:
        self.wait("PostgreSQL's result in the topic", self.caught_up, pause=1)
        rows = (json.dumps(row, separators=(",", ":")) for _, row in sorted(self.revenue.latest().items()))
        text = "".join(f"    {row}\n" for row in rows)
        say(f"The topic revenue has the same rows as the query in PostgreSQL:\n\n{text}")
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
