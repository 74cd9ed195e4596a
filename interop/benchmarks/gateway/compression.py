"""JSON that the producer compresses with zstd, on both brokers, and Millrace's memory.

Kafka does not fsync. Its disk bytes are its segments; Millrace's are what its commits wrote, with padding.
"""

import json
import random
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from kafka.record.memory_records import MemoryRecords

from interop.apache import Kafka, java
from interop.benchmarks.gateway import CLIENT_JVM, MILLRACE, broker_names, new_broker
from interop.benchmarks.runs import Figures
from interop.harness import HANG_SECONDS, Context, expect, run
from interop.wire import Connection, Record, encode, succeeded

TOPIC = "events"
PRODUCER = ("acks=all", "compression.type=zstd", "batch.size=131072", "linger.ms=10")
# With Millrace, only the client's JVM needs it.
WARM_UP_SECONDS = {MILLRACE: 20, "Kafka": 60}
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


def measure(context: Context) -> Iterator[Figures]:
    count, file = context.options.records or (5000 if context.short else 400_000), context.directory / TOPIC
    generator = random.Random(0)
    size = file.write_text("".join(f"{event(generator, number)}\n" for number in range(count)))
    print(f"events of {size // count} bytes")
    for name in broker_names(context, ["Kafka"]):
        yield measure_broker(context, name, file, count)
    for shape in SHAPES:
        figures = memory(context, *shape)
        yield figures
        peak = figures["peak_mib"]
        expect(peak <= LIMIT_MIB, f"memory grew by {peak:.0f} MiB, above the stated {LIMIT_MIB} MiB")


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


def measure_broker(parent: Context, name: str, file: Path, count: int) -> Figures:
    warm_up, seconds = (0, 2) if parent.short else (WARM_UP_SECONDS[name], MEASURED_SECONDS)
    with new_broker(parent, name) as (context, broker, server):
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
    *lines, catch_up_rate = output.splitlines()
    rounds = [Round(*json.loads(line)) for line in lines]
    measured = [one for one in rounds if one.started >= warm_up]
    expect(measured, f"{name}: a round took over {seconds} s; lower --records")
    per_record = Round(*(sum(column) / len(measured) / count for column in zip(*measured, strict=True)))
    return dict(
        broker=name,
        disk_bytes=disk / len(rounds) / count,
        fetched_bytes=per_record.fetched_bytes,
        produce_rate=1 / per_record.produce_seconds,
        consume_rate=1 / per_record.consume_seconds,
        catch_up_rate=float(catch_up_rate),
        produce_cpu_us=1e6 * per_record.produce_cpu,
        consume_cpu_us=1e6 * per_record.consume_cpu,
    )


def memory(parent: Context, count: int, size: int) -> Figures:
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

    with new_broker(parent, MILLRACE) as (context, node, server), ThreadPoolExecutor(clients) as pool:
        connections = [context.enter_context(Connection(node.bootstrap)) for _ in range(clients)]
        connections[0].create_ready_topic(TOPIC, clients)
        idle = server.memory_mib("VmRSS")
        figures: Figures = {"records": count}
        for name, phase in (("produce_mib", produce), ("peak_mib", fetch)):
            list(pool.map(phase, connections, range(clients)))
            figures[name] = server.memory_mib("VmHWM") - idle
    return figures
