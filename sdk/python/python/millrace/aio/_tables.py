"""The table reader."""

from __future__ import annotations

from collections.abc import AsyncIterator

from .. import _native
from .._events import Event, decode_event
from ._calls import Closing, wait


class TableReader(Closing, AsyncIterator[Event]):
    """An iterator over the events that keep a copy of some tables. It waits through outages."""

    # It keeps an event through a signal as `Pull` keeps a batch.

    def __init__(self, reader: _native.TableReader) -> None:
        self._reader = reader
        self._unread: list[_native._Event] = []

    async def __anext__(self) -> Event:
        taken: list[_native._Event] = []
        try:
            if event := await self._take(None, taken):
                return event
        except BaseException:
            self._unread[:0] = taken
            raise
        raise StopAsyncIteration

    async def next_event(self, timeout: float | None = None) -> Event | None:
        """The next event, or None at the end. A timeout, cancellation or interrupt loses nothing."""
        taken: list[_native._Event] = []
        try:
            return await self._take(timeout, taken)
        except BaseException:
            self._unread[:0] = taken
            raise

    async def checkpoint(self, version: int) -> None:
        """Records durably that this commit is stored, so the cluster may free what precedes it."""
        await wait(self._reader.checkpoint(version))

    def close(self) -> None:
        """Stops reading. Waiting and later reads raise `ClosedError`."""
        self._reader.close()
        self._unread.clear()

    async def _take(self, timeout: float | None, taken: list[_native._Event]) -> Event | None:
        taken[:], self._unread[:1] = self._unread[:1], []
        if not taken:
            await wait(self._reader.next_event(timeout, taken))
        return decode_event(taken[0]) if taken else None
