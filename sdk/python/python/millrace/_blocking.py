"""The blocking API: the coroutines of `millrace.aio`, on a connection whose calls never suspend."""

import functools
import inspect
from collections.abc import Callable, Coroutine, Iterator
from typing import Any, Concatenate, ParamSpec, TypeVar
from uuid import UUID

from . import _native, aio
from ._events import Event
from ._results import Batch, Committed, Update
from .aio._database import open_database, with_mode
from .aio._tracking import tracked
from .aio._transaction import Runner, Writes

P = ParamSpec("P")
T = TypeVar("T")
R = TypeVar("R")


def _finish(coroutine: Coroutine[Any, Any, T]) -> T:
    try:
        coroutine.send(None)
    except StopIteration as stop:
        value: T = stop.value
        return value
    raise AssertionError("a blocking call was suspended")


def _method(
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Any, P], T]:
    """The blocking form of a method of `self._inner`."""

    @functools.wraps(method)
    def blocking(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return _finish(method(self._inner, *args, **kwargs))

    return blocking


def _then(function: Callable[P, T], convert: Callable[[T], R]) -> Callable[P, R]:
    """`function`, with its result converted."""

    @functools.wraps(function)
    def converted(*args: P.args, **kwargs: P.kwargs) -> R:
        return convert(function(*args, **kwargs))

    return converted


def _not_awaitable(result: T) -> T:
    if inspect.isawaitable(result):
        if inspect.iscoroutine(result):
            result.close()
        raise TypeError("an async callback needs a connection from millrace.aio.connect")
    return result


class Transaction(Writes):
    __doc__ = aio.Transaction.__doc__

    def __init__(self, inner: aio.Transaction) -> None:
        super().__init__(inner._handle, inner._calls)
        self._inner = inner

    get = tracked(_method(aio.Transaction.get))
    get_many = tracked(_method(aio.Transaction.get_many))
    scan = tracked(_method(aio.Transaction.scan))
    delete_range = tracked(_method(aio.Transaction.delete_range))
    add = tracked(_method(aio.Transaction.add))
    next_offset = tracked(_method(aio.Transaction.next_offset))
    read_version = tracked(_method(aio.Transaction.read_version))


class _Wrapper:
    def __init__(self, inner: Any) -> None:
        self._inner = inner


class _Closing(_Wrapper):
    def __enter__(self: T) -> T:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def close(self) -> None:
        """Closes it, and ends the calls that other threads have waiting on it."""
        self._inner.close()


class _Runner(_Wrapper):
    _inner: Runner

    def run(
        self,
        body: Callable[[Transaction], T],
        *,
        timeout: float | None = None,
        idempotency_id: UUID | bytes | None = None,
    ) -> T:
        return self.commit(body, timeout=timeout, idempotency_id=idempotency_id).value

    def commit(
        self,
        body: Callable[[Transaction], T],
        *,
        timeout: float | None = None,
        idempotency_id: UUID | bytes | None = None,
    ) -> Committed[T]:
        def attempt(inner: aio.Transaction) -> T:
            return _not_awaitable(body(Transaction(inner)))

        return _finish(self._inner.commit(attempt, timeout=timeout, idempotency_id=idempotency_id))

    run.__doc__ = aio.Database.run.__doc__
    commit.__doc__ = aio.Database.commit.__doc__


class Pull(_Closing, Iterator[Batch]):
    __doc__ = aio.Pull.__doc__

    _inner: aio.Pull

    def __init__(self, inner: aio.Pull) -> None:
        super().__init__(inner)
        self.trimmed_streams = inner.trimmed_streams

    # These repeat `aio.Pull`'s handlers, which must be in the outermost frame.
    def next_batch(self, timeout: float | None = None) -> Batch | None:
        taken: list[_native._Batch] = []
        try:
            return _finish(self._inner._take(timeout, taken))
        except BaseException:
            self._inner._unread[:0] = taken
            raise

    def __next__(self) -> Batch:
        taken: list[_native._Batch] = []
        try:
            if batch := _finish(self._inner._take(None, taken)):
                return batch
        except BaseException:
            self._inner._unread[:0] = taken
            raise
        raise StopIteration

    next_batch.__doc__ = aio.Pull.next_batch.__doc__


class Subscription(Pull):
    __doc__ = aio.Subscription.__doc__

    def __init__(self, inner: aio.Subscription) -> None:
        super().__init__(inner)
        self.whole_after = inner.whole_after

    checkpoint = _method(aio.Subscription.checkpoint)


class TableReader(_Closing, Iterator[Event]):
    __doc__ = aio.TableReader.__doc__

    _inner: aio.TableReader

    # As in `Pull`, the handlers must be in the outermost frame.
    def next_event(self, timeout: float | None = None) -> Event | None:
        taken: list[_native._Event] = []
        try:
            return _finish(self._inner._take(timeout, taken))
        except BaseException:
            self._inner._unread[:0] = taken
            raise

    def __next__(self) -> Event:
        taken: list[_native._Event] = []
        try:
            if event := _finish(self._inner._take(None, taken)):
                return event
        except BaseException:
            self._inner._unread[:0] = taken
            raise
        raise StopIteration

    next_event.__doc__ = aio.TableReader.next_event.__doc__
    checkpoint = _method(aio.TableReader.checkpoint)


class Service(_Runner):
    __doc__ = aio.Service.__doc__

    wait_applied = _method(aio.Service.wait_applied)


class Feed(_Closing):
    __doc__ = aio.Feed.__doc__

    def run(self, apply: Callable[[Update], object]) -> None:
        _finish(self._inner.run(lambda update: _not_awaitable(apply(update))))

    run.__doc__ = aio.Feed.run.__doc__


class Database(_Runner, _Closing):
    __doc__ = aio.Database.__doc__

    table = _method(aio.Database.table)
    stream = _method(aio.Database.stream)
    schema = _method(aio.Database.schema)
    set_schema = _method(aio.Database.set_schema)
    streams = _method(aio.Database.streams)
    streams_with_prefix = _method(aio.Database.streams_with_prefix)
    append = _method(aio.Database.append)
    add = _method(aio.Database.add)
    read_stream = _method(aio.Database.read_stream)
    pull = _then(_method(aio.Database.pull), Pull)
    subscribe = _then(_method(aio.Database.subscribe), Subscription)
    read_tables = _then(_method(aio.Database.read_tables), TableReader)
    dropped_tables = _method(aio.Database.dropped_tables)
    unsubscribe = _method(aio.Database.unsubscribe)
    mark_applied = _method(aio.Database.mark_applied)
    wait_applied = _method(aio.Database.wait_applied)
    service = _then(_method(aio.Database.service), lambda pair: (Service(pair[0]), Feed(pair[1])))
    latest_version = _method(aio.Database.latest_version)
    offsets = _method(aio.Database.offsets)
    retain = _method(aio.Database.retain)
    retention = _method(aio.Database.retention)
    expire_rows = _method(aio.Database.expire_rows)
    trim = _method(aio.Database.trim)
    delete = _method(aio.Database.delete)
    _inner: aio.Database

    def new_idempotency_id(self) -> bytes:
        """A random `idempotency_id`. On a busy connection, its first commit saves a round trip."""
        return self._inner.new_idempotency_id()


connect = with_mode(_then(open_database, lambda opening: Database(_finish(opening))), is_blocking=True)
