"""The records of the load, and checks of a log that holds them. A key is WRITER/SEQUENCE."""

import hashlib
from typing import NamedTuple

import millrace

from interop.harness import HANG_SECONDS, expect, expect_same

NATIVE, KAFKA, API = "shop.native", "shop.kafka", "shop.api"
COUNTERS = "shop.counters"
WRITERS = {NATIVE: 21, KAFKA: 20, API: 20}
VALUE_BYTES = 8192


class Stored(NamedTuple):
    version: int
    offset: int
    key: str


Log = dict[str, list[Stored]]


def value_of(key: str) -> str:
    return hashlib.shake_128(key.encode()).hexdigest(VALUE_BYTES // 2)


def read_log(db: millrace.Database) -> Log:
    """Reads a log without writers, and checks its values and counters."""
    log: Log = {stream: [] for stream in WRITERS}
    for stream, records in log.items():
        with db.pull(db.stream(stream)) as pull:
            while batch := pull.next_batch(HANG_SECONDS):
                for record in batch.records:
                    key = record.key.decode()
                    expect(record.value.decode() == value_of(key), f"{stream}: wrong value of {key}")
                    records.append(Stored(batch.version, record.offset, key))
    table = db.table(COUNTERS, create=False)
    counters = db.run(lambda tx: [int(tx.get(table, str(n)) or 0) for n in range(WRITERS[NATIVE])])
    expect_same(COUNTERS, counters, count_by_writer(NATIVE, log[NATIVE]))
    return log


def count_by_writer(stream: str, records: list[Stored]) -> list[int]:
    """Fails if a writer's sequence has a gap or a repeat."""
    counts = [0] * WRITERS[stream]
    for record in records:
        writer, sequence = map(int, record.key.split("/"))
        expect(sequence == counts[writer], f"{stream}: {record}, expected sequence {counts[writer]}")
        counts[writer] += 1
    return counts
