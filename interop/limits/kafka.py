"""Kafka's largest batch, topic and transaction."""

from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic  # type: ignore[attr-defined]

from interop.harness import HANG_SECONDS, expect
from interop.millrace import Millrace

PARTITIONS = {"wide-0": 4096, "wide-1": 4096, "wide-2": 1807}


def produce(cluster: Millrace) -> None:
    size = 31 << 20
    errors: list[object] = []
    admin = AdminClient({"bootstrap.servers": cluster.bootstrap})
    admin.create_topics([NewTopic("large", 1, config={"max.message.bytes": str(2 * size)})])["large"].result()
    limits = {"batch.size": size, "message.max.bytes": size, "batch.num.messages": 1_000_000}
    queue = {"queue.buffering.max.messages": 0, "linger.ms": 60_000}
    producer = Producer({"bootstrap.servers": cluster.bootstrap, **limits, **queue})
    for _ in range(250_000):
        producer.produce("large", b"x" * 100, on_delivery=lambda error, _: errors.append(error))
    expect(producer.flush(120) == 0 and not any(errors), f"the batch has failed: {set(map(str, errors))}")


def transact(cluster: Millrace) -> None:
    admin = AdminClient({"bootstrap.servers": cluster.bootstrap})
    for topic, count in PARTITIONS.items():
        admin.create_topics([NewTopic(topic, count)])[topic].result()
    partitions = [(topic, index) for topic, count in PARTITIONS.items() for index in range(count)]
    settings = {"bootstrap.servers": cluster.bootstrap}
    producer = Producer({**settings, "transactional.id": "t" * 1024, "transaction.timeout.ms": 600_000})
    producer.init_transactions(HANG_SECONDS)
    producer.begin_transaction()
    for topic, index in partitions:
        producer.produce(topic, b"x" * 10_000, partition=index)
    producer.commit_transaction(600)
    consumer = Consumer({**settings, "group.id": "wide"})
    consumer.assign([TopicPartition(topic, index, 0) for topic, index in partitions])
    for _ in partitions:
        message = consumer.poll(HANG_SECONDS)
        expect(message is not None and not message.error(), "a record of the transaction is missing")
    consumer.close()
