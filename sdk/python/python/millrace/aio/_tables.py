"""The table reader."""

from __future__ import annotations

from .. import _native
from .._events import Event, decode_event
from ._calls import wait
from ._reading import Reading


class TableReader(Reading["_native._Event", Event]):
    """An iterator over the events that keep a copy of some tables. It waits through outages."""

    def __init__(self, reader: _native.TableReader) -> None:
        super().__init__(reader.next_event, reader.close, decode_event)
        self._reader = reader

    async def next_event(self, timeout: float | None = None) -> Event | None:
        """The next event, or None at the end. A timeout, cancellation or interrupt loses nothing."""
        taken: list[_native._Event] = []
        try:
            return await self._take(timeout, taken)
        except BaseException:
            self._unread[:0] = taken
            raise

    async def checkpoint(self, position: str) -> None:
        """Records durably that this commit is stored, so the cluster may free what precedes it."""
        await wait(self._reader.checkpoint(position))
