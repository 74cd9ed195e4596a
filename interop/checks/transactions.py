"""A 200 MiB transaction commits although its coordinator is killed; 16 conditional writers race."""

import random
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from threading import Barrier
from typing import Any

from confluent_kafka import KafkaError, TopicPartition

from interop.drivers import Confluent
from interop.harness import HANG_SECONDS, HOST, Context, expect, expect_same, wait_until
from interop.millrace import Millrace
from interop.wire import LATEST, Connection, succeeded

LARGE, RACE = "large", "race"
RECORD_BYTES = 64 << 10
RECORDS = (200 << 20) // RECORD_BYTES
WRITERS = 16
OFFSETS = 50


def check(context: Context) -> str:
    cluster = Millrace(context, 3)
    with Connection(cluster.bootstrap) as connection:
        for topic in (LARGE, RACE):
            succeeded(connection.create_topic(topic))
    return f"{race(cluster)}; {commit_large(cluster)}"


def race(cluster: Millrace) -> str:
    barrier = Barrier(WRITERS, timeout=HANG_SECONDS)

    def write(writer: int) -> list[tuple[int, bytes]]:
        producer, value = (
            Confluent(cluster.bootstrap).producer({"linger.ms": 0, "log_level": 0}),
            b"%d" % writer,
        )
        reports: list[Any] = []
        for offset in range(OFFSETS):
            barrier.wait()
            headers: Any = {"millrace.expected-offset": str(offset)}
            producer.produce(RACE, value, headers=headers, on_delivery=lambda _, sent: reports.append(sent))
            expect(producer.flush(HANG_SECONDS) == 0, f"no answer for offset {offset}")
        errors = {report.error().code() for report in reports if report.error()}
        expect(errors <= {KafkaError.INVALID_RECORD}, f"writer {writer} got the errors {errors}")
        return [(offset, value) for offset, report in enumerate(reports) if not report.error()]

    with ThreadPoolExecutor(WRITERS) as pool, Connection(cluster.bootstrap) as connection:
        wins = sorted(win for some in pool.map(write, range(WRITERS)) for win in some)
        expect_same("offsets won", (offset for offset, _ in wins), range(OFFSETS))
        expect_same("stored", ((record.offset, record.value) for record in connection.read(RACE)), wins)
    return f"exactly one of {WRITERS} writers won each of {OFFSETS} offsets"


def commit_large(cluster: Millrace) -> str:
    client = Confluent(cluster.bootstrap, topic=LARGE)
    producer = client.producer({"transactional.id": LARGE, "transaction.timeout.ms": 600_000})
    producer.init_transactions(HANG_SECONDS)
    producer.begin_transaction()
    for number in range(RECORDS):
        producer.produce(LARGE, value_of(number))
    expect(producer.flush(HANG_SECONDS) == 0, "the records were not acknowledged")
    cluster.wait_until_replicated()
    with Connection(cluster.bootstrap) as connection:
        coordinator = succeeded(connection.call("FindCoordinator", key=LARGE, key_type=1))["node_id"]

    with Connection(f"{HOST}:{cluster.ports[coordinator % 3 + 1]}") as other, ThreadPoolExecutor(1) as pool:
        expect(other.list_offset(LARGE, 0, LATEST)["offset"] == 0, "uncommitted records are visible")
        commit = pool.submit(producer.commit_transaction, HANG_SECONDS)
        copied = wait_until("a first part", lambda: max(0, other.list_offset(LARGE, 0, LATEST)["offset"]))
        cluster.kill(coordinator)
        commit.result()
    with closing(client.consumer({})) as consumer:
        expect_same(
            "offsets", consumer.get_watermark_offsets(TopicPartition(LARGE, 0), HANG_SECONDS), (0, RECORDS)
        )
        consumer.assign([TopicPartition(LARGE, 0, 0)])
        for number in range(RECORDS):
            message = consumer.poll(HANG_SECONDS)
            expect(message and message.value() == value_of(number), f"record {number} differs")
    return (
        f"a transaction of {RECORDS * RECORD_BYTES >> 20} MiB was stored exactly, "
        f"with its coordinator killed after {copied} of {RECORDS:,} records"
    )


def value_of(number: int) -> bytes:
    return random.Random(number).randbytes(RECORD_BYTES)
