"""The table reader gives 10 million rows, and then their old rows, within 512 MB. Needs GNU time.

It also measures Python's CPU time for a row beside psycopg's, and how a reader in the API delays other calls.
"""

import os
import shutil
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median, quantiles

import psycopg

from interop.api.curl import COMMAND, Curl
from interop.engines.postgres import Postgres
from interop.harness import INSTALL_SECONDS, ROOT, Context, expect, run
from interop.millrace import Millrace, build
from interop.sql.frontend import Frontend, url_of

SUITES: set[str] = set()
MEMORY_BYTES_MAX = 512_000_000
BATCH_ROWS = 50_000
ROUNDS = 3
COLUMNS = "(id bigint PRIMARY KEY, branch int, balance int, note text)"
# Each prints its rows and the CPU seconds that they took.
READ = """
import sys, time, millrace
db = millrace.connect(dir=sys.argv[1])
began, count = time.process_time(), 0
for event in db.read_tables("small", once=True):
    if isinstance(event, millrace.Changes):
        count += {}
print(count, time.process_time() - began)
"""
PROGRAMS = {
    "dicts": READ.format("sum(1 for row in event.rows)"),
    "Arrow": READ.format("event.rows.__arrow_c_stream__() and len(event.rows)"),
    "psycopg": """
import sys, time, psycopg, psycopg.rows
session = psycopg.connect(sys.argv[2], row_factory=psycopg.rows.dict_row)
began = time.process_time()
count = sum(1 for row in session.execute("SELECT * FROM small").fetchall())
print(count, time.process_time() - began)
""",
}
# Reads the table, changes every thousandth row, and checks their old rows.
OLD_ROWS = """
import sys, millrace, psycopg
size, counts, changed = int(sys.argv[3]), [0], range(0, int(sys.argv[3]), 1000)
for event in millrace.connect(dir=sys.argv[1]).read_tables("large", consumer="old", old_rows=True):
    if isinstance(event, millrace.Changes):
        counts[-1] += len(event.rows)
        if len(counts) > 1:
            assert all(of.old_row == of.row | {"balance": 0} != of.row for of in event)
    elif isinstance(event, millrace.Commit) and counts == [size]:
        counts.append(0)
        with psycopg.connect(sys.argv[2], autocommit=True) as session:
            for key in changed:
                session.execute("UPDATE large SET balance = 1 WHERE id = %s", [key])
    elif counts == [size, len(changed)]:
        break
"""


def check(context: Context) -> str:
    small, large = (BATCH_ROWS, 2 * BATCH_ROWS) if context.short else (1_000_000, 10_000_000)
    node = Millrace(context, gateway=False, api=True, profile="release")
    frontend, postgres = Frontend(context, node, profile="release"), url_of(Postgres(context))
    python = ("env", f"PYTHONPATH={install_package(context)}", sys.executable, "-c")
    for url in (frontend.url, postgres):
        load(url, "small", small)
    node.cli("stream", "compact", "small", "--yes")
    times_us: dict[str, list[float]] = {name: [] for name in PROGRAMS}
    for name, program in ROUNDS * list(PROGRAMS.items()):
        count, seconds = run(*python, program, frontend.directory, postgres).split()
        expect(int(count) == small, f"{name} has read {count} rows")
        times_us[name].append(float(seconds) / small * 1e6)
    row_us = {name: median(times) for name, times in times_us.items()}
    costs = ", ".join(f"{name} {us:.2f} us ({us / row_us['psycopg']:.2f}x)" for name, us in row_us.items())
    delays = measure_delays(node)

    load(frontend.url, "large", large)
    command = (*python, OLD_ROWS, frontend.directory, frontend.url, str(large))
    output = run("time", "--format=%M", *command, with_stderr=True, seconds=INSTALL_SECONDS)
    peak_bytes = int(output.split()[-1]) * 1024
    expect(peak_bytes <= MEMORY_BYTES_MAX, f"the reader has taken {peak_bytes:,} bytes")
    return f"{large:,} rows with old rows take {peak_bytes / 1e6:.0f} MB; CPU for a row: {costs}; {delays}"


def install_package(context: Context) -> Path:
    """An optimised copy, beside the one that the tests use."""
    built = build("millrace-python", "release", "--lib", "--features", "extension")
    package = context.subdirectory("python") / "millrace"
    shutil.copytree(ROOT / "sdk/python/python/millrace", package)
    shutil.copy(built.with_name("libmillrace_python.so"), package / "_native.abi3.so")
    return package.parent


def load(url: str, table: str, count: int) -> None:
    with psycopg.connect(url, autocommit=True) as session:
        cursor = session.execute(f"CREATE TABLE {table} {COLUMNS}".encode())
        for first in range(0, count, BATCH_ROWS):
            keys = range(first, first + BATCH_ROWS)
            with cursor.copy(f"COPY {table} FROM STDIN".encode()) as copy:
                copy.write("".join(f"{key}\t{key % 100}\t0\tthe note of row {key}\n" for key in keys))


def measure_delays(node: Millrace) -> str:
    curl = Curl([node.api[1]])
    curl.call("create-stream", {"name": "events"})

    def append_ms() -> float:
        began = time.monotonic()
        curl.call("append", {"appends": [{"stream": "events", "value": "x"}]})
        return (time.monotonic() - began) * 1000

    alone, beside = [append_ms() for _ in range(100)], [append_ms(), append_ms()]
    read = (*COMMAND, "--fail", "--output", os.devnull, f"http://{node.api[1]}/v1/read-tables")
    with ThreadPoolExecutor(1) as pool:
        reading = pool.submit(run, *read, stdin='{"tables": ["small"]}')
        while not reading.done():
            beside.append(append_ms())
        reading.result()
    idle_ms, busy_ms = (quantiles(times, n=10)[-1] for times in (alone, beside))
    delays = f"{idle_ms:.0f} ms alone, and {busy_ms:.0f} ms (at most {max(beside):.0f})"
    return f"an append's p90 is {delays} beside ReadTables"
