"""JSON that the producer compresses with zstd, on both brokers, and Millrace's memory. Not part of `all`.

Kafka does not fsync. Its disk bytes are its segments; Millrace's are what its commits wrote, with padding.
"""

import json
import random
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from kafka.record.memory_records import MemoryRecords

from interop.apache import Kafka, java
from interop.checks.bench import BROKER_JVM, CLIENT_JVM, mib, row, start_millrace
from interop.harness import HANG_SECONDS, Context, expect, report_figures, run
from interop.wire import Connection, Record, encode, succeeded

SUITES: set[str] = set()
TOPIC = "events"
PRODUCER = ("acks=all", "compression.type=zstd", "batch.size=131072", "linger.ms=10")
# With Millrace, only the client's JVM needs it.
WARM_UP_SECONDS = {"Millrace": 20, "Kafka": 60}
MEASURED_SECONDS = 12
# The number and the size of the records in a batch of 20 to 30 MiB.
SHAPES = ((30, 1 << 20), (200_000, 100))
# The totals in docs/src/kafka.md: requests, records being committed, one commit, fetch responses, records
# kept between fetches, and the log's cache.
LIMIT_MIB = 128 + 64 + 48 + 64 + 64 + 128


class Round(NamedTuple):
    started: float
    produce_seconds: float
    consume_seconds: float
    produce_cpu: float
    consume_cpu: float
    fetched_bytes: float


def check(context: Context) -> str:
    count, file = context.options.records or (5000 if context.short else 400_000), context.directory / TOPIC
    generator = random.Random(0)
    size = file.write_text("".join(f"{event(generator, number)}\n" for number in range(count)))
    row(
        "per record",
        "disk bytes",
        "fetched bytes",
        "produced/s",
        "consumed/s",
        "old consumed/s",
        "produce CPU us",
        "consume CPU us",
    )
    ours = measure(context, "Millrace", file, count)
    if not context.options.millrace_only:
        theirs = measure(context, "Kafka", file, count)
        row("Millrace / Kafka", *(f"{ours[name] / theirs[name]:.2f}x" for name in ours))
    peak = max(memory(context, *shape) for shape in SHAPES)
    expect(peak <= LIMIT_MIB, f"memory grew by {peak:.0f} MiB, above the stated {LIMIT_MIB} MiB")
    return f"events of {size // count} bytes; memory grew by {peak:.0f} of the stated {LIMIT_MIB} MiB"


def event(generator: random.Random, number: int) -> str:
    page = generator.choice(["search", "product", "basket", "payment"])
    return json.dumps(
        {
            "sequence": number,
            "received_at_ms": 1_800_000_000_000 + 3 * number,
            "request": {
                "method": "GET",
                "path": f"/shop/{page}/{generator.randrange(1000)}",
                "protocol": "HTTP/2",
            },
            "response": {
                "status": generator.choice([200, 200, 304, 404]),
                "duration_ms": generator.randrange(200),
            },
            "visitor": {"id": generator.randrange(100_000), "language": generator.choice(["en", "fr", "pt"])},
            "server": {
                "name": f"web-{generator.randrange(8)}",
                "application": "storefront",
                "release": "2.31.0",
            },
        }
    )


def measure(parent: Context, name: str, file: Path, count: int) -> dict[str, float]:
    warm_up, seconds = (0, 2) if parent.short else (WARM_UP_SECONDS[name], MEASURED_SECONDS)
    with Context(parent.subdirectory("measurement"), parent.options) as context:
        broker = Kafka(context, BROKER_JVM) if name == "Kafka" else start_millrace(context)
        server = broker.server if isinstance(broker, Kafka) else broker.servers[1]
        context.enter_context(Connection(broker.bootstrap)).create_ready_topic(TOPIC)
        output = run(
            *java(str(Path(__file__).with_name("CompressedJson.java")), CLIENT_JVM),
            *(broker.bootstrap, TOPIC, file, warm_up + seconds, server.process.pid),
            *(*PRODUCER, *context.options.producer),
        )
        if isinstance(broker, Kafka):
            disk = sum(segment.stat().st_size for segment in context.directory.rglob(f"{TOPIC}-0/*.log"))
        else:
            disk = json.loads(broker.cli("status", "-o", "json"))["disk"]["log"]["bytes_written"]
    shutil.rmtree(context.directory)
    *lines, catch_up_rate = output.splitlines()
    rounds = [Round(*json.loads(line)) for line in lines]
    measured = [one for one in rounds if one.started >= warm_up]
    expect(measured, f"{name}: a round took over {seconds} s; lower --records")
    per_record = Round(*(sum(column) / len(measured) / count for column in zip(*measured, strict=True)))
    figures = dict(
        disk_bytes=disk / len(rounds) / count,
        fetched_bytes=per_record.fetched_bytes,
        produce_rate=1 / per_record.produce_seconds,
        consume_rate=1 / per_record.consume_seconds,
        catch_up_rate=float(catch_up_rate),
        produce_cpu_us=1e6 * per_record.produce_cpu,
        consume_cpu_us=1e6 * per_record.consume_cpu,
    )
    row(name, *(f"{figure:,.2f}" for figure in figures.values()))
    report_figures(broker=name, **figures)
    return figures


def memory(parent: Context, count: int, size: int) -> float:
    """The MiB by which a new node grows when each client writes a batch of zeros and reads it."""
    batch, clients = encode([Record(None, bytes(size))] * count, "zstd"), 2 if parent.short else 32

    def produce(connection: Connection, partition: int) -> None:
        succeeded(connection.produce(TOPIC, partition, batch))

    def fetch(connection: Connection, partition: int) -> None:
        offset, deadline = 0, time.monotonic() + HANG_SECONDS
        # A consumer also asks again after a read that timed out.
        while offset < count:
            expect(time.monotonic() < deadline, f"partition {partition}: no record at {offset}")
            fetched = connection.fetch(TOPIC, partition, offset, max_wait_ms=500)["records"]
            offset = max((part.next_offset for part in MemoryRecords(bytes(fetched or b""))), default=offset)

    with (
        Context(parent.subdirectory("memory"), parent.options) as context,
        ThreadPoolExecutor(clients) as pool,
    ):
        node = start_millrace(context)
        connections = [context.enter_context(Connection(node.bootstrap)) for _ in range(clients)]
        connections[0].create_ready_topic(TOPIC, clients)
        idle, peaks = mib(node.servers[1], "VmRSS"), []
        for phase in (produce, fetch):
            list(pool.map(phase, connections, range(clients)))
            peaks.append(mib(node.servers[1], "VmHWM") - idle)
            print(f"{phase.__name__} {clients} batches of {count:,} records: {peaks[-1]:.0f} MiB")
    report_figures(records=count, produce_mib=peaks[0], peak_mib=peaks[1])
    return peaks[1]
