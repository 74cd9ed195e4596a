"""Kafka's largest batch, topic, transactions and group, and its most connections."""

import os
from contextlib import ExitStack

from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic  # type: ignore[attr-defined]

from interop.harness import HANG_SECONDS, expect
from interop.millrace import Millrace
from interop.wire import Connection, Message, succeeded

PARTITIONS = {"wide-0": 4096, "wide-1": 4096, "wide-2": 1807}
RECORD_BYTES = 900_000
MEMBERS = 1000


def connect(cluster: Millrace, count: int) -> None:
    """Each connection has a request open before any response is read."""
    with ExitStack() as stack:
        address = cluster.bootstrap.split(",")[0]
        connections = [stack.enter_context(Connection(address)) for _ in range(count)]
        for number, connection in enumerate(connections):
            connection.send("FindCoordinator", key=f"group-{number}")
        for connection in connections:
            succeeded(connection.receive())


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


def transact_in_bulk(cluster: Millrace) -> None:
    count = (3 << 30) // (RECORD_BYTES + 1000)
    settings = {"bootstrap.servers": cluster.bootstrap}
    admin = AdminClient({**settings})
    admin.create_topics([NewTopic("bulk", 1)])["bulk"].result()
    producer = Producer({**settings, "transactional.id": "bulk", "transaction.timeout.ms": 900_000})
    producer.init_transactions(HANG_SECONDS)
    producer.begin_transaction()
    value = os.urandom(RECORD_BYTES)
    for number in range(count):
        producer.produce("bulk", value)
        if number % 100 == 0:
            producer.flush(HANG_SECONDS)
    producer.commit_transaction(900)
    consumer = Consumer({**settings, "group.id": "bulk"})
    consumer.assign([TopicPartition("bulk", 0, 0)])
    for number in range(count):
        message = consumer.poll(5 * HANG_SECONDS)
        expect(message is not None and message.value() == value, f"record {number} is missing")
    consumer.close()
    admin.delete_topics(["bulk"])["bulk"].result()


def join_group(cluster: Millrace) -> None:
    """All members join with 8 MB of metadata, and get as much assigned."""
    with ExitStack() as stack:
        any_node = stack.enter_context(Connection(cluster.bootstrap))
        found = succeeded(any_node.call("FindCoordinator", key="crowd"))
        address = f"{found['host']}:{found['port']}"
        connections = [stack.enter_context(Connection(address)) for _ in range(MEMBERS)]
        join: Message = {"group_id": "crowd", "protocol_type": "connect"}
        join |= {"session_timeout_ms": 300_000, "rebalance_timeout_ms": 300_000}
        join["protocols"] = [{"name": "any", "metadata": bytes(8000)}]
        ids = [of.call("JoinGroup", member_id="", **join)["member_id"] for of in connections]
        members = dict(zip(ids, connections, strict=True))
        for member, connection in members.items():
            connection.send("JoinGroup", member_id=member, **join)
        joined = [succeeded(connection.receive()) for connection in connections]
        expect(max(len(of["members"]) for of in joined) == MEMBERS, "the leader lacks members")
        assignments = {member: os.urandom(8000) for member in members}
        listed = [{"member_id": member, "assignment": of} for member, of in assignments.items()]
        for (member, connection), response in zip(members.items(), joined, strict=True):
            own = listed if member == response["leader"] else []
            sync = {"generation_id": response["generation_id"], "assignments": own}
            connection.send("SyncGroup", group_id="crowd", member_id=member, **sync)
        for member, connection in members.items():
            assignment = succeeded(connection.receive())["assignment"]
            expect(assignment == assignments[member], f"{member} has another assignment")
