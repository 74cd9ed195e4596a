"""SQL's rates and costs beside PostgreSQL, on one node and on three. Each replica flushes every commit."""

import os
import random
import re
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

import psycopg

from interop.benchmarks.replicated import cpu_seconds_once_idle
from interop.benchmarks.runs import Figures, scratch, turns
from interop.engines.postgres import Postgres
from interop.harness import Context
from interop.millrace import Millrace
from interop.sql.frontend import Frontend, program, url_of

ACCOUNTS = 100_000
TICK_US = 1_000_000 // os.sysconf("SC_CLK_TCK")
INSERT = "\\set k random(1, 1000000000000000000)\nINSERT INTO events VALUES (:k, 'a short line of text')"
# The units of work, and the seconds that they took.
Work = Callable[["System"], tuple[float, float]]


class System:
    def __init__(self, context: Context, name: str, replicas: int) -> None:
        self.name = name
        self.cluster = None
        if name == "Millrace":
            self.cluster = Millrace(
                context, replicas, gateway=False, profile="release", replication=replicas, roles=""
            )
            if replicas > 1:
                self.cluster.wait_until_replicated()
            frontend = Frontend(context, self.cluster, profile="release")
            self.url = frontend.url
            servers = [frontend, *self.cluster.servers.values()]
        else:
            self.database = database = Postgres(context, ("shared_buffers=2GB", "max_wal_size=8GB"))
            self.url = url_of(database)
            servers = [database.server, *(database.start_synchronous_standbys(2) if replicas > 1 else [])]
        self.pids = [server.process.pid for server in servers]
        program("pgbench", "-i", "-Itp", self.url)
        with psycopg.connect(self.url, autocommit=True) as session:
            session.execute("CREATE TABLE events (k bigint PRIMARY KEY, v text)")

    def measure(self, work: Work) -> Figures:
        # The systems share a disk. PostgreSQL's writes can stall it so long that a log server is left out.
        os.sync()
        if self.cluster and len(self.cluster.servers) > 1:
            self.cluster.wait_until_replicated()
        before = self.costs_once_idle()
        units, seconds = work(self)
        costs = self.costs_once_idle() - before
        return {"system": self.name, "per_s": units / seconds, **{key: n / units for key, n in costs.items()}}

    def costs_once_idle(self) -> Counter[str]:
        """PostgreSQL's checkpoint counts, and so do the processes that have ended."""
        costs = Counter[str]()
        if self.cluster:
            cpu_seconds_once_idle(self.pids)
            costs["versions"] = sum(
                self.cluster.status(of)["counters"]["versions"] for of in self.cluster.servers
            )
        else:
            self.database.checkpoint()
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                fields = (process / "stat").read_text().rpartition(")")[2].split()
                if int(process.name) in self.pids or int(fields[1]) in self.pids:
                    written = (process / "io").read_text().partition("\nwrite_bytes:")[2].split()[0]
                    costs.update(cpu_us=TICK_US * sum(map(int, fields[11:15])), disk_bytes=int(written))
        return costs


def measure(context: Context) -> Iterator[Figures]:
    scale, seconds = (10, 1) if context.short else (100, 5)
    for replicas in (1, 3):
        with scratch(context) as inner:
            systems = [System(inner, name, replicas) for name in ("Millrace", "PostgreSQL")]
            for load, work, rounds in loads(scale, seconds, context.options.rounds):
                for index in range(rounds):
                    for system in turns(systems, index):
                        yield dict(system.measure(work), load=load, replicas=replicas)


def loads(scale: int, seconds: int, rounds: int) -> Iterator[tuple[str, Work, int]]:
    for first, last in ((1, scale // 10), (scale // 10 + 1, scale)):
        size = f"{last * ACCOUNTS:,} rows"
        yield f"COPY rows, up to {size}", partial(copy_sorted, range(first, last + 1)), 1
        yield f"upserts of 100 among {size}", partial(pgbench, upsert(last), 16, seconds), rounds
    yield "COPY rows between others", partial(copy_between, scale), 1
    yield "INSERT", partial(pgbench, INSERT, 64, seconds), rounds
    yield f"pgbench, {scale} branches", partial(pgbench, transfer(scale, scale), 64, seconds), rounds
    yield "pgbench, one branch", partial(pgbench, transfer(scale, 1), 16, seconds), rounds


def copy_sorted(branches: range, system: System) -> tuple[float, float]:
    """With one transaction for each branch. Accounts have even numbers, so that others fit between them."""
    seconds = 0.0
    with psycopg.connect(system.url, autocommit=True) as session:
        for branch in branches:
            tellers = ", ".join(f"({10 * branch - index}, {branch}, 0)" for index in range(10))
            session.execute(f"INSERT INTO pgbench_branches VALUES ({branch}, 0)")
            session.execute(f"INSERT INTO pgbench_tellers VALUES {tellers}")
            keys = range(2 * ACCOUNTS * (branch - 1) + 2, 2 * ACCOUNTS * branch + 1, 2)
            seconds += copy(session, "".join(f"{key}\t{branch}\t0\t\n" for key in keys))
    return len(branches) * ACCOUNTS, seconds


def copy_between(scale: int, system: System) -> tuple[float, float]:
    keys = random.Random(1).sample(range(1, 2 * ACCOUNTS * scale, 2), ACCOUNTS // 2)
    with psycopg.connect(system.url, autocommit=True) as session:
        return len(keys), copy(session, "".join(f"{key}\t1\t0\t\n" for key in keys))


def copy(session: psycopg.Connection[tuple[object, ...]], data: str) -> float:
    began = time.monotonic()
    with session.cursor().copy("COPY pgbench_accounts FROM STDIN") as sink:
        sink.write(data)
    return time.monotonic() - began


def upsert(scale: int) -> str:
    """Replaces 100 accounts. They ascend, or PostgreSQL's sessions would deadlock."""
    part = ACCOUNTS * scale // 100
    keys = "".join(f"\\set k{n} 2 * random({n * part + 1}, {(n + 1) * part})\n" for n in range(100))
    rows = ", ".join(f"(:k{n}, 1, 0, '')" for n in range(100))
    columns = ", ".join(f"{name} = excluded.{name}" for name in ("bid", "abalance", "filler"))
    return f"{keys}INSERT INTO pgbench_accounts VALUES {rows} ON CONFLICT (aid) DO UPDATE SET {columns}"


def transfer(scale: int, branches: int) -> str:
    """The built-in script, on the even accounts."""
    script = program("pgbench", "--show-script=tpcb-like", with_stderr=True)
    return script.replace("100000 * :scale)", f"{ACCOUNTS * scale}) * 2").replace(":scale", str(branches))


def pgbench(script: str, clients: int, seconds: int, system: System) -> tuple[float, float]:
    options = ("-n", f"-c{clients}", "-Mprepared", f"-T{seconds}", "-f-")
    output = program("pgbench", *options, system.url, stdin=script)
    count, rate = (float(re.findall(rf"{name} ([\d.]+)", output)[0]) for name in ("processed:", "tps ="))
    return count, count / rate
