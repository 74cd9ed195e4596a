"""Connecting, and the calls of a connection."""

from __future__ import annotations

import functools
import os
import sys
import warnings
from collections.abc import Callable, Iterable, Mapping
from datetime import timedelta
from typing import Concatenate, Literal, ParamSpec, TypeVar
from uuid import UUID

from .. import _native
from .._arguments import (
    Data,
    Headers,
    Start,
    Streams,
    Time,
    at_most_one,
    check_choice,
    check_not_negative,
    header_list,
    microseconds,
    start_position,
    stream_list,
)
from .._native import Stream, Table
from .._results import Committed, Decoder, Page, Retention
from .._schema import Schema, decode_schema
from ._calls import Closing, wait
from ._consume import Feed, Pull, Service, Subscription
from ._tables import TableReader
from ._transaction import Runner, outcome

P = ParamSpec("P")
T = TypeVar("T")
Path = str | os.PathLike[str]


async def open_database(
    is_blocking: bool,
    /,
    addresses: str | Iterable[str] | None = None,
    *,
    dir: Path | None = None,
    tls_ca: Path | None = None,
    tls_cert: Path | None = None,
    tls_key: Path | None = None,
    tls_name: str | None = None,
    timeout: float = 30,
    connect_timeout: float = 10,
    table_bytes_max: int = 1 << 30,
    table_load_bytes_max: int = 16 << 20,
    table_replay_ratio_max: int = 8,
) -> Database:
    """Connects to the local node or cluster on `dir`, or to `addresses` (host:port) with `tls_ca`.

    `timeout` is how many seconds a call retries, and `connect_timeout` how long this one waits for a node.
    `table_bytes_max` limits the memory of each table and scan. A table that would need more than
    `table_load_bytes_max` is not loaded, but read from the cluster. So is one that gets over
    `table_replay_ratio_max` records for each row that this client reads.
    """
    if (tls_cert is None) != (tls_key is None):
        raise ValueError("give both tls_cert and tls_key, or neither")
    settings = {
        "cluster": _cluster(addresses, dir, tls_ca),
        "identity": None
        if tls_cert is None or tls_key is None
        else (os.fspath(tls_cert), os.fspath(tls_key)),
        "tls_name": tls_name,
        "table_bytes_max": table_bytes_max,
        "table_load_bytes_max": table_load_bytes_max,
        "table_replay_ratio_max": table_replay_ratio_max,
    }
    return Database(await wait(_native.connect(settings, timeout, connect_timeout, is_blocking)))


class Database(Runner, Closing):
    """A connection to a cluster. Threads and tasks can share it."""

    _handle: _native.Database

    def __init__(self, handle: _native.Database) -> None:
        self._handle = handle

    async def table(self, name: str, *, create: bool = True, columns: str | None = None) -> Table:
        """Opens a table, or creates it. `columns`, as in "id int primary key, name text", makes it typed."""
        if columns is not None and not create:
            raise ValueError("columns cannot be combined with create=False")
        return await wait(self._handle.table(name, create, columns))

    async def stream(self, name: str, *, columns: str | None = None) -> Stream:
        """Opens a stream, or creates it. `columns`, without a key, makes it typed."""
        return await wait(self._handle.stream(name, columns))

    async def schema(self, stream: Stream | Table) -> Schema | None:
        """The latest schema."""
        fields = await wait(self._handle.schema(stream))
        return decode_schema(fields) if fields else None

    async def set_schema(self, stream: Stream | Table, columns: str) -> None:
        """Replaces the columns. Those of a typed stream may only grow, and others are not enforced."""
        await wait(self._handle.set_schema(stream, columns))

    async def streams(self) -> list[Stream]:
        """All streams, without tables, by name."""
        return await wait(self._handle.streams())

    async def append(
        self,
        stream: Stream,
        value: Data,
        *,
        key: Data = b"",
        event_time: Time | None = None,
        headers: Headers = (),
        idempotency_id: UUID | bytes | None = None,
    ) -> Committed[None]:
        """Commits one event, exactly once. For several, use `Transaction.append`."""
        # A retry would find an iterator exhausted.
        pairs = header_list(headers)
        return await self.commit(
            lambda tx: tx.append(stream, value, key=key, event_time=event_time, headers=pairs),
            idempotency_id=idempotency_id,
        )

    async def add(self, table: Table, key: Data, amount: int) -> int:
        """Adds to a counter, exactly once, and returns the sum. Concurrent calls share a transaction.

        The row's value is a signed 64-bit integer in decimal, and a missing row counts as 0.
        """
        return await outcome(self._handle.add(table, key, amount))

    async def read_stream(
        self, stream: Stream | Table, *, offset: int | None = None, limit: int = 1000, reverse: bool = False
    ) -> Page:
        """Reads a page from `offset`; by default from the oldest record, or the newest with `reverse`."""
        if offset:
            await self._check_offset(stream, offset)
        rows, has_more, first, end = await wait(self._handle.read_stream(stream, offset, limit, reverse))
        return Page(Decoder([stream]).records(rows), has_more, range(first, end))

    async def pull(
        self,
        streams: Streams,
        *,
        start: Start | None = None,
        after: int | None = None,
        offset: int | None = None,
        follow: bool = False,
        since: Time | None = None,
        until: Time | None = None,
        by: Literal["event", "commit"] = "event",
        key_prefix: Data | Iterable[Data] = (),
        headers: Mapping[str, Data | None] | Mapping[bytes, Data | None] | None = None,
        annotate: bool = False,
    ) -> Pull:
        """Reads streams in commit order, up to the time of the call, or without end if `follow` is set.

        It begins at `start` ("oldest" by default), `after` a version, or at the `offset` of a single stream.
        `since` (inclusive) and `until` (exclusive) select records `by` event time or commit time. A record
        must also have one of the key prefixes and all of the headers; a header of None matches any value.
        `annotate` is as in `subscribe`.
        """
        check_choice("by", by, "event", "commit")
        terms = {
            "key_prefixes": [key_prefix] if isinstance(key_prefix, Data) else list(key_prefix),
            "headers": list(headers.items()) if headers else [],
            "since_us": microseconds("since", since),
            "until_us": microseconds("until", until),
            "by_commit": by == "commit",
        }
        sources, position = stream_list(streams), start_position(start, after, offset)
        if offset is not None and len(sources) == 1:
            await self._check_offset(sources[0], offset)
        await self._check_topics(sources)
        reader, trimmed = await wait(self._handle.pull(sources, position, offset, follow, terms, annotate))
        if trimmed and (since is not None or until is not None):
            _warn("a stream is trimmed, so this time slice may lack records; after=0 makes that an error")
        return Pull(reader, Decoder(sources), _names(sources, trimmed))

    async def subscribe(
        self,
        consumer: str,
        streams: Streams = (),
        *,
        start: Start | None = None,
        after: int | None = None,
        prefix: str | None = None,
        watermarks: float | None = None,
        skip_deleted_through: int = 0,
        continue_after_deletions: bool = False,
        annotate: bool = False,
        deliver_resets: bool = False,
    ) -> Subscription:
        """Resumes the consumer of this name. `after` moves its cursors; `start` applies where it has none.

        `prefix` adds the streams and tables whose names start with it, also those that are created later.
        After `watermarks` seconds without records, an empty batch reports the latest version.
        A deleted stream under the prefix is an error if it had unread records after `skip_deleted_through`.
        A deletion fails a running subscription, unless it has a prefix and `continue_after_deletions`.
        `annotate` sets `is_unfinished` and `schemas` in each batch, which may then have no records.
        `deliver_resets` follows tables through replacements and restores; see `Batch.reset`.
        """
        sources, position = stream_list(streams), start_position(start, after)
        # A prefix that covers a topic's further partitions reads all of them.
        await self._check_topics(
            [stream for stream in sources if prefix is None or not f"{stream.name}/".startswith(prefix)]
        )
        choices = (skip_deleted_through, continue_after_deletions, annotate, deliver_resets)
        opening = self._handle.subscribe(consumer, sources, position, prefix, watermarks, choices)
        reader, checkpointer, found, whole_after, trimmed, warning = await wait(opening)
        if warning:
            _warn(warning)
        return Subscription(reader, checkpointer, Decoder(found), whole_after, _names(found, trimmed))

    async def read_tables(
        self,
        tables: str | Table | Iterable[str | Table],
        *,
        consumer: str | None = None,
        resume: str | None = None,
        after: int | None = None,
        at: int | None = None,
        old_rows: bool = False,
        merge: bool = False,
        once: bool = False,
        shard: tuple[int, int] = (0, 1),
    ) -> TableReader:
        """Reads the rows of tables at one version, and then their changes in whole transactions.

        `consumer` resumes after its last checkpoint, and follows tables through replacements and restores.
        `resume` is the position of a commit that you have stored with the rows, or "" to get all rows first.
        `after` gives only the changes after a version.
        `at` begins with the rows at an earlier version. `old_rows` adds the rows that changes replace.
        `merge` joins the pending versions into one commit. `once` ends when it has caught up.
        `shard` is a worker's index and the number of workers; it then reads only that worker's keys.
        """
        listed = [tables] if isinstance(tables, str | Table) else tables
        names = [table.name if isinstance(table, Table) else table for table in listed]
        for name, value in (("after", after), ("at", at), ("shard", min(shard))):
            check_not_negative(name, value)
        terms = {"consumer": consumer, "resume": resume, "after": after, "at": at, "shard": tuple(shard)}
        choices = {"old_rows": old_rows, "merge": merge, "once": once}
        return TableReader(await wait(self._handle.read_tables(names, {**terms, **choices})))

    async def streams_with_prefix(self, prefix: str) -> list[Stream]:
        """The streams whose names start with `prefix`, those of tables included."""
        return await wait(self._handle.streams_with_prefix(prefix))

    async def dropped_tables(self, consumer: str) -> list[Stream]:
        """The dropped tables in which a consumer has unread records. Subscribe to them to get those."""
        return await wait(self._handle.dropped_tables(consumer))

    async def unsubscribe(self, consumer: str, streams: Streams) -> None:
        """Removes the cursors of a consumer or a service, so that they retain no records."""
        await wait(self._handle.unsubscribe(consumer, stream_list(streams)))

    async def mark_applied(self, consumer: str, streams: Streams, version: int) -> None:
        """Creates or moves a consumer's cursors without reading, for `wait_applied`."""
        await wait(self._handle.mark_applied(consumer, stream_list(streams), version))

    async def wait_applied(self, consumer: str, streams: Streams, version: int) -> None:
        """Waits until a consumer has checkpointed every record of these streams through `version`."""
        await wait(self._handle.wait_applied(consumer, stream_list(streams), version))

    async def service(self, name: str, streams: Streams, mark: int) -> tuple[Service, Feed]:
        """Starts a service whose database has applied `streams` through `mark` (0 if it is empty).

        `name` is its cursor, so each copy of the database needs its own.
        """
        sources = stream_list(streams)
        await self._check_topics(sources)
        service, feed = await wait(self._handle.service(name, sources, mark))
        return Service(service), Feed(feed, Decoder(sources))

    def new_idempotency_id(self) -> bytes:
        """A random `idempotency_id`. On a busy connection, its first commit saves a round trip."""
        return self._handle.new_idempotency_id()

    async def latest_version(self) -> int:
        """A version that includes every commit acknowledged before this call."""
        return await wait(self._handle.latest_version())

    async def offsets(self, stream: Stream | Table) -> range:
        """The offsets of the retained records."""
        return range(*await wait(self._handle.offsets(stream)))

    async def retain(
        self,
        stream: Stream,
        *,
        age: timedelta | None = None,
        size_bytes: int | None = None,
        forever: bool = False,
    ) -> None:
        """Sets when records are deleted; without an option, once every consumer has checkpointed them."""
        at_most_one(age=age, size_bytes=size_bytes, forever=forever or None)
        age_ms = None if age is None else age // timedelta(milliseconds=1)
        await wait(self._handle.retain(stream, age_ms, size_bytes, forever))

    async def retention(self, stream: Stream | Table) -> Retention:
        """The setting of `retain`, or of `expire_rows` for a table."""
        age_ms, size_bytes, forever = await wait(self._handle.retention(stream))
        ms = timedelta(milliseconds=1)
        age = None if age_ms is None else ms * min(age_ms, timedelta.max // ms)
        return Retention(age, size_bytes, forever)

    async def expire_rows(self, table: Table, age: timedelta | None) -> None:
        """Has the cluster delete each row some time after its last write is `age` old; never for None."""
        age_ms = None if age is None else age // timedelta(milliseconds=1)
        await wait(self._handle.expire_rows(table, age_ms))

    async def trim(self, stream: Stream, *, before: int) -> None:
        """Deletes the records before an offset, except those that share its version."""
        await self._check_offset(stream, before)
        await wait(self._handle.trim(stream, before))

    async def _check_offset(self, stream: Stream | Table, offset: int) -> None:
        if warning := await wait(self._handle.check_offset(stream, offset)):
            _warn(warning)

    async def _check_topics(self, streams: list[Stream | Table]) -> None:
        for warning in await wait(self._handle.check_topics(streams)):
            _warn(warning)

    async def delete(self, stream: Stream | Table) -> None:
        """Deletes a stream or a table with its records and cursors, and frees the name."""
        await wait(self._handle.delete(stream))

    def close(self) -> None:
        """Ends the connection. Calls raise `ClosedError`, and commits in flight `OutcomeUnknownError`."""
        self._handle.close()


def with_mode(function: Callable[Concatenate[bool, P], T], *, is_blocking: bool) -> Callable[P, T]:
    """`functools.partial` that keeps the parameter types and the docstring."""
    bound = functools.partial(function, is_blocking)
    bound.__doc__ = function.__doc__
    return bound


def _cluster(
    addresses: str | Iterable[str] | None, dir: Path | None, tls_ca: Path | None
) -> str | tuple[list[str], str]:
    if dir is not None and addresses is None and tls_ca is None:
        return os.fspath(dir)
    if dir is None and addresses and tls_ca is not None:
        listed = addresses.split(",") if isinstance(addresses, str) else addresses
        return [address.strip() for address in listed], os.fspath(tls_ca)
    raise ValueError("give either dir, or addresses and tls_ca")


connect = with_mode(open_database, is_blocking=False)


def _names(streams: Iterable[Stream | Table], ids: list[int]) -> tuple[str, ...]:
    names = {stream.id: stream.name for stream in streams}
    return tuple(names[id] for id in ids)


def _warn(message: str) -> None:
    """Names the first caller outside this package, so that each place of use is warned once."""
    level, frame = 1, sys._getframe()
    while frame.f_back and frame.f_globals.get("__name__", "").startswith("millrace."):
        level, frame = level + 1, frame.f_back
    warnings.warn(message, RuntimeWarning, stacklevel=level)
