"""A table of 20 million rows fits 512 MB, and equals a model after kills and damage to the node's copy.

The node has a small log cache, and the damage is flipped bytes. Needs GNU time.
"""

import json
import random
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from statistics import median

from interop.api.curl import Curl, Json
from interop.harness import Context, expect, expect_same, report_figures, run, wait_until
from interop.millrace import Millrace

SUITES = {"quick", "all"}
TABLE = "rows"
# The second is about the largest table that a client loads.
SIZES = (1_000, 40_000, 1_000_000, 20_000_000)
SHORT_SIZES = (1_000, 80_000)
MEMORY_BYTES_MAX = 512_000_000
# The default would give a quarter of that to the log's cache.
SMALL_CACHE = f"--knob=tail_bytes_max={16 << 20}"
BATCH_ROWS = 10_000


class Table:
    """A node with a table of numbered rows, and the model of that table."""

    def __init__(self, context: Context) -> None:
        profile = "dev" if context.short else "release"
        self.node = Millrace(context, gateway=False, api=True, profile=profile, options=[SMALL_CACHE])
        self.curl = Curl([self.node.api[1]])
        self.curl.call("create-stream", {"name": TABLE, "is_table": True})
        self.size = self.kills = self.peak_bytes = 0
        # None is a delete.
        self.changed: dict[int, str | None] = {}

    def grow(self, size: int) -> None:
        for start in range(self.size, size, BATCH_ROWS):
            self.write(range(start, min(start + BATCH_ROWS, size)))
        self.size = size

    def change(self) -> None:
        for _ in range(20):
            numbers = random.sample(range(self.size), min(self.size // 100, 2000))
            self.changed |= {number: random.choice([None, str(random.random())]) for number in numbers}
            self.write(numbers)

    def write(self, numbers: Iterable[int]) -> None:
        def write_of(number: int) -> Json:
            value = self.value(number)
            return {"table": TABLE, "key": key(number), **({"value": value} if value else {"delete": True})}

        response = self.curl.call("transact", {"writes": list(map(write_of, numbers))})
        expect(response["committed"], f"a write failed: {response}")

    def value(self, number: int) -> str | None:
        return self.changed.get(number, f"{number * 0x9E3779B97F4A7C15:040x}")

    def expect_rows(self, start: int, count: int) -> None:
        model = ((key(number), value) for number in range(start, self.size) if (value := self.value(number)))
        expect_same("rows", islice(self.scan(key(start), count), count), islice(model, count))

    def scan(self, begin: str, limit: int) -> Iterator[tuple[str, str]]:
        while True:
            query = {"table": TABLE, "begin": begin, "limit": limit}
            (result,) = self.curl.call("read", {"reads": [query]})["results"]
            yield from ((row["key"], row["value"]) for row in result["rows"])
            if not result["more"]:
                return
            begin = result["rows"][-1]["key"] + "\0"

    def kill(self) -> None:
        self.peak_bytes = max(self.peak_bytes, int(self.node.servers[1].memory_mib("VmHWM") * 2**20))
        self.kills += 1
        self.node.kill(1)


def check(context: Context) -> str:
    table = Table(context)
    for size in SHORT_SIZES if context.short else SIZES:
        table.grow(size)
        table.expect_rows(size - 1, 1)
        first_get = measure_first_get(table)
        with ThreadPoolExecutor(1) as pool:
            changing = pool.submit(table.change)
            time.sleep(0.1)
            table.kill()
            table.node.restart(1)
            changing.result()
        for start in random.sample(list(table.changed), 50):
            table.expect_rows(start, 100)
    flipped = flip_bytes(table)
    table.expect_rows(0, table.size + 1)
    expect("table_cache" in table.node.servers[1].output(), "the node has not noticed the damage")
    table.kill()
    expect(table.peak_bytes <= MEMORY_BYTES_MAX, f"the node has taken {table.peak_bytes:,} bytes")
    return (
        f"{table.size:,} rows equal the model after {table.kills - 1} kills and {flipped} flipped bytes; "
        f"the node's peak memory is {table.peak_bytes / 1e6:.0f} MB; a first get takes {first_get}"
    )


def measure_first_get(table: Table) -> str:
    """Of a whole process. GNU time reports its memory without that of the Python that started it."""
    times_ms, sizes_mb = [], []
    for number in random.sample(range(table.size - 1000, table.size), 9):
        command, began = table.node.command("table", "get", TABLE, key(number), "-ojson"), time.monotonic()
        row, *_, kib = run("time", "--format=%M", *command, with_stderr=True).splitlines()
        times_ms.append((time.monotonic() - began) * 1000)
        sizes_mb.append(int(kib) * 1024 / 1e6)
        expect(json.loads(row)["value"] == table.value(number), f"row {number} is {row}")
    report_figures(rows=table.size, ms=median(times_ms), mb=max(sizes_mb))
    return f"{median(times_ms):.0f} ms and {max(sizes_mb):.0f} MB"


def flip_bytes(table: Table) -> int:
    """In the middle of each of the engine's data files, while the node is down."""

    # A manifest after the first one lists a data file.
    wait_until("a flush", lambda: list(table.node.directory.glob("node-1/tables/*/v[1-9]*")))
    time.sleep(1)
    table.kill()
    files = table.node.directory.glob("node-1/tables/*/tables/*")
    damaged = [file for file in files if file.stat().st_size]
    for file in damaged:
        data = bytearray(file.read_bytes())
        data[len(data) // 2] ^= 0xFF
        file.write_bytes(data)
    table.node.restart(1)
    return len(damaged)


def key(number: int) -> str:
    return f"row/{number:08}"
