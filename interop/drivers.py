"""Each client library behind one interface, with its default settings where possible."""

import re
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from contextlib import closing
from itertools import islice
from typing import Any

import confluent_kafka
import kafka

from interop import install
from interop.apache import tool
from interop.harness import HANG_SECONDS, Argument, expect, run
from interop.wire import CODECS

# Keys and values; an empty value is sent as null.
Rows = Sequence[tuple[str, str]]


class Driver(ABC):
    """A client of one topic, and of the group with the same name."""

    name: str
    codecs: Sequence[str] = CODECS

    def __init__(self, bootstrap: str, settings: Mapping[str, Any] | None = None, topic: str = "") -> None:
        self.bootstrap, self.settings, self.topic = bootstrap, dict(settings or {}), topic or self.name

    @abstractmethod
    def produce(self, codec: str, rows: Rows) -> None:
        """Writes the rows, each with the header codec=CODEC."""

    @abstractmethod
    def consume(self, count: int) -> list[str]:
        """Joins the group, reads `count` records, commits and leaves. Returns a `line` for each."""


class Confluent(Driver):
    name = "confluent-kafka"

    def produce(self, codec: str, rows: Rows) -> None:
        producer = self.producer({"compression.type": codec})
        errors: list[object] = []
        for key, value in rows:
            producer.produce(
                self.topic,
                value or None,
                key,
                headers={"codec": codec},
                on_delivery=lambda error, _: errors.append(error),
            )
        expect(producer.flush(HANG_SECONDS) == 0 and not any(errors), f"{self.name}: {set(errors)}")

    def consume(self, count: int) -> list[str]:
        with closing(self.consumer({})) as consumer:
            consumer.subscribe([self.topic])
            messages: list[Any] = consumer.consume(count, HANG_SECONDS)
            errors = [message.error() for message in messages if message.error()]
            expect(not errors, f"{self.name}: {errors}")
            consumer.commit(asynchronous=False)
        return [
            line(m.timestamp()[1], m.partition(), m.offset(), m.headers(), m.key(), m.value())
            for m in messages
        ]

    def producer(self, settings: Mapping[str, Any]) -> confluent_kafka.Producer:
        return confluent_kafka.Producer(self._settings({"enable.idempotence": True, **settings}))

    def consumer(self, settings: Mapping[str, Any]) -> confluent_kafka.Consumer:
        group = {"group.id": self.topic, "auto.offset.reset": "earliest", "check.crcs": True}
        return confluent_kafka.Consumer(self._settings({**group, **self.settings, **settings}))

    def _settings(self, settings: dict[str, Any]) -> dict[str, Any]:
        return {"bootstrap.servers": self.bootstrap, "log_level": 2} | self.settings | settings


class KafkaPython(Driver):
    name = "kafka-python"

    def produce(self, codec: str, rows: Rows) -> None:
        compression, headers = None if codec == "none" else codec, [("codec", codec.encode())]
        producer = kafka.KafkaProducer(bootstrap_servers=self.bootstrap, compression_type=compression)
        try:
            sent = [
                producer.send(self.topic, value.encode() or None, key.encode(), headers)
                for key, value in rows
            ]
            for future in sent:
                future.get(HANG_SECONDS)
        finally:
            producer.close(HANG_SECONDS)

    def consume(self, count: int) -> list[str]:
        consumer = kafka.KafkaConsumer(
            self.topic,
            bootstrap_servers=self.bootstrap,
            group_id=self.topic,
            auto_offset_reset="earliest",
            consumer_timeout_ms=HANG_SECONDS * 1000,
        )
        with closing(consumer):
            records = list(islice(consumer, count))
            consumer.commit()
        return [line(r.timestamp, r.partition, r.offset, r.headers, r.key, r.value) for r in records]


class Kcat(Driver):
    name = "kcat"

    def produce(self, codec: str, rows: Rows) -> None:
        options = ("-P", "-t", self.topic, "-K\t", "-z", codec, "-H", f"codec={codec}", "-d", "msg")
        log = run(*self.command(), *options, stdin=text(rows), with_stderr=True)
        # librdkafka falls back to no compression if the broker lacks certain request versions.
        expect(codec == "none" or f", {codec})" in log, f"kcat did not compress with {codec}")

    def consume(self, count: int) -> list[str]:
        options = ("-X", "auto.offset.reset=earliest", "-c", count, "-f", r"%T\t%p\t%o\t%h\t%k\t%s\n")
        return run(*self.command(), *options, "-G", self.topic, self.topic).splitlines()

    def command(self) -> list[Argument]:
        return [*install.kcat(), "-b", self.bootstrap, "-Z"]


class Java(Driver):
    name = "java"

    def produce(self, codec: str, rows: Rows) -> None:
        reader = flags("--reader-property", {"parse.key": True, "parse.headers": True, "null.marker": "NULL"})
        lines = text((f"codec:{codec}", key, value or "NULL") for key, value in rows)
        run(*self.command("ConsoleProducer"), "--compression-codec", codec, *reader, stdin=lines)

    def consume(self, count: int) -> list[str]:
        shown = {f"print.{field}": True for field in ("timestamp", "partition", "offset", "headers", "key")}
        output = run(
            *self.command("consumer.ConsoleConsumer"),
            *("--group", self.topic, "--from-beginning", "--max-messages", count),
            *flags("--formatter-property", {**shown, "null.literal": "NULL"}),
        )
        return re.sub("CreateTime:|Partition:|Offset:", "", output).replace("codec:", "codec=").splitlines()

    def command(self, name: str) -> list[Argument]:
        return [
            *tool(name, self.bootstrap),
            "--topic",
            self.topic,
            *flags("--command-property", self.settings),
        ]


class Program(Driver):
    """A program that takes `produce BOOTSTRAP TOPIC CODEC`, with tab-separated rows on stdin, or
    `consume BOOTSTRAP TOPIC COUNT`."""

    @abstractmethod
    def command(self) -> list[Argument]: ...

    def produce(self, codec: str, rows: Rows) -> None:
        run(*self.command(), "produce", self.bootstrap, self.topic, codec, stdin=text(rows))

    def consume(self, count: int) -> list[str]:
        return run(*self.command(), "consume", self.bootstrap, self.topic, count).splitlines()


class KafkaJs(Program):
    name = "kafkajs"
    # The others need third-party plugins.
    codecs = ("none", "gzip")

    def command(self) -> list[Argument]:
        return install.kafkajs()


class FranzGo(Program):
    name = "franz-go"

    def command(self) -> list[Argument]:
        return install.franz_go()


def line(
    timestamp: int,
    partition: int,
    offset: int,
    headers: Iterable[tuple[str, bytes | None]],
    key: bytes | None,
    value: bytes | None,
) -> str:
    def show(content: bytes | None) -> str:
        return "NULL" if content is None else content.decode()

    pairs = ",".join(f"{name}={show(content)}" for name, content in headers)
    return f"{timestamp}\t{partition}\t{offset}\t{pairs}\t{show(key)}\t{show(value)}"


def flags(flag: str, settings: Mapping[str, object]) -> list[str]:
    return [word for name, value in settings.items() for word in (flag, f"{name}={value}")]


def text(rows: Iterable[Iterable[str]]) -> str:
    return "".join("\t".join(row) + "\n" for row in rows)
