"""Transactions and their retry loop."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from contextlib import closing
from datetime import timedelta
from typing import Any, TypeVar, overload
from uuid import UUID

from .. import _native
from .._arguments import Data, Headers, Time, bounds, header_list, id_bytes, microseconds
from .._errors import ClosedError, OutcomeUnknownError
from .._native import Stream, Table
from .._results import Committed
from ._calls import complete, wait
from ._tracking import Calls, TrackedAsync, tracked

T = TypeVar("T")


class Runner:
    """The retry loop of databases and services."""

    _handle: _native.Database | _native.Service

    @overload
    async def run(
        self,
        body: Callable[[Transaction], Awaitable[T]],
        *,
        timeout: float | None = None,
        idempotency_id: UUID | bytes | None = None,
    ) -> T: ...
    @overload
    async def run(
        self,
        body: Callable[[Transaction], T],
        *,
        timeout: float | None = None,
        idempotency_id: UUID | bytes | None = None,
    ) -> T: ...
    async def run(
        self,
        body: Callable[[Transaction], Any],
        *,
        timeout: float | None = None,
        idempotency_id: UUID | bytes | None = None,
    ) -> Any:
        """Runs `body` as a strictly serializable transaction, commits it once, and returns its result.

        After a conflict or a failover, `body` runs again for up to `timeout` seconds, so it should have no
        other effects. An exception ends the transaction without a commit, even one from a call of the
        transaction that `body` catches. A principal's calls that share an `idempotency_id` commit at most
        once in ten minutes; they cannot read.
        """
        return (await self.commit(body, timeout=timeout, idempotency_id=idempotency_id)).value

    @overload
    async def commit(
        self,
        body: Callable[[Transaction], Awaitable[T]],
        *,
        timeout: float | None = None,
        idempotency_id: UUID | bytes | None = None,
    ) -> Committed[T]: ...
    @overload
    async def commit(
        self,
        body: Callable[[Transaction], T],
        *,
        timeout: float | None = None,
        idempotency_id: UUID | bytes | None = None,
    ) -> Committed[T]: ...
    async def commit(
        self,
        body: Callable[[Transaction], Any],
        *,
        timeout: float | None = None,
        idempotency_id: UUID | bytes | None = None,
    ) -> Committed[Any]:
        """Like `run`, but also returns the version and offsets."""
        with closing(self._handle.attempts((timeout, id_bytes(idempotency_id)))) as attempts:
            while True:
                transaction = _Attempt(await wait(attempts.begin()), Calls())
                try:
                    value = await complete(body(transaction))
                    transaction._calls.check()
                except Exception:
                    if not await wait(attempts.abort()):
                        raise
                else:
                    if commit := await outcome(attempts.commit()):
                        return Committed(value, commit.version, commit.attempts, commit)


class Writes:
    """The calls of a transaction that only buffer, and so are the same in both APIs."""

    def __init__(self, handle: _native.Transaction, calls: Calls) -> None:
        self._handle, self._calls = handle, calls

    @tracked
    def put(self, table: Table, key: Data, value: Data, *, ttl: timedelta | None = None) -> None:
        """Sets the value of a key. The row is deleted after `ttl`, unless it is written again first."""
        if ttl is None:
            self._handle.put(table, key, value)
        elif isinstance(ttl, timedelta):
            self._handle.put_with_ttl(table, key, value, max(0, ttl // timedelta(microseconds=1)))
        else:
            raise TypeError(f"ttl must be a timedelta, not {type(ttl).__name__}")

    @tracked
    def delete(self, table: Table, key: Data) -> None:
        """Deletes a key, if it exists."""
        self._handle.delete(table, key)

    @tracked
    def append(
        self,
        stream: Stream,
        value: Data,
        *,
        key: Data = b"",
        event_time: Time | None = None,
        headers: Headers = (),
    ) -> None:
        """Appends an event to a stream."""
        self._handle.append(stream, value, key, microseconds("event_time", event_time), header_list(headers))

    @tracked
    def read_lock(self, name: Data) -> None:
        """Conflicts if a write or append lock of this name has committed since the read version.

        Needs `Service.run` or an earlier read. Locks never wait.
        """
        self._handle.read_lock(name)

    @tracked
    def append_lock(self, name: Data) -> None:
        """Makes concurrent transactions with a read or write lock of this name conflict."""
        self._handle.append_lock(name)

    @tracked
    def write_lock(self, name: Data) -> None:
        """Both a read lock and an append lock."""
        self._handle.write_lock(name)


class Transaction(Writes):
    """Reads at one version, with the transaction's own writes on top. Valid until the body returns."""

    async def get(self, table: Table, key: Data, *, snapshot: bool = False) -> bytes | None:
        """The value of a key. A snapshot read causes no conflict."""
        return await wait(self._reader(snapshot).get(table, key))

    async def get_many(
        self, table: Table, keys: Iterable[Data], *, snapshot: bool = False
    ) -> list[bytes | None]:
        """The values of several keys, in their order. They share their round trips."""
        if isinstance(keys, (str, bytes, bytearray)):
            raise TypeError("keys must be a collection of keys, not one key")
        return await wait(self._reader(snapshot).get_many(table, list(keys)))

    async def scan(
        self,
        table: Table,
        begin: Data | None = None,
        end: Data | None = None,
        *,
        prefix: Data | None = None,
        limit: int | None = None,
        reverse: bool = False,
        snapshot: bool = False,
    ) -> list[tuple[bytes, bytes]]:
        """The rows from `begin` to `end` (exclusive), or with `prefix`. Concurrent inserts conflict too."""
        return await wait(self._reader(snapshot).scan(table, bounds(begin, end, prefix), limit, reverse))

    async def delete_range(
        self, table: Table, begin: Data | None = None, end: Data | None = None, *, prefix: Data | None = None
    ) -> int:
        """Scans a range, deletes its rows, and returns their number."""
        if begin is None and end is None and prefix is None:
            raise ValueError('give begin, end or prefix; prefix="" deletes every row')
        return await wait(self._handle.delete_range(table, bounds(begin, end, prefix)))

    async def add(self, table: Table, key: Data, amount: int) -> int:
        """Like `Database.add`, but it reads the row, and so conflicts with other writers."""
        return await wait(self._handle.add(table, key, amount))

    async def next_offset(self, stream: Stream | Table) -> int:
        """The offset that the stream's next record gets. Any concurrent append to it is a conflict."""
        return await wait(self._handle.next_offset(stream))

    async def read_version(self) -> int:
        """The version that all reads see."""
        return await wait(self._handle.read_version())

    def _reader(self, snapshot: bool) -> _native.Transaction:
        return self._handle.snapshot() if snapshot else self._handle


class _Attempt(Transaction):
    """The transaction that a body gets."""

    get = TrackedAsync()
    get_many = TrackedAsync()
    scan = TrackedAsync()
    delete_range = TrackedAsync()
    add = TrackedAsync()
    next_offset = TrackedAsync()
    read_version = TrackedAsync()


async def outcome(commit: _native.Call[T]) -> T:
    try:
        return await wait(commit)
    except ClosedError as error:
        raise OutcomeUnknownError(f"the outcome is unknown: {error}", *error.args[1:]) from None
