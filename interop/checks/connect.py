"""Distributed Kafka Connect copies a file over kills of its worker and nodes, and over compaction.

The compacted topics are Connect's internal ones.
"""

import time
from typing import Any

from interop.connect import SEGMENT_BYTES, STORES, Worker
from interop.harness import Context, expect, expect_same, wait_until
from interop.millrace import Millrace
from interop.wire import LATEST, Connection, Record, encode, succeeded

LINES_PER_STEP = 10_000


def check(context: Context) -> str:
    cluster = Millrace(context, 3)
    worker = FileWorker(context, cluster.bootstrap)
    # The second configuration makes the first obsolete.
    for revision in (1, 2):
        worker.configure("source", "FileStreamSource", file=worker.source, topic="lines", revision=revision)
    worker.configure("sink", "FileStreamSink", file=worker.sink, topics="lines")
    worker.start_copying()
    worker.finish_copying()

    cluster.wait_until_replicated()
    worker.start_copying()
    cluster.kill(1)
    worker.append()
    worker.finish_copying()
    cluster.restart(1)

    worker.start_copying()
    worker.server.kill()
    worker.append()
    worker.server.start()
    worker.finish_copying()
    # Connect delivers at least once: it repeats lines after its last stored offset.
    before = worker.copied()
    expect_same("the sink without repeats", dict.fromkeys(before), worker.lines)

    state = worker.state()
    worker.server.kill()
    gaps = [f"{store} {compact(cluster.bootstrap, f'connect-{store}')}" for store in STORES]
    cluster.wait_until_replicated()
    cluster.kill(2)
    cluster.restart(2)
    worker.server.start()
    expect_same("connectors and offsets after compaction", worker.state(), state)
    worker.append()
    worker.finish_copying()
    expect_same("the sink after compaction", worker.copied(), before + worker.lines[-LINES_PER_STEP:])
    return (
        f"{len(worker.lines):,} lines in order over 2 worker kills and 2 node kills, "
        f"{len(worker.copied()) - len(worker.lines):,} repeated, none after compaction; "
        f"offsets missing in Connect's own records: {', '.join(gaps)}"
    )


def compact(bootstrap: str, topic: str) -> str:
    """Appends filler, which Connect ignores, until compaction has removed some of Connect's records."""
    key = b'["filler",{}]'
    filler = [Record(key, b"{}".ljust(SEGMENT_BYTES // 2)), Record(key, None)]
    with Connection(bootstrap) as connection:
        before = connection.read(topic)
        end = before[-1].offset + 1

        def survivors() -> list[Record] | None:
            now = int(time.time() * 1000)
            succeeded(connection.produce(topic, 0, encode(r._replace(timestamp=now) for r in filler)))
            kept = [record for record in connection.read(topic) if record.offset < end]
            return kept if len(kept) == len({record.key for record in kept}) else None

        kept = wait_until(f"compaction of {topic}", survivors, pause=1)
    latest = sorted({record.key: record for record in before}.values(), key=lambda record: record.offset)
    expect_same(f"{topic} after compaction", kept, latest)
    expect(len(kept) < end, f"{topic} had no obsolete record")
    return f"{end - len(kept)} of {end}"


class FileWorker(Worker):
    def __init__(self, context: Context, bootstrap: str) -> None:
        super().__init__(context, bootstrap)
        directory = context.subdirectory("files")
        self.source, self.sink = directory / "source.txt", directory / "sink.txt"
        self.source.touch()
        self.sink.touch()
        self.lines: list[str] = []

    def append(self) -> None:
        lines = [f"line {len(self.lines) + number}" for number in range(LINES_PER_STEP)]
        self.lines += lines
        with self.source.open("a") as source:
            source.write("\n".join(lines) + "\n")

    def start_copying(self) -> None:
        size = self.sink.stat().st_size
        self.append()
        self.server.wait_until("the first new line", lambda: self.sink.stat().st_size > size)

    def finish_copying(self) -> None:
        """Waits until both connectors have stored the offset of the last line."""
        self._wait_for_offset("source", {"position": self.source.stat().st_size})
        with Connection(self.bootstrap.split(",")[-1]) as connection:
            end = succeeded(connection.list_offset("lines", 0, LATEST))["offset"]
        self._wait_for_offset("sink", {"kafka_offset": end})

    def copied(self) -> list[str]:
        return self.sink.read_text().splitlines()

    def state(self) -> list[Any]:
        parts = ("config", "tasks", "offsets", "topics")
        return [self.request("GET", f"{name}/{part}") for name in ("source", "sink") for part in parts]

    def _wait_for_offset(self, name: str, offset: dict[str, int]) -> None:
        def stored() -> bool:
            return [entry["offset"] for entry in self.request("GET", f"{name}/offsets")["offsets"]] == [
                offset
            ]

        wait_until(f"the {name}'s offset {offset}", stored, pause=0.5)
