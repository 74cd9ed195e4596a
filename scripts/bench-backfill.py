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
from subprocess import DEVNULL, PIPE, Popen, check_output
from typing import Any

DAYS = [str(date(2020, 1, 1) + timedelta(days)) for days in range(1827)]
CLOCK = [f"{s // 3600:02}:{s // 60 % 60:02}:{s % 60:02}" for s in range(86_400)]
SINCE, UNTIL = "2022-07-01", "2022-08-01"
IDLE_WINDOWS = 3


class Node:
    def __init__(self, binary: str, directory: Path) -> None:
        self.binary, self.directory = binary, directory

    def command(self, *args: str) -> list[str]:
        return [self.binary, *args, "-o", "json", "--dir", str(self.directory)]

    def call(self, *args: str) -> list[Any]:
        return [json.loads(line) for line in check_output(self.command(*args)).splitlines()]

    @contextmanager
    def running(self, *args: str, stdout: int = PIPE) -> Iterator[Popen[bytes]]:
        with Popen(self.command(*args), stdin=PIPE, stdout=stdout, bufsize=0) as process:
            try:
                yield process
            finally:
                process.kill()

    @contextmanager
    def serving(self) -> Iterator[int]:
        with self.running("serve", "--listen", "127.0.0.1:0") as process:
            if not (process.stdout and process.stdout.readline()):
                sys.exit("the node did not start")
            yield process.pid

    def live_p99_us(self) -> int:
        """Commit latency of an open loop, over a window of two seconds."""
        result = self.call("bench", "tail", "--rate", "1000", "--seconds", "2", "--warm-up-seconds", "0")
        return int(result[0]["commit"]["p99_us"])


def main(binary: str, rows: str = "10000000") -> None:
    with tempfile.TemporaryDirectory() as scratch:
        path, node = Path(scratch, "orders.csv"), Node(binary, Path(scratch, "node"))
        month = generate(path, int(rows))
        with node.serving():
            node.call("stream", "create", "orders")
            with live_appends(node):
                print(json.dumps(measure_import(node, path)), flush=True)
        with node.serving() as pid:
            print(json.dumps(measure_slice(node, pid, month)))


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


def measure_import(node: Node, path: Path) -> dict[str, Any]:
    idle, busy = [node.live_p99_us() for _ in range(IDLE_WINDOWS)], []
    began = time.monotonic()
    with node.running("import", str(path), "--stream", "orders", "--key", "id", "--event-time", "at") as job:
        while job.poll() is None and not node.call("pull", "orders", "--until", SINCE, "--limit", "1"):
            time.sleep(0.3)
        validation_seconds = time.monotonic() - began
        while job.poll() is None:
            busy.append(node.live_p99_us())
            cpu_seconds = cpu_seconds_of(job.pid)
        seconds = time.monotonic() - began
        rows = json.loads(job.communicate()[0])["imported"]
    idle += [node.live_p99_us() for _ in range(IDLE_WINDOWS)]
    return {
        "rows": rows,
        "seconds": round(seconds, 1),
        "validation_seconds": round(validation_seconds, 1),
        "importer_cpu_seconds": cpu_seconds,
        "rows_per_second": round(rows / seconds),
        "live_p99_us": {"without": sorted(idle), "with": sorted(busy)},
        "median_p99_ratio": round(statistics.median(busy) / statistics.median(idle), 2),
    }


def measure_slice(node: Node, pid: int, month: list[str]) -> dict[str, Any]:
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


if __name__ == "__main__":
    if len(sys.argv) not in (2, 3):
        sys.exit(__doc__)
    main(*sys.argv[1:])
