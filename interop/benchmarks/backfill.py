"""Imports five years of rows beside live writers, restarts the node, and reads one month.

It needs 250 bytes of disk for each row.
"""

import json
import os
import statistics
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import date, timedelta
from pathlib import Path
from subprocess import DEVNULL, PIPE, Popen

from interop.benchmarks.runs import Figures, json_lines
from interop.harness import Context, Failure, cpu_seconds
from interop.millrace import Millrace

DAYS = [str(date(2020, 1, 1) + timedelta(days)) for days in range(1827)]
CLOCK = [f"{s // 3600:02}:{s // 60 % 60:02}:{s % 60:02}" for s in range(86_400)]
SINCE, UNTIL = "2022-07-01", "2022-08-01"
IDLE_WINDOWS = 3


def measure(context: Context) -> Iterator[Figures]:
    path = context.directory / "orders.csv"
    month = generate(path, context.options.rows)
    node = Millrace(context, profile="release", gateway=False)
    node.cli("stream", "create", "orders")
    with live_appends(node):
        yield measure_import(node, path)
    node.kill(1)
    node.restart(1)
    yield measure_slice(node, month)


def call(node: Millrace, *arguments: str) -> list[Figures]:
    return json_lines(node.cli(*arguments, "-o", "json"))


@contextmanager
def running(node: Millrace, *arguments: str, stdout: int = PIPE) -> Iterator[Popen[bytes]]:
    command = [str(word) for word in node.command(*arguments, "-o", "json")]
    with Popen(command, stdin=PIPE, stdout=stdout, bufsize=0) as process:
        try:
            yield process
        finally:
            process.kill()


def live_p99_us(node: Millrace) -> int:
    """Commit latency of an open loop, over a window of two seconds."""
    result = call(node, "bench", "tail", "--rate", "1000", "--seconds", "2", "--warm-up-seconds", "0")
    return int(result[0]["commit"]["p99_us"])


def generate(path: Path, rows: int) -> list[str]:
    """Writes the rows in time order, and returns those of the month."""
    month = []
    with path.open("w") as file:
        file.write("amount,at,customer,id\n")
        for row in range(rows):
            day, second = divmod(row * len(DAYS) * len(CLOCK) // rows, len(CLOCK))
            line = f"{row % 997}.50,{DAYS[day]}T{CLOCK[second]}Z,c{row * 31 % 100_003},{row}"
            file.write(line + "\n")
            if SINCE <= DAYS[day] < UNTIL:
                month.append(line)
        file.flush()
        os.fsync(file)
    return month


@contextmanager
def live_appends(node: Millrace) -> Iterator[None]:
    """Mixes about 200 current records a second into the imported stream."""
    stop = threading.Event()
    with running(node, "append", "orders", stdout=DEVNULL) as process:

        def feed() -> None:
            while process.stdin and not stop.wait(0.005):
                process.stdin.write(b"live\n")

        thread = threading.Thread(target=feed)
        thread.start()
        try:
            yield
            assert process.poll() is None, "the live writer failed"
        finally:
            stop.set()
            thread.join()


def measure_import(node: Millrace, path: Path) -> Figures:
    idle, busy = [live_p99_us(node) for _ in range(IDLE_WINDOWS)], []
    began = time.monotonic()
    with running(node, "import", str(path), "--stream", "orders", "--key", "id", "--event-time", "at") as job:
        while job.poll() is None and not call(node, "pull", "orders", "--until", SINCE, "--limit", "1"):
            time.sleep(0.3)
        validation_seconds = time.monotonic() - began
        while job.poll() is None:
            busy.append(live_p99_us(node))
            importer_cpu = cpu_seconds(job)
        seconds = time.monotonic() - began
        rows = json.loads(job.communicate()[0])["imported"]
    if not busy:
        raise Failure(f"the import of {rows} rows ended before a commit latency was measured; use more rows")
    idle += [live_p99_us(node) for _ in range(IDLE_WINDOWS)]
    return {
        "rows": rows,
        "seconds": round(seconds, 1),
        "validation_seconds": round(validation_seconds, 1),
        "importer_cpu_seconds": importer_cpu,
        "rows_per_second": round(rows / seconds),
        "live_p99_us": {"without": sorted(idle), "with": sorted(busy)},
        "median_p99_ratio": round(statistics.median(busy) / statistics.median(idle), 2),
    }


def measure_slice(node: Millrace, month: list[str]) -> Figures:
    # A start reloads idempotency ids in the background.
    before = -1
    while before != (before := bytes_read_by(node)):
        time.sleep(1)
    records = call(node, "pull", "orders", "--since", SINCE, "--until", UNTIL)
    bytes_read = bytes_read_by(node) - before
    assert [",".join(json.loads(record["value"]).values()) for record in records] == month, "wrong slice"
    stream_bytes = call(node, "stream", "describe", "orders")[0]["bytes"]
    return {
        "exact_slice_rows": len(records),
        "disk_bytes_read": bytes_read,
        "stream_bytes": stream_bytes,
        "percent_read": round(100 * bytes_read / stream_bytes, 2),
    }


def bytes_read_by(node: Millrace) -> int:
    return node.servers[1].proc_field("io", "read_bytes")
