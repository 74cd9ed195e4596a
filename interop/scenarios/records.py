"""Produce, Fetch, ListOffsets and DeleteRecords."""

from collections import defaultdict
from dataclasses import dataclass, field
from itertools import product
from random import Random

from crc32c import crc32c

from interop.scenarios.session import Session
from interop.wire import (
    CODECS,
    EARLIEST,
    LATEST,
    TIMEOUT_MS,
    Connection,
    Record,
    encode,
    fetch_request,
    produce_request,
)

RECORD = Record(b"key", b"compressible " * 20)
BATCH = encode([RECORD])
TIME_SPREAD_MS = 1000
# Byte positions in a record batch.
MAGIC, CRC, ATTRIBUTES, LAST_OFFSET_DELTA, COUNT = 16, 17, 21, 23, 57


def round_trips(s: Session) -> None:
    topic = s.name
    s.create_topic(topic, len(CODECS))
    contents = (None, b"", bytes(range(256)))
    headers = [("a", b"1"), ("a", None), ("", b""), ("é", b"\xff"), ("a", b"1")] * 2
    records = [Record(*fields) for fields in product(contents, contents, ([], headers[:1], headers))]
    for partition, codec in enumerate(CODECS):
        s.case(codec).produce(topic, partition, encode(records, codec))
        s.fetch(topic, partition, 0)
    for offset in (-1, 5, len(records), len(records) + 1):
        s.case(f"fetch at {offset}").fetch(topic, 0, offset)
    s.case("first record exceeds max_bytes").fetch(topic, 0, len(records) - 1, max_bytes=1)
    s.case("min_bytes is not reached").fetch(topic, 0, 0, min_bytes=1 << 20, max_wait_ms=50)
    s.case("unknown fetch session").call(
        "Fetch", **fetch_request(topic, {0: 0}), session_id=7, session_epoch=1
    )
    with Connection(s.bootstrap) as waiting:
        request = fetch_request(topic, {0: len(records)})
        waiting.send("Fetch", **request, max_wait_ms=TIMEOUT_MS)
        s.case("long poll").produce(topic, 0, BATCH)
        s.record(waiting, request)
    s.case("acks=0").send("Produce", **produce_request(topic, {0: BATCH}) | dict(acks=0))
    s.produce(topic, 0, BATCH)
    mixed = {0: BATCH, 1: BATCH[:-1] + b"\x01", 2: BATCH, 99: BATCH}
    s.case("some partitions fail").call("Produce", **produce_request(topic, mixed))
    s.call("Fetch", **fetch_request(topic, {0: 20, 1: 1000, 2: 0, 99: 0}))
    for timestamp in (0, -1):
        s.case(f"timestamp {timestamp}")
        s.fetch(topic, 3, s.produce(topic, 3, encode([RECORD._replace(timestamp=timestamp)]))["base_offset"])
    for name, partition in ((topic, 99), (topic, -1), ("missing", 0)):
        s.case(f"unknown partition {partition}").produce(name, partition, BATCH)
        s.fetch(name, partition, 0)
        s.list_offset(name, partition, LATEST)
        s.delete_records(name, partition, 0)


def invalid_batches(s: Session) -> None:
    topic = s.name
    batches = {
        "too large": encode([Record(None, bytes(1_100_000))]),
        "too large only when decompressed": encode([Record(None, bytes(1_100_000))], "gzip"),
        "bad CRC": BATCH[:-1] + b"\x01",
        "truncated batch": BATCH[:-5],
        "no batch": b"",
        "two batches": BATCH * 2,
        "no records": encode([]),
        "magic 1": patch(MAGIC, b"\x01"),
        "control batch": patch(ATTRIBUTES, b"\x00\x20"),
        "not gzip": patch(ATTRIBUTES, b"\x00\x01"),
        "wrong count": patch(COUNT, (2).to_bytes(4)),
        "wrong last offset": patch(LAST_OFFSET_DELTA, (5).to_bytes(4)),
        "reserved header": encode([RECORD._replace(headers=[("millrace.nulls", b"1")])]),
        "timestamp in 2200": encode([RECORD._replace(timestamp=7_260_000_000_000)]),
        "largest timestamp": encode([RECORD._replace(timestamp=2**63 - 1)]),
        "large key": encode([Record(bytes(100_000), b"")]),
        "large header": encode([RECORD._replace(headers=[("h" * 1000, bytes(100_000))])]),
        "many headers": encode([RECORD._replace(headers=[("h", None)] * 1000)]),
    }
    s.create_topic(topic, len(batches) + 1)
    for partition, (label, batch) in enumerate(batches.items(), 1):
        s.case(label).produce(topic, partition, batch)
    for acks in (2, -2):
        s.case(f"acks={acks}").produce(topic, 0, BATCH, acks=acks)
    s.case("zstd before version 7").produce(topic, 0, encode([RECORD], "zstd"), version=6)
    for excess in (1, 0):
        s.case(f"{excess} over max.message.bytes").alter(topic, {"max.message.bytes": len(BATCH) - excess})
        s.produce(topic, 0, BATCH)
    s.fetch(topic, 0, 0)


def idempotence(s: Session) -> None:
    topic, producer = s.name, new_producer(s)
    s.create_topic(topic, 3)

    def send(label: str, epoch: int, sequence: int, count: int = 2, partition: int = 0) -> None:
        s.case(label).produce(topic, partition, encode([RECORD] * count, "none", producer, epoch, sequence))

    for sequence in range(0, 12, 2):
        send("in order", 0, sequence)
    send("duplicate of the last batch", 0, 10)
    send("duplicate of the fifth last batch", 0, 2)
    send("duplicate of the sixth last batch", 0, 0)
    send("overlap", 0, 10, count=3)
    send("gap", 0, 13)
    send("negative sequence", 0, -1)
    send("new epoch not from 0", 1, 12)
    send("new epoch", 1, 0)
    send("old epoch", 0, 12)
    send("duplicate in an old epoch", 0, 10)
    send("first batch of a partition not from 0", 0, 7, partition=1)
    s.case("no producer id").produce(topic, 2, BATCH)
    send("first batch of a producer not from 0", 0, 7, partition=2)
    s.case("stored once").fetch(topic, 0, 0)
    s.delete_records(topic, 0, LATEST)
    send("duplicate of a deleted batch", 1, 0)
    send("in order after DeleteRecords", 1, 2)
    s.case("recreate").delete_topic(topic)
    s.create_topic(topic)
    send("same sequence in a recreated topic", 1, 0)
    s.fetch(topic, 0, 0)


@dataclass
class Partition:
    """Enough state to aim requests at the boundaries."""

    start: int = 0
    end: int = 0
    epoch: int = 0
    sequence: int = 0
    idempotent_batches: list[bytes] = field(default_factory=list)


def random_records(s: Session) -> None:
    s.vary_versions = True
    topic, random, producer, count = s.name, s.random, new_producer(s), 2
    partitions: defaultdict[int, Partition] = defaultdict(Partition)
    s.create_topic(topic, count)
    weights = dict(produce=20, idempotent=25, retry=10, fetch=25, offsets=15, trim=4, grow=0.5, recreate=0.5)
    for operation in random.choices(list(weights), list(weights.values()), k=s.steps):
        s.case(operation)
        index = count if random.random() < 0.03 else random.randrange(count)
        state = partitions[index]
        offset = random.choice([state.start, state.end, random.randint(0, state.end)]) + random.randint(-2, 1)
        match operation:
            case "produce" | "idempotent":
                random_produce(s, index, state, producer if operation == "idempotent" else None)
            case "retry" if state.idempotent_batches:
                s.produce(topic, index, random.choice(state.idempotent_batches[-7:]))
            case "fetch":
                s.fetch(topic, index, offset, isolation_level=random.randrange(2))
            case "offsets":
                s.list_offset(topic, index, random.choice([LATEST, EARLIEST, *random_times(random, 3)]))
            case "trim":
                state.start = max(state.start, s.delete_records(topic, index, offset)["low_watermark"])
                # A duplicate's offset is lost with its records; `idempotence` covers that.
                state.idempotent_batches.clear()
            case "grow":
                count += 1
                s.add_partitions(topic, count)
                s.metadata(topic)
            case "recreate":
                count = random.randint(1, 3)
                partitions.clear()
                s.delete_topic(topic)
                s.create_topic(topic, count)
                s.metadata(topic)
    starts = {index: partitions[index].start for index in range(count)}
    s.case("final contents").call("Fetch", **fetch_request(topic, starts))


def random_produce(s: Session, index: int, state: Partition, producer: int | None) -> None:
    random = s.random
    records = [random_record(random, time) for time in random_times(random, random.randint(1, 8))]
    epoch, sequence = state.epoch, state.sequence
    if sequence and random.random() < 0.2:
        gap, old_epoch = (epoch, sequence + 1), (max(epoch - 1, 0), sequence)
        epoch, sequence = random.choice([gap, old_epoch, (epoch + 1, 0), (epoch + 1, sequence)])
    codec = random.choice(CODECS)
    batch = encode(records, codec) if producer is None else encode(records, codec, producer, epoch, sequence)
    # With acks=1, Kafka responds before it raises the high watermark.
    result = s.produce(s.name, index, batch, acks=-1)
    if result["error_code"] == 0:
        state.end = result["base_offset"] + len(records)
        if producer is not None:
            state.epoch, state.sequence = epoch, sequence + len(records)
            state.idempotent_batches.append(batch)


def random_record(random: Random, timestamp: int) -> Record:
    def content() -> bytes | None:
        return random.choice([None, b"", random.randbytes(5), random.randbytes(3) * random.randrange(200)])

    headers = [(random.choice(["", "a", "é"]), content()) for _ in range(random.choice([0, 0, 1, 3, 10]))]
    return Record(content(), content(), headers, timestamp)


def random_times(random: Random, count: int) -> list[int]:
    return [RECORD.timestamp + random.randrange(TIME_SPREAD_MS) for _ in range(count)]


def new_producer(s: Session) -> int:
    return int(s.call("InitProducerId", transactional_id=None)["producer_id"])


def patch(position: int, content: bytes) -> bytes:
    """BATCH with some bytes replaced, and a valid CRC."""
    batch = BATCH[:position] + content + BATCH[position + len(content) :]
    return batch[:CRC] + crc32c(batch[ATTRIBUTES:]).to_bytes(4) + batch[ATTRIBUTES:]
