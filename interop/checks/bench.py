"""Kafka's performance tools against both brokers, and Millrace's memory at scale. Not part of `all`.

Each measurement has a new broker, the same client settings, and an unmeasured warm-up of a quarter of its
records. Clients and broker share the host, so compare the brokers' CPU seconds as well as the rates.
"""

import argparse
import os
import random
import re
import shutil
import time
from pathlib import Path
from typing import NamedTuple

from interop.apache import Kafka, tool
from interop.harness import (
    INSTALL_SECONDS,
    Context,
    Server,
    expect,
    expect_same,
    raise_open_file_limit,
    report_figures,
    run,
)
from interop.millrace import Millrace
from interop.wire import (
    LATEST,
    TIMEOUT_MS,
    Connection,
    Record,
    decode,
    encode,
    fetch_request,
    only,
    produce_request,
    succeeded,
)

SUITES: set[str] = set()
# The heap and collector of Kafka's start script.
BROKER_JVM = ("-Xms1g", "-Xmx1g", "-XX:+UseG1GC", "-XX:MaxGCPauseMillis=20")
CLIENT_JVM = ("-Xms512m", "-Xmx512m", "-XX:+UseSerialGC")
KAFKA_CONFIGS = {"Kafka flush.messages=1": {"flush.messages": 1}, "Kafka without fsync": {}}
SCALE = 1000
MEMORY_SAMPLES = 8


class Result(NamedTuple):
    produce_rate: float
    consume_rate: float
    produce_cpu: float
    consume_cpu: float
    peak_mib: float


def add_options(parser: argparse.ArgumentParser) -> None:
    option = parser.add_argument_group("bench").add_argument
    option("--millrace-only", action="store_true", help="do not run Kafka")
    option("--records", type=int, metavar="N", help="per measurement; default: 600000, or 20000 with --short")
    option("--record-bytes", type=int, default=1000, metavar="N", help="default: 1000")
    option("--partitions", type=int, nargs="*", default=[1, 64], metavar="N", help="default: 1 64")
    option("--producer", action="append", default=[], metavar="NAME=VALUE", help="a producer setting")
    option("--knob", action="append", default=[], metavar="NAME=VALUE", help="a knob of Millrace")
    option("--memory-seconds", type=int, metavar="N", help="default: 48, or 8 with --short; 0 skips it")


def check(context: Context) -> str:
    options = context.options
    records = options.records or (20_000 if context.short else 600_000)
    row("partitions, broker", "produced/s", "consumed/s", "produce CPU s", "consume CPU s", "peak RSS MiB")
    for partitions in options.partitions:
        ours = measure(context, "Millrace", partitions, records)
        for name in [] if options.millrace_only else KAFKA_CONFIGS:
            theirs = measure(context, name, partitions, records)
            row("     Millrace / that", *(f"{a / b:.2f}x" for a, b in zip(ours, theirs, strict=True)))
    figures = (
        f"{records:,} records of {options.record_bytes} bytes, {' '.join(['acks=all', *options.producer])}"
    )
    seconds = (8 if context.short else 48) if options.memory_seconds is None else options.memory_seconds
    return f"{figures}; {memory_at_scale(context, seconds)}" if seconds else figures


def measure(parent: Context, name: str, partitions: int, records: int) -> Result:
    with Context(parent.subdirectory("measurement"), parent.options) as context:
        broker = Kafka(context, BROKER_JVM) if name in KAFKA_CONFIGS else start_millrace(context)
        server = broker.server if isinstance(broker, Kafka) else broker.servers[1]
        connection = context.enter_context(Connection(broker.bootstrap))
        for topic, count in (("warm-up", records // 4), ("measured", records)):
            succeeded(connection.create_topic(topic, partitions, KAFKA_CONFIGS.get(name)))
            start = cpu_seconds(server)
            produced = produce(context, broker.bootstrap, topic, count)
            middle = cpu_seconds(server)
            consumed = consume(broker.bootstrap, topic, count)
            result = Result(
                produced, consumed, middle - start, cpu_seconds(server) - middle, mib(server, "VmHWM")
            )
            stored = sum(
                connection.list_offset(topic, index, LATEST)["offset"] for index in range(partitions)
            )
            expect(stored == count, f"{name} stored {stored} of {count} records")
    # Otherwise the write-back of unsynced data would slow the next measurement.
    shutil.rmtree(context.directory)
    row(f"{partitions:4} {name}", *map(format, result, (",.0f", ",.0f", ".2f", ".2f", ".0f")))
    report_figures(broker=name, partitions=partitions, **result._asdict())
    return result


def start_millrace(context: Context) -> Millrace:
    return Millrace(context, options=[f"--knob={knob}" for knob in context.options.knob], profile="release")


def produce(context: Context, bootstrap: str, topic: str, count: int) -> float:
    # With --record-size, the tool spends most of its time generating random bytes.
    payloads, size, generator = context.directory / "payloads", context.options.record_bytes, random.Random(0)
    payloads.write_text("\n".join(generator.randbytes(size).hex()[:size] for _ in range(1000)))
    output = run(
        *tool("ProducerPerformance", bootstrap, CLIENT_JVM),
        *("--topic", topic, "--num-records", count, "--payload-file", payloads, "--throughput", -1),
        *("--command-property", "acks=all", *context.options.producer),
        seconds=INSTALL_SECONDS,
    )
    return float(re.findall(r"([\d.]+) records/sec", output)[-1])


def consume(bootstrap: str, topic: str, count: int) -> float:
    """Records per second, without the time to join the group."""
    command = tool("ConsumerPerformance", bootstrap, CLIENT_JVM)
    output = run(*command, "--topic", topic, "--num-records", count, "--timeout", TIMEOUT_MS)
    lines = output.splitlines()
    figures = dict(zip(lines[0].split(", "), lines[-1].split(", "), strict=True))
    expect(int(figures["data.consumed.in.nMsg"]) == count, f"expected {count} records:\n{output}")
    return float(figures["fetch.nMsg.sec"])


def memory_at_scale(context: Context, seconds: int) -> str:
    """Each connection waits at the end of its own partition, and each round writes to all partitions."""
    raise_open_file_limit()
    node, topic = start_millrace(context), "wide"
    idle = mib(node.servers[1], "VmRSS")
    writer, *readers = (context.enter_context(Connection(node.bootstrap)) for _ in range(SCALE + 1))
    succeeded(writer.create_topic(topic, SCALE))
    value = random.randbytes(context.options.record_bytes)
    request = produce_request(topic, dict.fromkeys(range(SCALE), encode([Record(None, value)])))
    samples: list[str] = []
    started, offset = time.monotonic(), 0
    while len(samples) < MEMORY_SAMPLES:
        for partition, reader in enumerate(readers):
            reader.send("Fetch", **fetch_request(topic, {partition: offset}), max_wait_ms=TIMEOUT_MS)
        for result in only(writer.call("Produce", **request), "responses")["partition_responses"]:
            succeeded(result)
        for reader in readers:
            batches = succeeded(only(reader.receive(), "responses", "partitions"))["records"]
            expect_same(f"offset {offset}", [record.value for record in decode(batches, offset)], [value])
        offset += 1
        if (elapsed := time.monotonic() - started) >= seconds * (len(samples) + 1) / MEMORY_SAMPLES:
            samples.append(f"{mib(node.servers[1], 'VmRSS'):.0f}")
    return (
        f"Millrace's RSS is {idle:.0f} MiB idle and {', '.join(samples)} MiB over {elapsed:.0f} s "
        f"with {SCALE:,} partitions and connections ({offset * SCALE:,} records)"
    )


def cpu_seconds(server: Server) -> float:
    user, system = Path(f"/proc/{server.process.pid}/stat").read_text().rpartition(")")[2].split()[11:13]
    return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")


def mib(server: Server, field: str) -> float:
    return (
        int(re.findall(rf"{field}:\s*(\d+)", Path(f"/proc/{server.process.pid}/status").read_text())[0])
        / 1024
    )


def row(name: str, *cells: str) -> None:
    print(f"{name:28}" + "".join(f"{cell:>15}" for cell in cells), flush=True)
