"""Compression and retention."""

from itertools import product

from kafka.record.memory_records import MemoryRecords

from interop.harness import wait_until
from interop.scenarios.records import BATCH, RECORD
from interop.scenarios.session import Session
from interop.wire import CODECS, EARLIEST, LATEST, Message, Record, encode, succeeded

COMPACT = {"cleanup.policy": "compact", "segment.ms": 100, "min.cleanable.dirty.ratio": 0}
EXPIRE = {"retention.ms": 1000}
BATCHES = 3


def compression(s: Session) -> None:
    forced = product(("uncompressed", *CODECS[1:]), ("none", "lz4"))
    for setting, codec in (*product(["producer"], CODECS), *forced):
        topic = f"{s.name}-{setting}-{codec}"
        s.case(f"compression.type={setting}, sent as {codec}")
        s.create_topic(topic, 1, {"compression.type": setting})
        s.produce(topic, 0, encode([RECORD] * 100, codec))
        fetched = MemoryRecords(bytes(s.fetch(topic, 0, 0)["records"]))
        s.note(codecs={CODECS[batch.compression_type] for batch in fetched})
        s.fetch(topic, 0, 99)
    s.case("zstd topic before Fetch version 10").fetch(f"{s.name}-zstd-none", 0, 0, version=9)


def retention(s: Session) -> None:
    """Kafka deletes whole segments, so each topic either keeps or loses everything."""
    # The configs at creation, a later change, and whether the records expire. Those that do come first,
    # so that retention has run when the others are read.
    cases: dict[str, tuple[Message, Message, bool]] = {
        "age": (EXPIRE, {}, True),
        "shortened": ({}, EXPIRE, True),
        "compact-and-delete": (EXPIRE | {"cleanup.policy": "compact,delete"}, {}, True),
        "compacted-then-both": (COMPACT, EXPIRE | {"cleanup.policy": "compact,delete"}, True),
        "compacted-then-delete": (COMPACT, EXPIRE | {"cleanup.policy": "delete"}, True),
        "compacted": (COMPACT, EXPIRE, False),
        "compacted-then-unlimited": (COMPACT, {"cleanup.policy": "delete"}, False),
        "delete-then-compact": ({}, EXPIRE | {"cleanup.policy": "compact"}, False),
        "compressed-size": ({"retention.bytes": 100_000}, {}, False),
    }
    for topic, (configs, _, _) in cases.items():
        s.case(topic).create_topic(topic, 1, configs)
        for index in range(BATCHES):
            # Kafka starts a segment by timestamp, and never compacts the last one.
            record = Record(b"%d" % (index // 2), bytes(200_000), timestamp=RECORD.timestamp + 1000 * index)
            succeeded(s.unrecorded.produce(topic, 0, encode([record], "zstd")))
    for topic, (configs, change, _) in cases.items():
        if configs == COMPACT:
            await_compaction(s.case(topic), topic)
        if change:
            s.case(topic).alter(topic, change)
    for topic, (_, _, expires) in cases.items():
        s.case(topic)
        if expires:
            await_expiry(s, topic)
        for timestamp in (EARLIEST, LATEST, 0):
            s.list_offset(topic, 0, timestamp)
        s.fetch(topic, 0, 0)
        s.produce(topic, 0, BATCH)


def await_compaction(s: Session, topic: str) -> None:
    wait_until("compaction", lambda: len(s.unrecorded.read(topic)) < BATCHES)


def await_expiry(s: Session, topic: str) -> None:
    wait_until("expiry", lambda: s.unrecorded.list_offset(topic, 0, EARLIEST)["offset"] == BATCHES)
