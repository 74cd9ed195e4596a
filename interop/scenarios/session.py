"""A connection that records its responses in a form that can be compared between brokers."""

import itertools
import random
from collections.abc import Mapping
from typing import Any, NamedTuple, Self

from interop.harness import wait_until
from interop.wire import TIMEOUT_MS, VERSIONS, Connection, Message, decode, only, pairs

TOPIC_RESOURCE, GROUP_RESOURCE = 2, 32
SET_ON_TOPIC = 1
SET, DELETE, APPEND, SUBTRACT = range(4)
# Free text, and a broker's identity, clock and counters.
IGNORED = {
    "error_message",
    "batch_index_error_message",
    "port",
    "cluster_id",
    "transaction_start_time_ms",
    "coordinator_epoch",
    "last_timestamp",
    "documentation",
    "group_epoch",
    "assignment_epoch",
}
# Ids that the broker generates are numbered in order of appearance.
GENERATED = {"member_id", "leader", "producer_id", "topic_id", "session_id"}
NO_IDS = (None, "", -1)
# The protocol does not order the entries of a response.
SORT_KEYS = ("name", "topic", "index", "partition_index", "group_id", "member_id", "resource_name", "key")
CHANGES_METADATA = {
    "CreateTopics",
    "DeleteTopics",
    "CreatePartitions",
    "AlterConfigs",
    "IncrementalAlterConfigs",
}
BARRIER_TOPIC = "barrier"
barrier_values = itertools.count(1)


class Exchange(NamedTuple):
    case: str
    api: str
    version: int
    request: Message
    response: Message


class Admin(Connection):
    def alter(
        self, topic: str, configs: Mapping[str, object], operation: int | None = SET, **fields: Any
    ) -> None:
        """Without an operation, replaces the whole configuration."""
        api = "AlterConfigs" if operation is None else "IncrementalAlterConfigs"
        entries = pairs(configs) if operation is None else pairs(configs, config_operation=operation)
        resource = dict(resource_type=TOPIC_RESOURCE, resource_name=topic, configs=entries)
        self.call(api, resources=[resource], **fields)

    def configs(self, topic: str, *names: str) -> list[str]:
        resource = dict(resource_type=TOPIC_RESOURCE, resource_name=topic, configuration_keys=list(names))
        result = only(self.call("DescribeConfigs", resources=[resource]), "results")
        return [config["value"] for config in result["configs"]]

    def metadata(self, topic: str, create: bool = False) -> None:
        self.call("Metadata", topics=[dict(name=topic)], allow_auto_topic_creation=create)

    def offsets(self, group: str, topics: list[Message] | None, **fields: Any) -> Message:
        request = dict(group_id=group, topics=topics)
        return self.call("OffsetFetch", **request, groups=[request], **fields)

    def add_partitions(self, topic: str, count: int, **fields: Any) -> Message:
        topics = [dict(name=topic, count=count, assignments=None)]
        return only(self.call("CreatePartitions", topics=topics, timeout_ms=TIMEOUT_MS, **fields), "results")

    def delete_records(self, topic: str, partition: int, offset: int) -> Message:
        topics = [dict(name=topic, partitions=[dict(partition_index=partition, offset=offset)])]
        return only(self.call("DeleteRecords", topics=topics, timeout_ms=TIMEOUT_MS), "topics", "partitions")

    def await_metadata(self) -> None:
        """Kafka applies metadata changes in order, but after responding, and shows a change before it has
        taken effect. Once two later changes have shown in turn, all earlier ones are in effect."""
        for _ in range(2):
            self._change_and_await(str(next(barrier_values)))
        # The group coordinator has queued its reaction, such as deleting offsets, ahead of this write.
        self.call("OffsetCommit", group_id="barrier", topics=[dict(name=BARRIER_TOPIC, partitions=[{}])])

    def _change_and_await(self, value: str) -> None:
        self.alter(BARRIER_TOPIC, {"retention.ms": value})
        wait_until("metadata", lambda: self.configs(BARRIER_TOPIC, "retention.ms") == [value], pause=0.005)


class Session(Admin):
    """One scenario on one broker. `name` is unique to the scenario, for its topics and groups.

    Requests have their newest version, or their last non-flexible one if the name ends in "-old".
    """

    def __init__(self, bootstrap: str, name: str, steps: int, is_kafka: bool) -> None:
        super().__init__(bootstrap)
        self.bootstrap, self.name, self.steps, self.is_kafka = bootstrap, name, steps, is_kafka
        self.unrecorded = Admin(bootstrap)
        self.first_epoch = 0 if is_kafka else 1_000_000_000
        self.random = random.Random(name)
        self.vary_versions = False
        self.label = "setup"
        self.transcript: list[Exchange] = []
        self.aliases: dict[object, str] = {}

    def __exit__(self, *_: object) -> None:
        self.unrecorded.__exit__()
        super().__exit__()

    def case(self, label: str) -> Self:
        """Names the following requests."""
        self.label = label
        return self

    def version_of(self, api: str) -> int:
        oldest, old, newest = VERSIONS[api]
        if self.vary_versions:
            return self.random.randint(oldest, newest)
        return old if self.name.endswith("-old") else newest

    def note(self, **observed: object) -> None:
        """Adds an observation to the last recorded response."""
        self.transcript[-1].response.update(observed)

    def call(self, api: str, **fields: Any) -> Message:
        if "version" not in fields:
            fields["version"] = self.version_of(api)
        self.send(api, **fields)
        response = self.record(self, fields)
        if self.is_kafka and api in CHANGES_METADATA:
            self.unrecorded.await_metadata()
        return response

    def record(self, connection: Connection, request: Message) -> Message:
        """Receives and records the response to a request that was sent on any connection."""
        response = connection.receive()
        normal = self._normalise(response)
        if connection.api == "Fetch":
            offsets = {p["partition"]: p["fetch_offset"] for t in request["topics"] for p in t["partitions"]}
            for partition in (p for topic in normal["responses"] for p in topic["partitions"]):
                partition["records"] = decode(
                    partition["records"], offsets.get(partition["partition_index"], 0)
                )
                partition["aborted_transactions"] = partition["aborted_transactions"] or []
            if "max_bytes" not in request:
                self._read_rest(normal, offsets)
        if connection.api == "CreateTopics":
            # Some defaults differ; the check `admin` compares them.
            for topic in normal["topics"]:
                topic["configs"] = [
                    c for c in topic.get("configs") or [] if c["config_source"] == SET_ON_TOPIC
                ]
        if connection.api == "Metadata" and 7 <= connection.version < 13:
            # Under its own name, so that the listed difference covers no other response.
            for partition in (p for topic in normal["topics"] for p in topic["partitions"]):
                partition["epoch_before_13"] = partition.pop("leader_epoch")
        if connection.api == "ListGroups":
            normal["groups"] = [group for group in normal["groups"] if group["group_id"] == self.name]
        self.transcript.append(Exchange(self.label, connection.api, connection.version, request, normal))
        return response

    def _read_rest(self, fetched: Message, offsets: dict[int, int]) -> None:
        """A broker may stop after any record, as a busy log server does. Consumers then fetch again."""
        for topic in fetched["responses"]:
            if not any(partition["records"] for partition in topic["partitions"]):
                continue
            for partition in topic["partitions"]:
                index, records = partition["partition_index"], partition["records"]
                start = records[-1].offset + 1 if records else offsets[index]
                if not partition["error_code"] and start < partition["high_watermark"]:
                    records += self.unrecorded.read(topic["topic"], index, start)

    def _normalise(self, value: Any, field: str = "") -> Any:
        if isinstance(value, dict):
            return {name: self._normalise(item, name) for name, item in value.items() if name not in IGNORED}
        if isinstance(value, list) and value and isinstance(value[0], dict):
            return sorted(map(self._normalise, value), key=lambda item: [item.get(key) for key in SORT_KEYS])
        if field == "leader_epoch" and value >= 0:
            return value - self.first_epoch
        if field in GENERATED and value not in NO_IDS and (field, value) != ("session_id", 0):
            return self.aliases.setdefault(value, f"id-{len(self.aliases)}")
        return value
