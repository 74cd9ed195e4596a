"""An exception at any call inside the package leaves all of a transaction or nothing, and no gap."""

import asyncio
import gc
import itertools
import os
import random
import sys
from contextlib import contextmanager, suppress

import pytest

import millrace
from conftest import fails, values

PACKAGE = os.path.dirname(millrace.__file__)
SEED = int(os.environ.get("MILLRACE_SEED", "1"))

pytestmark = pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")


@pytest.fixture(autouse=True)
def collect_abandoned_coroutines():
    yield
    gc.collect()


class Injected(BaseException):
    pass


@contextmanager
def raising_at(number, kind):
    """Raises where a signal handler can: as a function begins, and after a native call. Yields the raises."""
    count, raised = itertools.count(), []

    def profile(frame, event, _):
        # The first frame of a call from outside has not begun anything, so that is the caller's place.
        is_entry = event == "call" and not frame.f_back.f_code.co_filename.startswith(PACKAGE)
        is_inside = frame.f_code.co_filename.startswith(PACKAGE) and not is_entry
        if event in ("call", "c_return") and is_inside and next(count) == number:
            raised.append(kind())
            raise raised[0]

    sys.setprofile(profile)
    try:
        yield raised
    finally:
        sys.setprofile(None)


@pytest.mark.parametrize("kind", [Injected, OSError])
def test_a_body_that_catches_commits_all_or_nothing(db, table, stream, kind):
    steps = [
        lambda tx, key: tx.put(table, key + "a", "1"),
        lambda tx, key: tx.get(table, key + "a"),
        lambda tx, key: tx.append(stream, key, headers={"h": "v"}),
        lambda tx, key: tx.delete_range(table, prefix=key + "old"),
        lambda tx, key: tx.put(table, key + "b", "1"),
    ]
    random.Random(SEED).shuffle(steps)
    for number in itertools.count():
        key, hits = f"{number:04}", []
        db.run(lambda tx, key=key: tx.put(table, key + "old", "1"))

        def body(tx, number=number, key=key, hits=hits):
            with raising_at(number, kind) as raised:
                for step in steps:
                    with suppress(kind):
                        step(tx, key)
            hits += raised

        with suppress(OSError, RuntimeError):
            db.run(body)
        rows = [row[4:] for row, _ in db.run(lambda tx, key=key: tx.scan(table, prefix=key))]
        assert (rows, len(db.offsets(stream))) == (([b"old"], 0) if hits else ([b"a", b"b"], 1)), number
        if not hits:
            break
    assert number > len(steps)


@pytest.mark.parametrize("read", [next, lambda pull: pull.next_batch()], ids=["iterator", "next_batch"])
def test_an_interrupted_read_skips_nothing(db, stream, read):
    expected = fill(db, stream)
    batches, interrupts = [], 0
    with db.subscribe("reader", stream) as subscription:
        for number in itertools.cycle(range(12)):
            with suppress(Injected), raising_at(number, Injected) as raised:
                batches.append(read(subscription))
            interrupts += len(raised)
            if not raised or number == 11:
                batches.append(read(subscription))
            if values(batches)[-1:] == expected[-1:] or len(batches) >= len(expected) - 1:
                break
    assert values(batches) == expected[: len(batches)]
    assert interrupts >= 12


@pytest.mark.parametrize("read", [anext, lambda pull: pull.next_batch()], ids=["iterator", "next_batch"])
def test_an_interrupted_async_read_skips_nothing(node, db, stream, read):
    expected = fill(db, stream)

    async def main():
        async with await node.connect(millrace.aio) as db:
            pull, batches = await db.pull(await db.stream(stream.name)), []
            for number in range(len(expected) // 2):
                with suppress(Injected), raising_at(number % 16, Injected):
                    batches.append(await read(pull))
                batches.append(await read(pull))
            return values(batches + [batch async for batch in pull])

    assert asyncio.run(main()) == expected


@pytest.mark.parametrize(
    "mistake",
    [
        lambda tx, table: tx.put(table, "b", 30),
        lambda tx, table: tx.put(table, "b"),
        lambda tx, table: tx.get(table, None),
        lambda tx, table: tx.append(table, "v", event_time="today"),
    ],
)
def test_a_swallowed_type_error_ends_the_transaction(db, table, mistake):
    def body(tx):
        tx.put(table, "a", "70")
        with suppress(TypeError):
            mistake(tx, table)

    with pytest.raises(TypeError):
        db.run(body)
    assert db.run(lambda tx: tx.scan(table)) == []


def test_a_call_that_is_not_awaited_ends_the_transaction(node, table):
    async def main():
        async with await node.connect(millrace.aio) as db:
            own = await db.table(table.name)
            with pytest.raises(RuntimeError, match="not awaited"):
                await db.run(lambda tx: (tx.put(own, "a", "1"), tx.delete_range(own, prefix="b")))
            return await db.run(lambda tx: tx.scan(own))

    assert asyncio.run(main()) == []


def test_a_repeat_is_reported_and_must_name_the_same_streams(db, table, stream):
    request = os.urandom(16)
    assert [db.append(stream, "x", idempotency_id=request).is_repeat for _ in range(2)] == [False, True]
    with fails("id_reused"):
        db.run(lambda tx: tx.put(table, "k", "v"), idempotency_id=request)


def fill(db, stream):
    expected = [str(number).encode() for number in range(64)]
    for value in expected:
        db.append(stream, value)
    return expected
