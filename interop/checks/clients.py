"""Six clients produce with each codec, consume in a group and resume; Kafka's tools; native round trips.

The clients are kcat, confluent-kafka, kafka-python, KafkaJS, franz-go and the Java client.
"""

import json
import re
from functools import partial

from interop.apache import java, tool
from interop.drivers import Confluent, Driver, FranzGo, Java, KafkaJs, KafkaPython, Kcat, line
from interop.harness import Context, expect, expect_same, run
from interop.millrace import Millrace
from interop.wire import Connection, succeeded

SUITES = {"quick", "all"}
PARTITIONS = 3
ROWS = 200


def check(context: Context) -> str:
    millrace = Millrace(context, 1 if context.short else 3)
    drivers: list[type[Driver]] = [Kcat, Confluent, KafkaPython]
    if not context.short:
        drivers += [KafkaJs, FranzGo, Java]
    counts = [f"{driver.name} {round_trip(driver(millrace.bootstrap)):,}" for driver in drivers]
    tools = "" if context.short else f"; Java tools and the CLI agree on a lag of {administer(millrace)}"
    return f"exact records: {', '.join(counts)}, native {native(millrace)}{tools}"


def round_trip(driver: Driver) -> int:
    with Connection(driver.bootstrap) as connection:
        succeeded(connection.create_topic(driver.topic, PARTITIONS))
    sent: list[str] = []
    consumed: list[str] = []
    # The second consumer must resume at the offsets of the first.
    for codecs in (driver.codecs[:-1], driver.codecs[-1:]):
        for codec in codecs:
            rows = [(f"key-{n % 23}", f"{codec} {n} é." * (n % 40)) for n in range(ROWS)]
            driver.produce(codec, rows)
            sent += [f"codec={codec}\t{key}\t{value or 'NULL'}" for key, value in rows]
        consumed += driver.consume(len(codecs) * ROWS)
    with Connection(driver.bootstrap) as connection:
        stored = [
            line(record.timestamp, partition, record.offset, record.headers, record.key, record.value)
            for partition in range(PARTITIONS)
            for record in connection.read(driver.topic, partition)
        ]
    contents = [entry.split("\t", 3)[3] for entry in stored]
    expect_same(f"{driver.name} stored, by key", by_second_column(contents), by_second_column(sent))
    expect_same(f"{driver.name} consumed, by partition", by_second_column(consumed), stored)
    return len(stored)


def native(millrace: Millrace) -> int:
    kcat = Kcat(millrace.bootstrap, topic="from-kcat")
    for stream in ("orders", "payments"):
        millrace.cli("stream", "create", stream)
    millrace.cli("txn", stdin="put orders a 1\nappend payments 2\ndelete orders a\ncommit\n")
    millrace.cli("append", "orders", "3", "--key", "b", "--header", "h=v")
    streams = {"orders": ["0||a|1", "1||a|NULL", "2|h=v|b|3"], "payments": ["0||NULL|2"]}
    for stream, expected in streams.items():
        output = run(*kcat.command(), "-C", "-e", "-t", stream, "-f", r"%o|%h|%k|%s\n")
        expect_same(f"kcat reads {stream}", output.splitlines(), expected)

    kcat.produce("none", [("a", "1"), ("a", ""), ("", "2")])
    pulled = [json.loads(entry) for entry in millrace.cli("pull", kcat.topic, "-o", "json").splitlines()]
    records = [(r["offset"], r["op"], r["key"], r["value"]) for r in pulled]
    expect_same("pull", records, [(0, "put", "a", "1"), (1, "delete", "a", ""), (2, "append", "", "2")])
    expect(all(record["headers"] == [["codec", "none"]] for record in pulled), f"pulled headers: {pulled}")
    return sum(map(len, streams.values())) + len(pulled)


def administer(millrace: Millrace) -> int:
    """Returns the lag after a reset."""
    name, bootstrap, lag = "tools", millrace.bootstrap, 37
    topics = partial(run, *tool("TopicCommand", bootstrap))
    configs = partial(
        run, *java("kafka.admin.ConfigCommand"), "--bootstrap-server", bootstrap, "--topic", name
    )
    groups = partial(run, *tool("consumer.group.ConsumerGroupCommand", bootstrap))
    client = Confluent(bootstrap, topic=name)

    topics("--create", "--topic", name, "--partitions", 1, "--config", "retention.ms=86400000")
    client.produce("none", [("key", str(n)) for n in range(ROWS)])
    consumed = client.consume(ROWS)
    groups("--reset-offsets", "--group", name, "--topic", name, "--shift-by", -lag, "--execute")
    expect_match(groups("--describe", "--group", name), rf"{name} +{name} +0 +{ROWS - lag} +{ROWS} +{lag} ")
    expect_match(millrace.cli("kafka", "groups"), rf"{name}\b.*\b{lag}\b")
    expect_same("after the reset", client.consume(lag), consumed[-lag:])

    topics("--alter", "--topic", name, "--partitions", 4)
    expect_match(topics("--describe", "--topic", name), r"PartitionCount: 4\b.*retention.ms=86400000")
    configs("--alter", "--add-config", "max.message.bytes=5000", "--delete-config", "retention.ms")
    settings = re.findall(r"(\S+) sensitive=", configs("--describe"))
    expect_same("the topic's configuration", settings, ["max.message.bytes=5000"])

    for command, flag in ((groups, "--group"), (topics, "--topic")):
        before = set(command("--list").split())
        command("--delete", flag, name)
        expect_same(f"--delete {flag}", before - set(command("--list").split()), [name])
    return lag


def by_second_column(lines: list[str]) -> list[str]:
    return sorted(lines, key=lambda entry: entry.split("\t")[1])


def expect_match(output: str, pattern: str) -> None:
    expect(re.search(pattern, output), f"expected {pattern!r} in:\n{output}")
