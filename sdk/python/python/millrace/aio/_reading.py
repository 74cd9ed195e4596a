"""Iterates over what a native reader returns, without losing an item to a timeout or an interrupt."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from typing import Generic, TypeVar

from .. import _native
from ._calls import Closing, wait

Fields = TypeVar("Fields")
Item = TypeVar("Item")


class Reading(Closing, AsyncIterator[Item], Generic[Fields, Item]):
    # A signal handler can raise after any call. So the outermost frame of each read holds the item in
    # `taken` and puts it back on any exception, and an item moves between the lists without a call.

    def __init__(
        self,
        read: Callable[[float | None, list[Fields]], _native.Call[object]],
        close: Callable[[], None],
        decode: Callable[[Fields], Item],
    ) -> None:
        self._read = read
        self._close = close
        self._decode = decode
        self._unread: list[Fields] = []

    async def __anext__(self) -> Item:
        taken: list[Fields] = []
        try:
            if item := await self._take(None, taken):
                return item
        except BaseException:
            self._unread[:0] = taken
            raise
        raise StopAsyncIteration

    def close(self) -> None:
        """Stops reading. Waiting and later reads raise `ClosedError`."""
        self._close()
        self._unread.clear()

    async def _take(self, timeout: float | None, taken: list[Fields]) -> Item | None:
        taken[:], self._unread[:1] = self._unread[:1], []
        if not taken:
            await wait(self._read(timeout, taken))
        return self._decode(taken[0]) if taken else None
