"""Imports five years of rows beside live writers, restarts the node, and reads one month. Prints JSON.

Usage: python3 scripts/bench-backfill.py MILLRACE_BINARY [ROWS]

It works under TMPDIR and needs 250 bytes for each row (default: ten million).
"""

import json
import os
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import date, timedelta
from pathlib import Path
from subprocess import DEVNULL

from benchmarks.harness import Context, Failure, Json, Node

DAYS = [str(date(2020, 1, 1) + timedelta(days)) for days in range(1827)]
CLOCK = [f"{s // 3600:02}:{s // 60 % 60:02}:{s % 60:02}" for s in range(86_400)]
SINCE, UNTIL = "2022-07-01", "2022-08-01"
IDLE_WINDOWS = 3
ROWS = 10_000_000


def main() -> None:
    if len(sys.argv) not in (2, 3):
        sys.exit(__doc__)
    rows = int(sys.argv[2]) if sys.argv[2:] else ROWS
    with tempfile.TemporaryDirectory() as scratch:
        try:
            for result in measure(Context(sys.argv[1], Path(scratch)), rows):
                print(json.dumps(result), flush=True)
        except Failure as error:
            sys.exit(str(error))


def measure(context: Context, rows: int) -> Iterator[Json]:
    path, node = context.directory / "orders.csv", Node(context)
    month = generate(path, rows)
    with node.serving():
        node.call("stream", "create", "orders")
        with live_appends(node):
            yield measure_import(node, path)
    with node.serving() as pid:
        yield measure_slice(node, pid, month)


def live_p99_us(node: Node) -> int:
    """Commit latency of an open loop, over a window of two seconds."""
    result = node.call("bench", "tail", "--rate", "1000", "--seconds", "2", "--warm-up-seconds", "0")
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
def live_appends(node: Node) -> Iterator[None]:
    """Mixes about 200 current records a second into the imported stream."""
    stop = threading.Event()
    with node.running("append", "orders", stdout=DEVNULL) as process:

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


def measure_import(node: Node, path: Path) -> Json:
    idle, busy = [live_p99_us(node) for _ in range(IDLE_WINDOWS)], []
    began = time.monotonic()
    with node.running("import", str(path), "--stream", "orders", "--key", "id", "--event-time", "at") as job:
        while job.poll() is None and not node.call("pull", "orders", "--until", SINCE, "--limit", "1"):
            time.sleep(0.3)
        validation_seconds = time.monotonic() - began
        while job.poll() is None:
            busy.append(live_p99_us(node))
            cpu_seconds = cpu_seconds_of(job.pid)
        seconds = time.monotonic() - began
        rows = json.loads(job.communicate()[0])["imported"]
    if not busy:
        raise Failure(f"the import of {rows} rows ended before a commit latency was measured; use more rows")
    idle += [live_p99_us(node) for _ in range(IDLE_WINDOWS)]
    return {
        "rows": rows,
        "seconds": round(seconds, 1),
        "validation_seconds": round(validation_seconds, 1),
        "importer_cpu_seconds": cpu_seconds,
        "rows_per_second": round(rows / seconds),
        "live_p99_us": {"without": sorted(idle), "with": sorted(busy)},
        "median_p99_ratio": round(statistics.median(busy) / statistics.median(idle), 2),
    }


def measure_slice(node: Node, pid: int, month: list[str]) -> Json:
    # A start reloads idempotency ids in the background.
    before = -1
    while before != (before := bytes_read_by(pid)):
        time.sleep(1)
    records = node.call("pull", "orders", "--since", SINCE, "--until", UNTIL)
    bytes_read = bytes_read_by(pid) - before
    assert [",".join(json.loads(record["value"]).values()) for record in records] == month, "wrong slice"
    stream_bytes = node.call("stream", "describe", "orders")[0]["bytes"]
    return {
        "exact_slice_rows": len(records),
        "disk_bytes_read": bytes_read,
        "stream_bytes": stream_bytes,
        "percent_read": round(100 * bytes_read / stream_bytes, 2),
    }


def bytes_read_by(pid: int) -> int:
    return int(Path(f"/proc/{pid}/io").read_text().split("read_bytes:")[1].split()[0])


def cpu_seconds_of(pid: int) -> float:
    return sum(map(int, Path(f"/proc/{pid}/stat").read_text().split()[13:15])) / os.sysconf("SC_CLK_TCK")
