"""Counters, event streams and leases."""

from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest

from conftest import fails
from millrace import Retention


def test_threads_add_to_one_counter(db, table):
    with ThreadPoolExecutor(16) as pool:
        assert sorted(pool.map(lambda _: db.add(table, "k", 1), range(200))) == list(range(1, 201))
    assert db.run(lambda tx: (tx.add(table, "k", -201), tx.get(table, "k"))) == (-1, b"-1")
    with fails("limit_exceeded"):
        db.add(table, "k", -(2**63))


def test_events_are_appended_and_read_by_offset(db, stream):
    for _ in range(3):
        db.run(lambda tx: tx.append(stream, str(tx.next_offset(stream))))
    page = db.read_stream(stream, limit=2, reverse=True)
    assert [(record.offset, record.value) for record in page.records] == [(2, b"2"), (1, b"1")]
    assert (page.has_more, page.offsets) == (True, range(3))
    assert db.read_stream(stream, offset=3).records == []


def test_a_row_expires_after_its_ttl(db, table):
    db.run(lambda tx: tx.put(table, "k", "v", ttl=timedelta(milliseconds=1)))
    with db.pull(table, follow=True) as pull:
        assert [next(pull).records[0].op for _ in range(2)] == ["put", "delete"]
    with fails("malformed"):
        db.run(lambda tx: tx.put(table, "k", "v", ttl=timedelta(seconds=-1)))
    with pytest.raises(TypeError, match="timedelta"):
        db.run(lambda tx: tx.put(table, "k", "v", ttl=5))


def test_retention_is_read_back(db, stream):
    for setting in [{"age": timedelta(days=1)}, {"size_bytes": 9}, {"forever": True}, {}]:
        db.retain(stream, **setting)
        assert db.retention(stream) == Retention(**setting)
