"""KIP-848 groups in Java and librdkafka lose and repeat nothing committed over kills of nodes and members.

One group changes from the classic protocol to the consumer protocol and back while records flow. Another
copies records in transactions. All members subscribe by pattern. With --control, they use one Kafka broker.
"""

import re
import sys
from collections import Counter
from contextlib import closing
from typing import Any

from interop.apache import Kafka
from interop.drivers import Confluent
from interop.engines.jvm import compiled
from interop.engines.topics import CLIENT_SETTINGS
from interop.harness import HANG_SECONDS, SOURCE, Argument, Context, Server, expect, expect_same, wait_until
from interop.install import kafka_jars
from interop.millrace import Millrace
from interop.scenarios.session import GROUP_RESOURCE, SET
from interop.wire import Connection, Message, only, pairs, succeeded

PARTITIONS = 6
TIMEOUTS = {"session.timeout.ms": 10_000, "heartbeat.interval.ms": 500}
KAFKA_SETTINGS = {f"group.consumer.min.{name}": value for name, value in TIMEOUTS.items()}
UNREAD_MAX = 600
LOG_REBALANCES = "-Dorg.slf4j.simpleLogger.log.org.apache.kafka.clients.consumer.internals=info"


def check(context: Context) -> str:
    cluster = Kafka(context, overrides=KAFKA_SETTINGS) if context.options.control else Millrace(context, 3)
    return f"{change_over(Group(context, cluster, 'mixed'))}; {copy(Group(context, cluster, 'copies'))}"


def change_over(group: "Group") -> str:
    clients = ("java", "librdkafka")
    for client in clients:
        group.start(client, "classic")
    group.flow("classic")
    for client in clients:
        group.start(client, "consumer")
        group.flow("consumer")
        group.kill_coordinator()
        group.kill_oldest()
        group.flow("consumer")
    group.add_topic()
    for client in clients:
        group.kill_oldest()
        group.start(client, "consumer")
        group.kill_coordinator()
    for client, protocol in zip(clients, ("consumer", "classic"), strict=True):
        group.start(client, "classic")
        group.kill_oldest()
        group.flow(protocol)
    group.kill_coordinator()
    return f"classic to consumer protocol and back: {group.finish()}"


def copy(group: "Group") -> str:
    ids = ["first", "second"]
    group.create_topic(group.name)
    for name in ids:
        group.start("java", "consumer", name)
    group.flow("consumer")
    for name in ids:
        group.kill_coordinator(name)
        group.kill_oldest()
        group.start("java", "consumer", name)
        group.kill_coordinator()
    copied: list[Any] = []
    with closing(group.client.consumer({"group.id": "reader"})) as reader:
        reader.subscribe([group.name])
        copied += reader.consume(group.sent, HANG_SECONDS)
        figures = group.finish()
        copied += reader.consume(1, 2)
    values = (int(message.value()) for message in copied)
    by_key = [
        sorted(numbers, key=lambda number: number % PARTITIONS) for numbers in (values, range(group.sent))
    ]
    expect_same("copies, by key", *by_key)
    states = group.call("DescribeTransactions", version=0, transactional_ids=ids)["transaction_states"]
    epoch = min(state["producer_epoch"] for state in states)
    # In version 1, a restart raises the epoch by at most 2, and a commit leaves it.
    expect(epoch > 2, f"a producer's epoch is {epoch}, so it did not use transactions version 2")
    return f"copied exactly once: {figures}"


class Group:
    """Member processes, and the numbers that they read from the topics NAME-0, NAME-1 and so on."""

    def __init__(self, context: Context, cluster: Kafka | Millrace, name: str) -> None:
        self.context, self.cluster, self.name = context, cluster, name
        self.directory = context.subdirectory(name)
        self.programs: dict[str, list[Argument]] = {
            "java": compiled("GroupMember", kafka_jars(), self.directory, LOG_REBALANCES),
            "librdkafka": [sys.executable, SOURCE / "engines" / "group_member.py"],
        }
        self.client = Confluent(cluster.bootstrap, CLIENT_SETTINGS)
        self.producer = self.client.producer({})
        self.members: list[Server] = []
        self.topics = self.sent = self.member_kills = self.node_kills = 0
        self.add_topic()
        configs = pairs({f"consumer.{name}": value for name, value in TIMEOUTS.items()}, config_operation=SET)
        resource = dict(resource_type=GROUP_RESOURCE, resource_name=name, configs=configs)
        succeeded(only(self.call("IncrementalAlterConfigs", resources=[resource]), "responses"))

    def call(self, api: str, **fields: Any) -> Message:
        with Connection(self.cluster.bootstrap) as connection:
            return connection.call(api, **fields)

    def create_topic(self, name: str) -> None:
        with Connection(self.cluster.bootstrap) as connection:
            succeeded(connection.create_topic(name, PARTITIONS))

    def add_topic(self) -> None:
        self.create_topic(f"{self.name}-{self.topics}")
        self.topics += 1

    def start(self, client: str, protocol: str, *transactional_id: str) -> None:
        log = self.directory / f"{len(self.members)}-{client}-{protocol}.log"
        arguments = (self.cluster.bootstrap, self.name, protocol, f"{self.name}-[0-9]+", *transactional_id)
        self.members.append(Server(self.context, log, *self.programs[client], *arguments))

    def kill_oldest(self) -> None:
        self._feed()
        self.members[self.member_kills].kill()
        self.member_kills += 1

    def kill_coordinator(self, transactional_id: str = "") -> None:
        """The group must get through without the node, and again after its return."""
        self.node_kills += 1
        if isinstance(self.cluster, Kafka):
            self.cluster.server.kill()
            self.cluster.server.start()
        else:
            self.cluster.wait_until_replicated()
            key = dict(key=transactional_id or self.name, key_type=int(bool(transactional_id)))
            node = succeeded(self.call("FindCoordinator", **key))["node_id"]
            self._feed()
            self.cluster.kill(node)
            self.flow()
            self.cluster.restart(node)
        self.flow()

    def flow(self, protocol: str = "") -> None:
        """Produces until all earlier records are read, each member has committed a later one, and the group
        has the protocol."""
        start, live = self.sent, self.members[self.member_kills :]

        def flowing() -> bool:
            for member in live:
                member.expect_running()
            read = set(events("read", *self.members))
            if self.sent < len(read) + UNREAD_MAX:
                self._feed()
            commits = all(max(events("committed", member), default=-1) >= start for member in live)
            return commits and read >= set(range(start)) and (not protocol or self._has(protocol))

        wait_until(f"{self.name}, after {self._kills()}", flowing, pause=0.2)

    def finish(self) -> str:
        wait_until("all records", lambda: set(events("read", *self.members)) == set(range(self.sent)))
        for member in self.members:
            member.kill()
        repeated = [
            number for number, count in Counter(events("committed", *self.members)).items() if count > 1
        ]
        expect(not repeated, f"{self.name}: read and committed twice: {repeated[:20]}")
        again = len(events("read", *self.members)) - self.sent
        return f"{self.sent:,} records over {self._kills()}, {again} read again, none committed twice"

    def _has(self, protocol: str) -> bool:
        groups = []
        for broker in self.cluster.bootstrap.split(","):
            with Connection(broker) as connection:
                groups += connection.call("ListGroups", version=5, types_filter=[protocol])["groups"]
        return any(group["group_id"] == self.name for group in groups)

    def _kills(self) -> str:
        return f"{self.node_kills} node and {self.member_kills} member kills"

    def _feed(self) -> None:
        topic = f"{self.name}-{self.sent // PARTITIONS % self.topics}"
        for partition in range(PARTITIONS):
            self.producer.produce(topic, str(self.sent), str(partition), partition)
            self.sent += 1
        expect(self.producer.flush(HANG_SECONDS) == 0, "the input was not acknowledged")


def events(kind: str, *members: Server) -> list[int]:
    return [
        int(n) for member in members for n in re.findall(rf"^{kind} (\d+)\n", member.output(), re.MULTILINE)
    ]
