"""Single Kafka requests without retries, encoded by kafka-python. Messages are plain dictionaries."""

import socket
import sys
from collections.abc import Iterable, Mapping, Sequence
from functools import cache
from types import new_class
from typing import Any, NamedTuple, Self

from kafka.protocol import admin, consumer, metadata, producer
from kafka.protocol.api_message import ApiMessage
from kafka.record.default_records import DefaultRecordBatchBuilder
from kafka.record.memory_records import MemoryRecords

from interop.harness import HANG_SECONDS, expect, wait_until
from interop.install import kafka_schemas

# In the order of their ids.
CODECS = ("none", "gzip", "snappy", "lz4", "zstd")
TIMEOUT_MS = 60_000
FETCH_BYTES = 8 << 20
LATEST, EARLIEST, MAX_TIMESTAMP = -1, -2, -3
# The oldest version that Kafka 4 accepts, the last non-flexible one (the default here), and the newest that
# needs neither topic ids nor transactions version 2.
VERSIONS = {
    "AddOffsetsToTxn": (0, 2, 4),
    "AddPartitionsToTxn": (0, 2, 3),
    "AlterConfigs": (0, 1, 2),
    "CreatePartitions": (0, 1, 3),
    "CreateTopics": (2, 4, 7),
    "DeleteGroups": (0, 1, 2),
    "DeleteRecords": (0, 1, 2),
    "DeleteTopics": (1, 3, 6),
    "DescribeConfigs": (1, 2, 4),
    "DescribeGroups": (0, 4, 6),
    "EndTxn": (0, 2, 4),
    "Fetch": (4, 11, 12),
    "FindCoordinator": (0, 2, 6),
    "Heartbeat": (0, 3, 4),
    "IncrementalAlterConfigs": (0, 0, 1),
    "InitProducerId": (0, 1, 5),
    "JoinGroup": (0, 5, 9),
    "LeaveGroup": (0, 3, 5),
    "ListGroups": (0, 2, 5),
    "ListOffsets": (1, 5, 10),
    "Metadata": (0, 8, 13),
    "OffsetCommit": (2, 7, 9),
    "OffsetDelete": (0, 0, 0),
    "OffsetFetch": (1, 5, 9),
    "Produce": (3, 8, 11),
    "SyncGroup": (0, 3, 5),
    "TxnOffsetCommit": (0, 2, 4),
}

Message = dict[str, Any]


class Record(NamedTuple):
    key: bytes | None
    value: bytes | None
    headers: Sequence[tuple[str, bytes | None]] = ()
    timestamp: int = 1_700_000_000_000
    offset: int = -1


class Connection:
    """A connection to the first address of `bootstrap`."""

    def __init__(self, bootstrap: str) -> None:
        host, port = bootstrap.split(",")[0].split(":")
        self.socket = socket.create_connection((host, int(port)), HANG_SECONDS)
        self.reader = self.socket.makefile("rb")
        self.correlation_id = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.reader.close()
        self.socket.close()

    def call(self, api: str, **fields: Any) -> Message:
        self.send(api, **fields)
        return self.receive()

    def send(self, api: str, version: int | None = None, **fields: Any) -> None:
        self.api, self.version = api, VERSIONS[api][1] if version is None else version
        self.correlation_id += 1
        request = structure(message_class(f"{api}Request"), fields)
        request.API_VERSION = self.version
        request.with_header(self.correlation_id, "interop")
        self.socket.sendall(request.encode(header=True, framed=True))

    def receive(self) -> Message:
        """The response to the last request."""
        frame = self.reader.read(int.from_bytes(self.reader.read(4)))
        expect(frame, f"the broker closed the connection after {self.api} v{self.version}")
        expect(int.from_bytes(frame[:4]) == self.correlation_id, f"{self.api}: wrong correlation id")
        response = message_class(f"{self.api}Response").decode(frame, version=self.version, header=True)
        return dict(response.to_dict(json=False))

    def create_topic(
        self, name: str, partitions: int = 1, configs: Mapping[str, object] | None = None, **fields: Any
    ) -> Message:
        topic = dict(name=name, num_partitions=partitions, replication_factor=1, configs=pairs(configs or {}))
        return only(self.call("CreateTopics", topics=[topic | fields]), "topics")

    def create_ready_topic(
        self, name: str, partitions: int = 1, configs: Mapping[str, object] | None = None
    ) -> None:
        """Kafka responds before the partitions have leaders."""
        succeeded(self.create_topic(name, partitions, configs))
        wait_until(
            name, lambda: not any(self.list_offset(name, p, LATEST)["error_code"] for p in range(partitions))
        )

    def delete_topic(self, name: str) -> Message:
        request = dict(topic_names=[name], topics=[dict(name=name)], timeout_ms=TIMEOUT_MS)
        return only(self.call("DeleteTopics", **request), "responses")

    def produce(self, topic: str, partition: int, records: bytes | None, **fields: Any) -> Message:
        response = self.call("Produce", **produce_request(topic, {partition: records}) | fields)
        return only(response, "responses", "partition_responses")

    def fetch(self, topic: str, partition: int, offset: int, **fields: Any) -> Message:
        response = self.call("Fetch", **fetch_request(topic, {partition: offset}) | fields)
        return only(response, "responses", "partitions")

    def list_offset(self, topic: str, partition: int, timestamp: int, **fields: Any) -> Message:
        topics = [dict(name=topic, partitions=[dict(partition_index=partition, timestamp=timestamp)])]
        return only(self.call("ListOffsets", replica_id=-1, topics=topics, **fields), "topics", "partitions")

    def read(self, topic: str, partition: int = 0, start: int = 0) -> list[Record]:
        """All records of a partition from offset `start`."""
        records: list[Record] = []
        end = succeeded(self.list_offset(topic, partition, LATEST))["offset"]
        while (offset := records[-1].offset + 1 if records else start) < end:
            fetched = decode(succeeded(self.fetch(topic, partition, offset))["records"], offset)
            expect(fetched, f"{topic}/{partition}: no record at {offset}, below the end {end}")
            records += fetched
        return records


def produce_request(topic: str, batches: Mapping[int, bytes | None]) -> Message:
    partitions = [dict(index=index, records=records) for index, records in batches.items()]
    return dict(acks=-1, timeout_ms=TIMEOUT_MS, topic_data=[dict(name=topic, partition_data=partitions)])


def fetch_request(topic: str, offsets: Mapping[int, int]) -> Message:
    partitions = [
        dict(partition=partition, fetch_offset=offset, partition_max_bytes=FETCH_BYTES)
        for partition, offset in offsets.items()
    ]
    return dict(min_bytes=1, topics=[dict(topic=topic, partitions=partitions)])


def encode(
    records: Iterable[Record],
    codec: str = "none",
    producer_id: int = -1,
    epoch: int = -1,
    sequence: int = -1,
    transactional: bool = False,
) -> bytes:
    """A record batch. It stays uncompressed if the codec does not shrink it."""
    builder = DefaultRecordBatchBuilder(
        2, CODECS.index(codec), transactional, producer_id, epoch, sequence, 1 << 30
    )
    for offset, record in enumerate(records):
        builder.append(offset, record.timestamp, record.key, record.value, record.headers)
    return bytes(builder.build())


def decode(batches: bytes | None, offset: int) -> list[Record]:
    """The records from `offset` on; a fetched batch may start before it."""
    records = []
    for batch in MemoryRecords(bytes(batches or b"")):
        expect(batch.validate_crc(), "a fetched batch has a wrong CRC")
        records += [Record(r.key, r.value, r.headers, r.timestamp, r.offset) for r in batch]
    return [record for record in records if record.offset >= offset]


def succeeded(result: Message) -> Message:
    expect(result["error_code"] == 0, f"a request failed: {result}")
    return result


def only(message: Message, *arrays: str) -> Message:
    for array in arrays:
        expect(len(message[array]) == 1, f"expected one entry in {array}: {message}")
        message = message[array][0]
    return message


def pairs(configs: Mapping[str, object], **fields: Any) -> list[Message]:
    return [dict(name=name, value=str(value), **fields) for name, value in configs.items()]


@cache
def message_class(name: str) -> Any:
    """kafka-python's class, or else one that it builds from the schema in Kafka's client jar."""
    for group in (admin, consumer, metadata, producer):
        if hasattr(group, name):
            return getattr(group, name)
    sys.path.append(str(kafka_schemas()))
    return new_class(name, (ApiMessage,), {"load_json": "common.message"})


def structure(kind: Any, fields: Message) -> Any:
    nested = {
        name: [structure(kind.fields[name].data_class, item) for item in value]
        for name, value in fields.items()
        if value and kind.fields[name].is_struct_array()
    }
    return kind(**fields | nested)
