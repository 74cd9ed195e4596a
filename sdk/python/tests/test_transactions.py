"""Tables, conflicts and the retry loop."""

import math
import pickle
import time
import uuid
from contextlib import suppress
from datetime import timedelta

import pytest

import millrace
from conftest import Node, fails, increment, values
from millrace import Conflict


def test_reads_see_committed_rows_under_own_writes(db, table):
    binary = bytes(range(256))
    rows = {b"": b"", b"a": binary, b"b": b"2", b"\xff": b"3"}
    db.run(lambda tx: [tx.put(table, *row) for row in rows.items()])

    def change(tx):
        tx.delete(table, b"b")
        tx.put(table, "é", bytearray(b"4"))
        assert [tx.get(table, key) for key in ("", "a", "b")] == [b"", binary, None]
        assert tx.get_many(table, iter(["é", b"b", "a"])) == [b"4", None, binary]
        return tx.scan(table)

    expected = [(b"", b""), (b"a", binary), ("é".encode(), b"4"), (b"\xff", b"3")]
    assert db.run(change) == db.run(lambda tx: tx.scan(table)) == expected
    assert table.memory_bytes > len(binary)
    for key in ("ab", b"ab", b""):
        with pytest.raises(TypeError, match="not one key"):
            db.run(lambda tx, key=key: tx.get_many(table, key))


@pytest.mark.parametrize(
    ("bounds", "keys"),
    [
        ({"begin": "b"}, "b b1 c"),
        ({"end": "b1"}, "a b"),
        ({"end": ""}, ""),
        ({"begin": "b", "end": "c"}, "b b1"),
        ({"prefix": "b"}, "b b1"),
        ({"prefix": ""}, "a b b1 c"),
    ],
)
def test_ranges(db, table, bounds, keys):
    def scan(**options):
        return [key.decode() for key, _ in db.run(lambda tx: tx.scan(table, **options))]

    every, keys = ["a", "b", "b1", "c"], keys.split()
    db.run(lambda tx: [tx.put(table, key, "") for key in every])
    assert scan(**bounds) == keys
    assert scan(**bounds, reverse=True, limit=1) == keys[-1:]
    assert db.run(lambda tx: tx.delete_range(table, **bounds)) == len(keys)
    assert scan() == [key for key in every if key not in keys]


def test_a_conflict_names_its_keys(db, table):
    def rival(tx):
        tx.put(table, "k", "")
        tx.put(table, "p1", "")
        tx.append_lock("r")
        tx.append_lock("w")

    def body(tx):
        tx.get(table, "k")
        tx.get(table, "unchanged")
        tx.scan(table, prefix="p")
        tx.read_lock("r")
        tx.write_lock("w")
        tx.put(table, "result", "")
        db.run(rival)

    # On a slow host, a short timeout may pass before the first conflict.
    for timeout in (0.2, 2, 60):
        with pytest.raises(millrace.Error) as raised:
            db.run(body, timeout=timeout)
        if raised.type is millrace.ConflictError:
            break
    error = pickle.loads(pickle.dumps(raised.value))
    assert (type(error), error.code, error.name, error.retryable) == (
        millrace.ConflictError,
        100,
        "conflict",
        True,
    )
    assert set(error.conflicts) == {
        Conflict("key", table.name, b"k"),
        Conflict("range", table.name, b"p", b"q"),
        Conflict("lock", None, b"r"),
        Conflict("lock", None, b"w"),
    }
    assert f'{table.name}["k"]' in str(error)
    assert db.run(lambda tx: tx.get(table, "result")) is None


def test_snapshot_reads_and_append_locks_do_not_conflict(db, table):
    def body(tx):
        before = tx.get(table, "count", snapshot=True)
        rival = db.commit(lambda other: (increment(other, table), other.write_lock("a")))
        assert dict(tx.scan(table, snapshot=True)).get(b"count") == before
        assert tx.read_version() < rival.version
        tx.append_lock("a")
        tx.put(table, "result", "")
        return rival.version

    committed = db.commit(body)
    assert committed.value < committed.version <= db.latest_version()


def test_threads_lose_no_update(db, table, threads):
    counts = threads.map(lambda _: db.run(lambda tx: increment(tx, table)), range(100))
    assert sorted(counts) == list(range(1, 101))


@pytest.mark.parametrize("has_lock", [False, True])
def test_a_restart_of_the_node_repeats_only_a_body_with_locks_and_commits_once(has_lock):
    with Node() as node, node.connect() as db:
        table, counts = db.table("counter"), []

        def body(tx):
            counts.append(increment(tx, table))
            if has_lock:
                tx.write_lock("lock")
            if len(counts) == 1:
                node.kill()
                node.start()

        assert db.commit(body).attempts >= len(counts)
        assert (len(counts) > 1) == has_lock
        assert values(db.pull(table)) == [b"1"]


@pytest.mark.parametrize("error", [KeyError("mine"), KeyboardInterrupt()])
def test_an_exception_passes_through_and_ends_the_transaction(db, table, error):
    escaped = []

    def body(tx):
        escaped.append(tx)
        tx.put(table, "k", "v")
        raise error

    with pytest.raises(type(error)) as raised:
        db.run(body)
    assert raised.value is error
    with pytest.raises(millrace.Error, match="has ended"):
        escaped[0].put(table, "k", "late")
    assert db.run(lambda tx: tx.scan(table)) == []


def test_an_ignored_error_still_prevents_the_commit(db, table):
    def body(tx):
        tx.put(table, "k", "v")
        with suppress(millrace.Error):
            tx.append(table, "v")

    with fails("wrong_kind"):
        db.run(body)
    assert values(db.pull(table)) == []


def test_a_body_that_would_not_run_is_refused(db, table):
    async def body(tx):
        tx.put(table, "k", "v")

    with pytest.raises(TypeError, match="millrace.aio"):
        db.run(body)
    with pytest.raises(TypeError, match="generator"):
        db.run(lambda tx: (tx.put(table, key, "v") for key in "ab"))


def test_an_idempotency_id_commits_once(db, stream):
    request = uuid.uuid4()
    first = db.append(stream, "a", idempotency_id=request)
    again = db.commit(lambda tx: tx.append(stream, "a"), idempotency_id=request.bytes, timeout=math.inf)
    assert (again.version, again.offset(stream)) == (first.version, 0)
    assert values(db.pull(stream)) == [b"a"]


def test_a_new_idempotency_id_commits_once(db, stream):
    db.append(stream, "a")
    request = db.new_idempotency_id()
    assert [db.append(stream, "b", idempotency_id=request).is_repeat for _ in range(2)] == [False, True]
    assert values(db.pull(stream)) == [b"a", b"b"]


def test_errors_carry_their_codes(node, db, table, stream):
    with fails("bad_name"):
        db.table("a b")
    with fails("wrong_kind"):
        db.table(stream.name)
    with fails("unknown_stream"):
        db.table("missing", create=False)
    with fails("key_too_long"):
        db.run(lambda tx: tx.put(table, bytes(20_000), ""))
    with fails("limit_exceeded"):
        db.append(stream, "v", headers={"n" * 70_000: ""})
    with fails("range_inverted"):
        db.run(lambda tx: tx.scan(table, "b", "a"))
    db.run(lambda tx: tx.put(table, "k", bytes(2000)))
    with node.connect(table_bytes_max=1000) as small:
        with fails("unknown_stream"):
            small.run(lambda tx: tx.get(table, "k"))
        served = small.table(table.name, create=False)
        assert small.run(lambda tx: tx.get(served, "k")) == bytes(2000)


def test_rows_expire(db, table):
    db.run(lambda tx: tx.put(table, "k", "v"))
    db.expire_rows(table, timedelta(milliseconds=1))
    for _ in range(600):
        if db.run(lambda tx: tx.get(table, "k")) is None:
            return
        time.sleep(0.1)
    pytest.fail("the row has not expired")


def test_bad_arguments(db, table):
    with pytest.raises(TypeError, match="not int"):
        db.run(lambda tx: tx.put(table, "k", 1))
    with pytest.raises(ValueError, match="begin and prefix"):
        db.run(lambda tx: tx.scan(table, "a", prefix="b"))
    with pytest.raises(ValueError, match="every row"):
        db.run(lambda tx: tx.delete_range(table))
    with pytest.raises(ValueError, match="16 bytes"):
        db.run(id, idempotency_id=b"short")
    for timeout in (-1, math.nan):
        with pytest.raises(ValueError, match="at least 0 seconds"):
            db.run(id, timeout=timeout)
