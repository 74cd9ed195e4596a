"""The asyncio API: concurrency, cancellation and closing."""

import asyncio
import functools
import inspect
from unittest import mock

import pytest

import millrace
from conftest import Node, values
from millrace import aio


@pytest.fixture
def adb(node):
    """A connection that outlives the event loop that opened it."""
    db = asyncio.run(node.connect(aio))
    yield db
    db.close()


def in_loop(test):
    return functools.wraps(test)(lambda **fixtures: asyncio.run(test(**fixtures)))


async def started(coroutine):
    task = asyncio.create_task(coroutine)
    await asyncio.sleep(0)
    return task


async def cancel(task):
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


@pytest.mark.parametrize("name", aio.__all__)
def test_both_apis_have_the_same_calls(name):
    def public(api):
        return {member for member in dir(getattr(api, name)) if not member.startswith("_")}

    assert public(aio) == public(millrace)


def test_reads_are_coroutine_functions(adb):
    asyncio.run(mock.create_autospec(aio.Transaction, instance=True).get("table", "key"))
    with mock.patch.object(aio.Transaction, "get", return_value=b"x"):
        assert asyncio.run(adb.run(lambda tx: tx.get("table", "key"))) == b"x"
    assert inspect.iscoroutinefunction(aio.Transaction.get)
    assert asyncio.run(adb.run(lambda tx: inspect.iscoroutinefunction(tx.get) and tx.get.__name__)) == "get"


def test_tasks_on_several_loops_lose_no_update(adb, table, threads):
    table = asyncio.run(adb.table(table.name))

    async def increment(tx):
        count = int(await tx.get(table, "count") or 0)
        tx.put(table, "count", str(count + 1))
        return count

    async def tasks():
        return await asyncio.gather(*(adb.run(increment) for _ in range(30)))

    counts = threads.map(lambda _: asyncio.run(tasks()), range(3))
    assert sorted(sum(counts, [])) == list(range(90))


@in_loop
async def test_a_cancelled_body_commits_nothing(adb, table):
    table = await adb.table(table.name)

    async def body(tx):
        tx.put(table, "k", "v")
        await asyncio.Event().wait()

    await cancel(await started(adb.run(body)))
    assert await adb.run(lambda tx: tx.scan(table)) == []


@in_loop
async def test_a_cancelled_read_loses_no_batch(adb, db, stream):
    async with await adb.subscribe("reader", await adb.stream(stream.name)) as subscription:
        for value in (b"a", b"b", b"c"):
            reading = await started(subscription.next_batch())
            # Blocks the loop, so that the batch arrives for a task that will not run again.
            db.append(stream, value)
            list(db.pull(stream))
            await cancel(reading)
            assert values([await anext(subscription)]) == [value]


@in_loop
async def test_an_async_feed_is_awaited(adb, stream):
    stream, marks = await adb.stream(stream.name), []

    async def apply(update):
        await asyncio.sleep(0.01)
        marks.append(update.mark)

    service, feed = await adb.service("teller", stream, 0)
    feeding = await started(feed.run(apply))
    committed = await service.commit(lambda tx: tx.append(stream, "a"))
    assert await service.run(lambda tx: list(marks)) == [committed.version]
    await cancel(feeding)


@in_loop
async def test_close_ends_waiting_calls(node, adb, stream):
    stream = await adb.stream(stream.name)
    first, second = [await adb.pull(stream, follow=True) for _ in range(2)]
    reads = [await started(pull.next_batch(1000)) for pull in (first, second)]
    first.close()
    with pytest.raises(millrace.ClosedError, match="pull is closed"):
        await reads[0]
    with node.paused():
        committing = await started(adb.append(stream, "a"))
        adb.close()
    with pytest.raises(millrace.OutcomeUnknownError, check=lambda error: not error.retryable):
        await committing
    for call in (reads[1], adb.append(stream, "b")):
        with pytest.raises(millrace.ClosedError, match="connection is closed"):
            await call


@in_loop
async def test_a_cancelled_commit_is_not_sent_again() -> None:
    with Node() as node:
        async with await node.connect(aio) as db:
            stream = await db.stream("s")
            await db.run(lambda tx: tx.append(stream, "first"))
            with node.paused():
                with pytest.raises(asyncio.TimeoutError):
                    await asyncio.wait_for(db.run(lambda tx: tx.append(stream, "given up")), 0.2)
                awaited = await started(db.run(lambda tx: tx.append(stream, "awaited")))
                node.kill()
            node.start()
            await awaited
            with node.connect() as reader:
                assert values(reader.pull(reader.stream("s"))) == [b"first", b"awaited"]
