"""An idempotent producer and a group of three keep every record, once and in order, over five SIGKILLs.

The producer writes 100,000 records, and each kill hits a node.
"""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from threading import Event
from typing import Any

from interop.drivers import Confluent
from interop.harness import Context, expect, expect_same, wait_until
from interop.millrace import Millrace
from interop.wire import Connection, succeeded

TOPIC = "kills"
RECORDS = 100_000
KEYS = 1000
PARTITIONS = 12
CONSUMERS = 3
VICTIMS = (1, 2, 3, 1, 2)
UNACKNOWLEDGED_MAX = 500

# Key and value, by partition and offset.
Log = dict[tuple[int, int], tuple[bytes | None, bytes | None]]


def check(context: Context) -> str:
    cluster = Millrace(context, 3)
    with Connection(cluster.bootstrap) as connection:
        succeeded(connection.create_topic(TOPIC, PARTITIONS))
    flow = Flow(context, Confluent(cluster.bootstrap, topic=TOPIC))
    flow.wait("a balanced group", lambda: flow.assigned == [PARTITIONS // CONSUMERS] * CONSUMERS)
    share, in_flight = RECORDS // len(VICTIMS), []
    for node in VICTIMS:
        cluster.wait_until_replicated()
        start = flow.allowed
        flow.advance(allowed=start + share * 3 // 4, acknowledged=start + share // 10)
        in_flight.append(flow.sent - len(flow.acknowledged))
        cluster.kill(node)
        expect(len(flow.acknowledged) < flow.allowed, "the producer was idle at a kill")
        # Producer and consumers must get through without the node.
        flow.wait("the consumers", lambda: len(flow.consumed) >= flow.allowed)
        flow.allowed = start + share
        cluster.restart(node)
        flow.advance(allowed=flow.allowed, acknowledged=flow.allowed)
    flow.wait("the consumers", lambda: len(flow.consumed) >= RECORDS)
    flow.finish()

    with Connection(cluster.bootstrap) as connection:
        stored = [
            ((p, r.offset), (r.key, r.value)) for p in range(PARTITIONS) for r in connection.read(TOPIC, p)
        ]
    by_key = sorted((record for _, record in stored), key=lambda record: record[0] or b"")
    expect_same("stored, by key", by_key, sorted(map(numbered, range(RECORDS))))
    expect_same("acknowledged", sorted(flow.acknowledged.items()), stored)
    expect_same("consumed", sorted(flow.consumed.items()), stored)
    return (
        f"{len(stored):,} records stored once, in order, at their acknowledged offsets over {len(VICTIMS)} "
        f"kills with {min(in_flight)} to {max(in_flight)} in flight; consumers got {flow.deliveries}, "
        f"{sum(flow.deliveries) - RECORDS} of them twice; slowest acknowledgement {flow.slowest:.1f} s"
    )


class Flow:
    """The producer and the consumers, each on a thread."""

    def __init__(self, context: Context, client: Confluent) -> None:
        self.client = client
        self.allowed = self.sent = 0
        self.slowest = 0.0
        self.acknowledged: Log = {}
        self.consumed: Log = {}
        self.assigned, self.deliveries = [0] * CONSUMERS, [0] * CONSUMERS
        self.done = Event()
        pool = context.enter_context(ThreadPoolExecutor(CONSUMERS + 1))
        context.callback(self.done.set)
        self.tasks = [pool.submit(self._produce), *(pool.submit(self._consume, n) for n in range(CONSUMERS))]

    def advance(self, allowed: int, acknowledged: int) -> None:
        self.allowed = allowed
        self.wait(f"{acknowledged} acknowledgements", lambda: len(self.acknowledged) >= acknowledged)

    def wait(self, what: str, condition: Callable[[], bool]) -> None:
        def probe() -> bool:
            if any(task.done() for task in self.tasks):
                self.finish()
            return condition()

        wait_until(what, probe, pause=0.005)

    def finish(self) -> None:
        """Stops the threads and raises their first failure."""
        self.done.set()
        for task in self.tasks:
            task.result()

    def _produce(self) -> None:
        def delivered(error: object, message: Any) -> None:
            expect(not error, f"producer: {error}")
            remember(self.acknowledged, message)
            self.slowest = max(self.slowest, message.latency())

        # Small batches keep several requests of a partition in flight.
        producer = self.client.producer({"batch.num.messages": 10, "linger.ms": 1})
        while not self.done.is_set():
            while self.sent < min(self.allowed, len(self.acknowledged) + UNACKNOWLEDGED_MAX):
                key, value = numbered(self.sent)
                producer.produce(TOPIC, value, key, on_delivery=delivered)
                self.sent += 1
            producer.poll(0.01)

    def _consume(self, index: int) -> None:
        positions: dict[int, int] = {}

        def assigned(_: object, partitions: list[Any]) -> None:
            self.assigned[index] = len(partitions)
            positions.clear()

        with closing(self.client.consumer({"auto.commit.interval.ms": 200})) as consumer:
            consumer.subscribe([TOPIC], on_assign=assigned)
            while not self.done.is_set():
                message: Any = consumer.poll(0.1)
                if message is not None:
                    expect(not message.error(), f"consumer: {message.error()}")
                    partition, offset = message.partition(), message.offset()
                    position = positions.get(partition, offset)
                    expect(offset == position, f"partition {partition}: got {offset}, expected {position}")
                    positions[partition] = offset + 1
                    remember(self.consumed, message)
                    self.deliveries[index] += 1


def remember(log: Log, message: Any) -> None:
    position, record = (message.partition(), message.offset()), (message.key(), message.value())
    expect(log.setdefault(position, record) == record, f"two records at {position}")


def numbered(number: int) -> tuple[bytes, bytes]:
    return b"key-%d" % (number % KEYS), b"%0100d" % number
