"""pgbench through two SQL frontends on three nodes, with kills, while Flink sums its four tables.

The history must grow by the acknowledged transactions, plus at most one for each client that was cut off.
pgbench does not say which those are, so one more client on each frontend inserts ids.
"""

import json
import re
import subprocess
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from itertools import groupby
from uuid import UUID, uuid4

from interop.engines.flink import connector_jar
from interop.engines.flink_cluster import FlinkCluster, catalog
from interop.engines.postgres import find_programs
from interop.harness import DIE_WITH_PARENT, HANG_SECONDS, Context, expect, wait_until
from interop.millrace import Millrace
from interop.sql.frontend import Frontend, outcome, program

SUMS = {"accounts": "abalance", "tellers": "tbalance", "branches": "bbalance", "history": "delta"}
SECONDS = 10
# Of a row, by its reply. A lost connection has none.
COPIES = {"INSERT 0 1": [1], "08007": [0, 1], None: [0, 1]}
FIGURES = {"acknowledged": r"actually processed: (\d+)", "failed": r"failed transactions: (\d+)"}


def check(context: Context) -> str:
    cluster = Millrace(context, 3, gateway=False, api=True, profile="release")
    frontends = [Frontend(context, cluster, profile="release") for _ in range(2)]
    program("pgbench", "-i", frontends[0].url)
    program("psql", "-Xc", "CREATE TABLE ids (id uuid)", frontends[0].url)
    flink = FlinkCluster(context, connector_jar())
    rows = " UNION ALL ".join(
        f"SELECT '{name}' AS name, {n} AS n FROM pgbench_{name}" for name, n in SUMS.items()
    )
    script = "CREATE TABLE sums (name STRING PRIMARY KEY NOT ENFORCED, total INT);\n"
    script += f"INSERT INTO sums SELECT name, SUM(n) FROM ({rows}) GROUP BY name"
    job = flink.run(catalog(cluster) + script, {"execution.checkpointing.interval": "500 ms"})
    wait_until("the first sums", lambda: flink.state(job) and commits(cluster), pause=1)
    calm: Counter[str] = Counter()
    with_kills: Counter[str] = Counter()
    for node, mode in enumerate(("simple", "extended", "prepared"), 1):
        # A fixed count, so that a slow host has a large enough sample too.
        calm += Load(frontends, mode, "-t150").finish()
        load = Load(frontends, mode)
        cluster.kill(node)
        time.sleep(SECONDS / 3)
        cluster.restart(node)
        with_kills += load.finish()
        cluster.wait_until_replicated()
        load = Load(frontends, mode)
        frontends[node % 2].kill()
        frontends[node % 2].start()
        with_kills += load.finish()
    expect(not calm["cut off"] and calm["failed"] * 1000 < calm["acknowledged"], f"without kills: {calm}")
    total = sum(row[-1] for row in history(frontends[0]))
    wait_until("the last sums", lambda: flink.state(job) and commits(cluster)[-1] == total, pause=1)
    return (
        f"without kills {calm['failed']} of {calm['acknowledged']:,} transactions failed; "
        f"over kills of 3 nodes and 3 frontends, {with_kills['acknowledged']:,} are there once "
        f"and {with_kills['cut off']} clients were cut off; {with_kills['ids']:,} ids match their replies; "
        f"Flink's sums agree in all {len(commits(cluster))} commits"
    )


class Load:
    """Four clients on each frontend."""

    def __init__(self, frontends: list[Frontend], mode: str, length: str = f"-T{SECONDS}") -> None:
        self.frontend = frontends[0]
        self.before = len(history(self.frontend))
        command = [
            *DIE_WITH_PARENT,
            str(find_programs() / "pgbench"),
            "-n",
            "-c4",
            length,
            f"-M{mode}",
            "--random-seed=rand",
        ]
        self.runs = [
            subprocess.Popen(
                [*command, each.url], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
            )
            for each in frontends
        ]
        self.inserts = ThreadPoolExecutor().map(self.insert_ids, frontends)
        time.sleep(SECONDS / 3)

    def insert_ids(self, frontend: Frontend) -> dict[UUID, str | None]:
        """The table has no key, so it would show a repeat."""
        outcomes = {}
        with frontend.connect() as session:
            while not session.closed and any(run.poll() is None for run in self.runs):
                new = uuid4()
                outcomes[new] = outcome(session, f"INSERT INTO ids VALUES ('{new}')")
                time.sleep(0.02)
        return outcomes

    def finish(self) -> Counter[str]:
        output = "".join(run.communicate(timeout=HANG_SECONDS)[0] for run in self.runs)
        counts = Counter(
            {name: sum(map(int, re.findall(pattern, output))) for name, pattern in FIGURES.items()}
        )
        counts["cut off"] = len(set(re.findall(r"client \d+ .*aborted", output)))
        extra = len(history(self.frontend)) - self.before - counts["acknowledged"]
        expect(counts["acknowledged"] and 0 <= extra <= counts["cut off"], f"{extra} extra rows:\n{output}")
        outcomes = [item for part in self.inserts for item in part.items()]
        with self.frontend.connect() as session:
            stored = Counter(found for (found,) in session.execute("SELECT id FROM ids"))
        for sent, reply in outcomes:
            expect(stored[sent] in COPIES.get(reply, [0]), f"{stored[sent]} rows after {reply}")
        counts["ids"] = len(outcomes)
        return counts


def history(frontend: Frontend) -> list[tuple[int, ...]]:
    with frontend.connect() as session:
        rows = session.execute("SELECT mtime, aid, delta FROM pgbench_history").fetchall()
    expect(len(set(rows)) == len(rows), "a transaction was repeated")
    return rows


def commits(cluster: Millrace) -> list[int]:
    """The total after each of Flink's commits."""
    records = map(json.loads, cluster.cli("pull", "sums", "-o", "json").splitlines())
    sums = dict.fromkeys(SUMS, 0)
    totals = []
    for _, commit in groupby(records, lambda record: record["version"]):
        sums.update(json.loads(record["value"]).values() for record in commit)
        expect(len(set(sums.values())) == 1, f"a commit has {sums}")
        totals.append(sums["history"])
    return totals
