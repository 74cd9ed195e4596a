"""Nodes to monitor, and work for them."""

import json
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from itertools import count
from threading import Event, Thread

from confluent_kafka import Consumer, Producer, TopicPartition

from interop.harness import HANG_SECONDS, Argument, Context, expect
from interop.millrace import Millrace

KNOBS = (
    *("segment_bytes=4194304", "transaction_bytes_max=1048576", "batch_bytes_max=1048576"),
    # A busy host must not look like a failure.
    *("watch_ms=400", "leader_silence_ms=2000", "finding_ms=1000"),
)


def start_nodes(
    context: Context, nodes: int, options: Sequence[Argument] = (), register: str | None = None
) -> Millrace:
    options = [*options, "--retention-seconds=1", *(f"--knob={knob}" for knob in KNOBS)]
    return Millrace(context, nodes, options=options, http=True, api=True, register=register)


@contextmanager
def writing(cluster: Millrace, *topics: str, pause: float = 0.02) -> Iterator[None]:
    """Produces a record to one of the topics after each pause."""
    stop = Event()

    def write() -> None:
        producer = Producer({"bootstrap.servers": cluster.bootstrap, "linger.ms": 0, "log_level": 0})
        for number in count():
            if stop.wait(pause):
                return
            order = {"order": number, "item": f"sku-{number * 7 % 500}", "quantity": number % 4 + 1}
            producer.produce(topics[number % len(topics)], json.dumps(order), f"customer-{number % 97}")
            producer.poll(0)

    thread = Thread(target=write)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def produce(cluster: Millrace, topic: str, values: Sequence[bytes]) -> None:
    limits = {"queue.buffering.max.messages": 0, "batch.size": 200_000}
    producer, errors = Producer({"bootstrap.servers": cluster.bootstrap, **limits}), set()
    for value in values:
        producer.produce(topic, value, on_delivery=lambda error, _: errors.add(error and error.str()))
    is_flushed = producer.flush(HANG_SECONDS) == 0
    expect(is_flushed and errors == {None}, f"not all records reached {topic}: {errors}")


def commit_offset(cluster: Millrace, group: str, topic: str, offset: int) -> None:
    with closing(Consumer({"bootstrap.servers": cluster.bootstrap, "group.id": group})) as consumer:
        consumer.commit(offsets=[TopicPartition(topic, 0, offset)], asynchronous=False)
