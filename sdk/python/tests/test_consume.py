"""Streams, time slices, subscriptions and services."""

import json
import subprocess
import time
from datetime import datetime, timedelta, timezone

import pytest

import millrace
from conftest import BINARY, Node, fails, values
from millrace import Record

NOON = datetime(2020, 1, 1, 12, 0, 0, 1, timezone(timedelta(hours=2)))


def test_a_reused_offset_warns_and_can_be_refused():
    with Node() as node:
        node.kill()
        subprocess.run([BINARY, "cluster", "recover", "--rolled-back", "--dir", node.dir], check=True)
        node.start()
        with node.connect() as db:
            stream = db.stream("orders")
            db.append(stream, "new")
            with pytest.warns(RuntimeWarning, match="continue at 0"):
                assert not values(db.pull(stream, offset=1))
            subprocess.run([BINARY, "cluster", "reused-offsets", "refuse", "--dir", node.dir], check=True)
            with fails("abandoned_version"):
                db.trim(stream, before=1)


def test_a_subscription_by_prefix_has_snapshots_new_streams_and_watermarks(db, node):
    stock = db.table("shop.stock")
    db.run(lambda tx: tx.put(stock, "bolts", "1"))
    subprocess.run([BINARY, "stream", "compact", "shop.stock", "--dir", node.dir], check=True)
    with db.subscribe("engine", prefix="shop.", watermarks=0.01) as engine:
        db.append(db.stream("shop.orders"), "2")
        rows, creation, order, watermark = (engine.next_batch() for _ in range(4))
        assert (values([rows]), rows.version) == ([b"1"], engine.whole_after)
        assert creation.created == (order.records[0].stream,) == ("shop.orders",)
        assert (watermark.records, watermark.version > order.version) == ([], True)
    assert [found.name for found in db.streams_with_prefix("shop.")] == ["shop.orders", "shop.stock"]


def test_a_subscription_by_prefix_skips_a_deleted_stream_only_on_request(db):
    kept, gone = db.stream("day.1"), db.stream("day.2")
    read = db.append(kept, "read").version
    lost = db.append(gone, "lost").version
    db.append(kept, "next")
    db.delete(gone)
    with pytest.raises(millrace.Error, match=f"skip_deleted_through to {lost}"):
        db.subscribe("days", prefix="day.", after=read)
    with db.subscribe("days", prefix="day.", after=read, skip_deleted_through=lost) as days:
        assert values([days.next_batch()]) == [b"next"]


def test_a_subscription_by_prefix_can_continue_after_a_deletion(db):
    kept, gone = db.stream("cart.1"), db.stream("cart.2")
    with db.subscribe("carts", prefix="cart.", continue_after_deletions=True) as carts:
        db.append(gone, "closed")
        closed = carts.next_batch()
        db.delete(gone)
        carts.checkpoint(closed.version)
        db.append(kept, "next")
        assert carts.next_batch().deleted == ("cart.2",)
        assert values([closed, carts.next_batch()]) == [b"closed", b"next"]


def test_a_batch_has_a_whole_transaction(db, stream, table):
    def body(tx):
        tx.append(stream, b"\xff", key="k", event_time=NOON, headers=[("h", "1"), ("h", "2")])
        tx.put(table, "a", "1")
        tx.delete(table, "b")

    version = db.commit(body).version
    [batch] = db.pull([stream, table])
    index = batch.records[0].transaction
    assert batch.version == version
    assert batch.records == [
        Record(
            stream.name, 0, index, "append", b"k", b"\xff", 1577872800000001, [(b"h", b"1"), (b"h", b"2")]
        ),
        Record(table.name, 0, index, "put", b"a", b"1", None, []),
        Record(table.name, 1, index, "delete", b"b", b"", None, []),
    ]
    assert [record.event_time for record in batch.records] == [NOON, None, None]


def test_starts_and_filters(db, stream):
    def pulled(**options):
        return b"".join(values(db.pull(stream, **options)))

    first = db.append(stream, "a", key="x1", event_time=-1)
    db.append(stream, "b", key="y1", event_time=NOON, headers={"h": "1"})
    db.append(stream, "c", key="z1", event_time=NOON + timedelta(microseconds=1), headers={"h": "2"})
    assert pulled() == pulled(start="oldest") == b"abc"
    assert pulled(start="newest") == b""
    assert pulled(after=first.version) == pulled(offset=1) == b"bc"
    assert pulled(key_prefix="y") == pulled(headers={"h": "1"}) == b"b"
    assert pulled(key_prefix=["y", b"z"]) == pulled(headers={"h": None}) == b"bc"
    assert pulled(until=0) == pulled(until=NOON) == b"a"
    assert pulled(since=NOON) == b"bc"
    assert pulled(since=NOON, until=NOON + timedelta(microseconds=1)) == b"b"
    earliest = min(batch.commit_time for batch in db.pull(stream))
    assert pulled(since=earliest, by="commit") == b"abc"
    assert pulled(since=earliest) == pulled(until=earliest, by="commit") == b""


@pytest.mark.parametrize(
    ("options", "error", "message"),
    [
        ({"since": datetime(2020, 1, 1)}, ValueError, "time zone"),
        ({"until": 1.5}, TypeError, "microseconds"),
        ({"by": "wall"}, ValueError, "'event' or 'commit'"),
        ({"start": "latest"}, ValueError, "'oldest' or 'newest'"),
        ({"after": 0, "offset": 0}, ValueError, "exclude each other"),
        ({"after": -1}, ValueError, "at least 0"),
        ({"after": 2**64 - 1}, millrace.Error, "future_version"),
        ({"streams": "orders"}, TypeError, "a Stream or a Table"),
    ],
)
def test_bad_pulls(db, stream, options, error, message):
    with pytest.raises(error, match=message):
        db.pull(**{"streams": stream, **options})


def test_a_timeout_loses_nothing(db, stream):
    pull = db.pull(stream, follow=True)
    for value in (b"a", b"b"):
        with pytest.raises(millrace.TimedOutError):
            pull.next_batch(0.01)
        db.append(stream, value)
        assert values([next(pull)]) == [value]


def test_a_subscription_resumes_after_its_checkpoint(db, stream, threads):
    versions = [db.append(stream, value).version for value in "abc"]
    with db.subscribe("billing", stream) as billing:
        applied = threads.submit(db.wait_applied, "billing", stream, versions[0])
        assert values([next(billing), next(billing)]) == [b"a", b"b"]
        assert not applied.done()
        billing.checkpoint(versions[0])
        applied.result()
    assert next(db.subscribe("billing", stream, start="newest")).version == versions[1]
    assert next(db.subscribe("billing", stream, after=versions[1])).version == versions[2]
    db.mark_applied("billing", stream, versions[2])
    db.wait_applied("billing", stream, versions[2])
    db.unsubscribe("billing", stream)
    with fails("unknown_cursor"):
        db.wait_applied("billing", stream, versions[2])


def test_trim_and_delete(db, stream):
    assert [db.append(stream, value).offset(stream) for value in "abc"] == [0, 1, 2]
    db.trim(stream, before=2)
    while db.offsets(stream) != range(2, 3):
        time.sleep(0.01)
    assert values(db.pull(stream)) == [b"c"]
    with fails("trimmed"):
        db.pull(stream, offset=0)
    assert stream.name in [listed.name for listed in db.streams()]
    db.delete(stream)
    assert stream.name not in [listed.name for listed in db.streams()]


def test_retention_policies(node, db, stream):
    def retain(**options):
        db.retain(stream, **options)
        lines = subprocess.check_output([BINARY, "cursor", "list", "--dir", node.dir, "-o", "json"])
        policies = {
            row["name"]: (row["age_ms"], row["policy_bytes"]) for row in map(json.loads, lines.splitlines())
        }
        return policies.get(stream.name, (0, 0))

    assert retain(age=timedelta(hours=1)) == (3_600_000, 0)
    assert retain(size_bytes=1000) == (0, 1000)
    assert retain(forever=True) == (0, 2**64 - 1)
    assert retain() == (0, 0)


def test_a_service_never_overdraws(db, stream, threads):
    withdrawn = []
    service, feed = db.service("teller", stream, 0)

    def withdraw(tx):
        tx.write_lock(stream.name)
        if len(withdrawn) >= 5:
            raise LookupError("no funds")
        tx.append(stream, str(len(withdrawn)))

    with feed:
        feeding = threads.submit(feed.run, lambda update: withdrawn.extend(values(update.batches)))
        calls = [threads.submit(service.run, withdraw) for _ in range(12)]
        assert [type(call.exception()) for call in calls if call.exception()] == [LookupError] * 7
        service.wait_applied(db.latest_version())
        with pytest.raises(RuntimeError, match="only once"):
            feed.run(print)
    feeding.result()
    assert withdrawn == [b"0", b"1", b"2", b"3", b"4"]


def test_a_failed_feed_stops_its_service_and_confirms_nothing(db, stream):
    async def never_awaited(update):
        pass

    version = db.append(stream, "a").version
    service, feed = db.service("teller", stream, 0)
    with pytest.raises(TypeError, match="millrace.aio"):
        feed.run(never_awaited)
    with pytest.raises(millrace.Error, match="feed has stopped"):
        service.wait_applied(version)
    assert next(db.subscribe("teller", stream)).version == version


def test_a_batch_says_whether_a_trim_may_have_made_it_partial(db, stream):
    both = [stream, db.stream(stream.name + "-short")]
    for value in "ab":
        db.run(lambda tx, value=value: [tx.append(each, value) for each in both])
    db.trim(both[1], before=1)
    assert [(len(batch.records), batch.may_be_partial) for batch in db.pull(both)] == [(1, True), (2, False)]


def test_a_new_reader_learns_that_records_are_gone(db, stream):
    for value in "ab":
        db.append(stream, value)
    assert db.pull(stream).trimmed_streams == ()
    db.trim(stream, before=1)
    assert db.pull(stream).trimmed_streams == (stream.name,)
    for _ in range(2):
        with db.subscribe("late", stream) as late:
            assert late.trimmed_streams == (stream.name,)
    db.mark_applied("late", stream, db.latest_version())
    with db.subscribe("late", stream) as late:
        assert late.trimmed_streams == ()


def test_reading_only_partition_0_warns(db):
    partitions = [db.stream("clicks"), db.stream("clicks/1")]
    for read in [db.pull, lambda some: db.subscribe("c", some), lambda some: db.service("s", some, 0)[1]]:
        with pytest.warns(RuntimeWarning, match="clicks is only partition 0"):
            read(partitions[0]).close()
        read(partitions).close()
    db.subscribe("c", partitions[0], prefix="clicks/").close()


def test_a_time_slice_of_a_trimmed_stream_warns(db, stream, recwarn):
    for time_us, value in enumerate("ab"):
        db.append(stream, value, event_time=time_us)
    assert values(db.pull(stream, since=0)) == [b"a", b"b"]
    db.trim(stream, before=1)
    assert values(db.pull(stream)) == [b"b"]
    assert not [caught for caught in recwarn if caught.category is RuntimeWarning]
    with pytest.warns(RuntimeWarning, match="may lack records") as warned:
        assert values(db.pull(stream, since=0)) == [b"b"]
    assert warned[0].filename == __file__
    while db.offsets(stream) != range(1, 2):
        time.sleep(0.01)
    with fails("trimmed"):
        values(db.pull(stream, since=0, after=0))
