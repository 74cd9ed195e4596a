"""Topic ids, fetch sessions, leader epochs and the special timestamps of ListOffsets."""

from typing import Any
from uuid import UUID

from interop.scenarios.records import BATCH, RECORD
from interop.scenarios.session import Session
from interop.wire import (
    FETCH_BYTES,
    LATEST,
    MAX_TIMESTAMP,
    TIMEOUT_MS,
    Message,
    encode,
    fetch_request,
    produce_request,
)

EARLIEST_LOCAL, LATEST_TIERED = -4, -5


def topic_ids(s: Session) -> None:
    def probe(label: str, topic_id: UUID) -> None:
        s.case(label).call("Metadata", topics=[dict(name=None, topic_id=topic_id)])
        request = produce_request(s.name, {0: BATCH, 9: BATCH})
        request["topic_data"][0]["topic_id"] = topic_id
        s.call("Produce", version=13, **request)
        for version in range(13, 19):
            fetch(s, topic_id, {0: 0, 9: 0}, version=version)
        s.call("DescribeTopicPartitions", version=0, topics=[dict(name=s.name)])
        s.call("DeleteTopics", topics=[dict(name=None, topic_id=topic_id)], timeout_ms=TIMEOUT_MS)

    probe("unknown id", UUID(int=12345))
    first = s.create_topic(s.name)["topic_id"]
    probe("known id", first)
    second = s.create_topic(s.name, 3)["topic_id"]
    probe("id of a deleted topic", first)
    s.case("name and id").call("DeleteTopics", topics=[dict(name=s.name, topic_id=second)])
    s.case("first page")
    s.call("DescribeTopicPartitions", version=0, topics=[dict(name=s.name)], response_partition_limit=2)
    probe("id of a recreated topic", second)


def sessions(s: Session) -> None:
    for version in (7, 12, 18):
        session(s, version)


def session(s: Session, version: int) -> None:
    topic_id, session_id = s.create_topic(s.name, 3)["topic_id"], 0

    def step(label: str, epoch: int, offsets: dict[int, int], **fields: Any) -> Any:
        fields |= dict(version=version, session_id=session_id, session_epoch=epoch)
        return fetch(s.case(label), topic_id, offsets, **fields)["session_id"]

    session_id = step("open", 0, {0: 0, 1: 0})
    step("no change", 1, {})
    s.produce(s.name, 1, BATCH)
    step("new record", 2, {})
    step("offset not advanced", 3, {})
    step("offset advanced", 4, {1: 1})
    step("repeated epoch", 4, {})
    step("skipped epoch", 6, {})
    step("added partition", 5, {2: 0})
    s.produce(s.name, 0, BATCH)
    forgotten = [dict(topic=s.name, topic_id=topic_id, partitions=[0])]
    step("forgotten partition", 6, {}, forgotten_topics_data=forgotten)
    s.delete_records(s.name, 1, 1)
    step("new log start", 7, {})
    step("offset out of range", 8, {2: 5})
    step("still out of range", 9, {})
    step("close", -1, {0: 0})
    step("closed", 10, {})
    session_id = step("reopen", 0, {0: 1})
    s.delete_topic(s.name)
    step("topic deleted in a session", 1, {})


def leader_epochs(s: Session) -> None:
    s.create_topic(s.name)
    s.produce(s.name, 0, BATCH)
    batch = s.fetch(s.name, 0, 0)["records"]
    s.note(batch_epoch=int.from_bytes(batch[12:16], signed=True) - s.first_epoch)
    for name, epoch in dict(none=-1, first=s.first_epoch, future=s.first_epoch + 1).items():
        s.case(f"current leader epoch {name}")
        request = fetch_request(s.name, {0: 0})
        request["topics"][0]["partitions"][0]["current_leader_epoch"] = epoch
        s.call("Fetch", **request)
        partitions = [dict(partition_index=0, timestamp=LATEST, current_leader_epoch=epoch)]
        s.call("ListOffsets", replica_id=-1, topics=[dict(name=s.name, partitions=partitions)])
        end_of_epoch(s, leader_epoch=s.first_epoch, current_leader_epoch=epoch)
        end_of_epoch(s.case(f"end of epoch {name}"), leader_epoch=epoch)
    end_of_epoch(s.case("unknown partition"), partition=9)


def special_offsets(s: Session) -> None:
    s.create_topic(s.name)
    for times in ([], [5, 9, 7], [8], [9, 9], [1, 12, 12]):
        s.case(f"after the timestamps {times}")
        if times:
            s.produce(s.name, 0, encode([RECORD._replace(timestamp=time) for time in times], "zstd"))
        for special in (MAX_TIMESTAMP, EARLIEST_LOCAL, LATEST_TIERED):
            s.list_offset(s.name, 0, special)
    s.case("max timestamp before version 7").list_offset(s.name, 0, MAX_TIMESTAMP, version=6)


def fetch(s: Session, topic_id: UUID, offsets: dict[int, int], **fields: Any) -> Message:
    topics = [
        topic | dict(topic_id=topic_id) for topic in fetch_request(s.name, offsets)["topics"] if offsets
    ]
    return s.call("Fetch", topics=topics, max_bytes=FETCH_BYTES, **fields)


def end_of_epoch(s: Session, **partition: int) -> None:
    s.call(
        "OffsetForLeaderEpoch", version=4, replica_id=-1, topics=[dict(topic=s.name, partitions=[partition])]
    )
