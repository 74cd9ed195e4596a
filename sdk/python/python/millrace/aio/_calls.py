"""Waits for the extension's calls and for the application's callbacks."""

import asyncio
import inspect
import itertools
from abc import ABC, abstractmethod
from typing import Any, TypeVar
from weakref import WeakValueDictionary

from .._native import Call, Notifier

T = TypeVar("T")


async def wait(call: Call[T]) -> T:
    """On a blocking connection this never suspends, so the same coroutines serve both APIs."""
    try:
        if call.is_blocking:
            return call.wait()
        loop = asyncio.get_running_loop()
        return await (_pollers.get(id(loop)) or Poller(loop)).wait(call)
    finally:
        # A traceback would keep the call, and its locks, alive.
        call.cancel()


async def complete(result: object) -> Any:
    """The result of a callback, once all of its code has run."""
    while inspect.isawaitable(result):
        result = await result
    if inspect.isgenerator(result) or inspect.isasyncgen(result):
        raise TypeError("the callback returned a generator, whose code would run too late; return a list")
    return result


class Closing(ABC):
    """Calls `close` at the end of an `async with` block."""

    @abstractmethod
    def close(self) -> None: ...

    async def __aenter__(self: T) -> T:
        return self

    async def __aexit__(self, *exception: object) -> None:
        self.close()


class Poller:
    """Polls the calls of one event loop. The loop's reference to `_wake` keeps it alive."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._notifier = Notifier()
        self._tokens = itertools.count()
        self._waiting: dict[int, asyncio.Future[None]] = {}
        loop.add_reader(self._notifier.fileno(), self._wake)
        _pollers[id(loop)] = self

    async def wait(self, call: Call[T]) -> T:
        token = next(self._tokens)
        try:
            while (result := call.poll(self._notifier, token)) is None:
                self._waiting[token] = woken = self._loop.create_future()
                await woken
            return result[0]
        finally:
            self._waiting.pop(token, None)

    def _wake(self) -> None:
        for token in self._notifier.take():
            woken = self._waiting.get(token)
            if woken is not None and not woken.done():
                woken.set_result(None)


_pollers: WeakValueDictionary[int, Poller] = WeakValueDictionary()
