"""The input and result topics of a job."""

import json
from collections import defaultdict
from contextlib import closing
from typing import Any

from confluent_kafka import TopicPartition

from interop.drivers import Confluent
from interop.harness import HOST, Context, expect, expect_same, wait_until
from interop.millrace import Millrace
from interop.wire import Connection, succeeded

PARTITIONS = 3
KEYS = 50
NUMBERS_PER_CHUNK = 50
POLL_RECORDS = 10_000
CLIENT_SETTINGS = {"reconnect.backoff.max.ms": 500, "log_level": 0}


class Results:
    """Creates a topic of JSON values, and follows it through the kills."""

    def __init__(self, context: Context, cluster: Millrace, topic: str, partitions: int = PARTITIONS) -> None:
        self.cluster, self.topic = cluster, topic
        self.count = 0
        self.by_key: dict[str, list[Any]] = defaultdict(list)
        self.seen: list[list[object]] = [[] for _ in range(partitions)]
        # Even at this level, no record of an open or aborted transaction may appear.
        settings = {"isolation.level": "read_uncommitted", "enable.auto.commit": False}
        self.consumer = context.enter_context(closing(create(cluster, topic, partitions).consumer(settings)))
        self.consumer.assign([TopicPartition(topic, partition, 0) for partition in range(partitions)])

    def poll(self) -> int:
        """Returns the number of records so far."""
        messages: list[Any] = self.consumer.consume(POLL_RECORDS, 0)
        for message in messages:
            expect(not message.error(), f"reading {self.topic}: {message.error()}")
            self.by_key[message.key().decode()].append(json.loads(message.value() or "null"))
            self.seen[message.partition()].append((message.offset(), message.key(), message.value()))
        self.count += len(messages)
        return self.count

    def latest(self) -> dict[str, Any]:
        self.poll()
        return {key: values[-1] for key, values in self.by_key.items() if values[-1] is not None}

    def final(self) -> dict[str, list[Any]]:
        """All values by key, once the engine has ended. They must still be stored, at dense offsets."""
        with connect(self.cluster) as connection:
            stored = [connection.read(self.topic, partition) for partition in range(len(self.seen))]
        wait_until(f"the end of {self.topic}", lambda: self.poll() >= sum(map(len, stored)))
        for seen, records in zip(self.seen, stored, strict=True):
            expect_same(self.topic, seen, ((at, r.key, r.value) for at, r in enumerate(records)))
        return self.by_key

    def expect_exactly(self, expected: dict[str, list[Any]]) -> None:
        actual = self.final()
        expect_same(f"keys of {self.topic}", sorted(actual), sorted(expected))
        for key, values in expected.items():
            expect_same(f"{self.topic}, key {key}", actual[key], values)


class Numbers:
    """The topic `numbers`, with the count and sum of each key after each of its records."""

    def __init__(self, cluster: Millrace) -> None:
        self.producer = create(cluster, "numbers").producer({})
        self.count = 0
        self.totals: dict[str, list[list[int]]] = defaultdict(list)

    def feed(self) -> None:
        for _ in range(NUMBERS_PER_CHUNK):
            self.count += 1
            key = f"key-{self.count % KEYS}"
            count, total = self.totals[key][-1] if key in self.totals else (0, 0)
            self.totals[key].append([count + 1, total + self.count])
            self.producer.produce("numbers", str(self.count), key, on_delivery=self._delivered)
        self.producer.poll(0)

    def _delivered(self, error: object, _: object) -> None:
        expect(not error, f"producing numbers: {error}")


def create(cluster: Millrace, topic: str, partitions: int = PARTITIONS) -> Confluent:
    with connect(cluster) as connection:
        succeeded(connection.create_topic(topic, partitions))
    return Confluent(cluster.bootstrap, CLIENT_SETTINGS, topic)


def connect(cluster: Millrace, node: int = 1) -> Connection:
    return Connection(f"{HOST}:{cluster.ports[node]}")
