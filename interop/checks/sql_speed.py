"""Measures the SQL frontend and one node beside PostgreSQL. Both flush each commit to one disk."""

import re
import time
from statistics import median

import psycopg

from interop.engines.postgres import Postgres
from interop.harness import Context
from interop.millrace import Millrace
from interop.sql.frontend import Frontend, program, url_of

SUITES: set[str] = set()
ACCOUNTS = 100_000
ROUNDS = 3
INSERT = "\\set k random(1, 1000000000000000000)\nINSERT INTO events VALUES (:k, 'a short line of text')"


def check(context: Context) -> str:
    scale, seconds = (10, 3) if context.short else (100, 8)
    frontend = Frontend(context, Millrace(context, gateway=False, profile="release"), profile="release")
    urls = [frontend.url, url_of(Postgres(context, ("shared_buffers=2GB", "max_wal_size=8GB")))]
    rates = {"COPY": [load(url, scale) for url in urls]}
    for name, script in {"INSERT": INSERT, f"pgbench at scale {scale}": ""}.items():
        rounds = [[pgbench(url, script, seconds) for url in urls] for _ in range(ROUNDS)]
        rates[name] = [median(column) for column in zip(*rounds, strict=True)]
    return "; ".join(f"{name} {a:,.0f}/s against {b:,.0f} ({a / b:.2f}x)" for name, (a, b) in rates.items())


def load(url: str, scale: int) -> float:
    """Fills pgbench's keyed tables with one transaction for each branch. Returns COPY's rows a second."""
    program("pgbench", "-i", "-Itp", url)
    seconds = 0.0
    with psycopg.connect(url, autocommit=True) as session:
        cursor = session.execute("CREATE TABLE events (k bigint PRIMARY KEY, v text)")
        for branch in range(1, scale + 1):
            tellers = ", ".join(f"({10 * branch - index}, {branch}, 0)" for index in range(10))
            session.execute(f"INSERT INTO pgbench_branches VALUES ({branch}, 0)")
            session.execute(f"INSERT INTO pgbench_tellers VALUES {tellers}")
            keys = range(ACCOUNTS * (branch - 1) + 1, ACCOUNTS * branch + 1)
            data = "".join(f"{key}\t{branch}\t0\t\n" for key in keys)
            began = time.monotonic()
            with cursor.copy("COPY pgbench_accounts FROM STDIN") as copy:
                copy.write(data)
            seconds += time.monotonic() - began
    return scale * ACCOUNTS / seconds


def pgbench(url: str, script: str, seconds: int) -> float:
    output = program(
        "pgbench",
        "-n",
        "-c64",
        "-Mprepared",
        f"-T{seconds}",
        "-f-" if script else "-btpcb-like",
        url,
        stdin=script,
    )
    return float(re.findall(r"tps = ([\d.]+)", output)[0])
