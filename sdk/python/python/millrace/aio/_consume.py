"""Pulls, subscriptions, services and feeds."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import closing, suppress

from .. import _native
from .._errors import ClosedError
from .._results import Batch, Decoder, Update
from ._calls import Closing, complete, wait
from ._reading import Reading
from ._transaction import Runner


class Pull(Reading["_native._Batch", Batch]):
    """An iterator over whole versions. It waits through failovers and outages.

    After a start at the oldest records, `trimmed_streams` names the streams whose earlier records are gone.
    """

    def __init__(self, reader: _native.Reader, decode: Decoder, trimmed: tuple[str, ...] = ()) -> None:
        super().__init__(reader.next_batch, reader.close, decode)
        self.trimmed_streams = trimmed

    async def next_batch(self, timeout: float | None = None) -> Batch | None:
        """The next version, or None at the end. A timeout, cancellation or interrupt loses nothing."""
        taken: list[_native._Batch] = []
        try:
            return await self._take(timeout, taken)
        except BaseException:
            self._unread[:0] = taken
            raise


class Subscription(Pull):
    """An endless pull that resumes after its last checkpoint.

    Only batches through the version `whole_after` may be partial. Together they give each table's rows at it.
    `trimmed_streams` omits the streams that begin with a snapshot, or at the consumer's checkpoint.
    """

    def __init__(
        self,
        reader: _native.Reader,
        checkpointer: _native.Checkpointer,
        decode: Decoder,
        whole_after: int,
        trimmed: tuple[str, ...] = (),
    ) -> None:
        super().__init__(reader, decode, trimmed)
        self._checkpointer, self.whole_after = checkpointer, whole_after

    async def checkpoint(self, version: int) -> None:
        """Records durably that everything through `version` is applied and may be deleted."""
        await wait(self._checkpointer.checkpoint(version))


class Service(Runner):
    """Runs transactions that read the service's own database and declare their dependencies with locks."""

    _handle: _native.Service

    def __init__(self, handle: _native.Service) -> None:
        self._handle = handle

    async def wait_applied(self, version: int) -> None:
        """Waits until the service's database has everything through `version`."""
        await wait(self._handle.wait_applied(version))


class Feed(Closing):
    """The only writer of a service's database. The service's transactions begin only while it runs."""

    def __init__(self, handle: _native.Feed, decode: Decoder) -> None:
        self._handle, self._decode = handle, decode
        self._started = threading.Lock()

    async def run(self, apply: Callable[[Update], object]) -> None:
        """Calls `apply` for each update, until it raises or the feed or its connection is closed.

        `apply` must make the update durable, in one transaction with its mark.
        """
        # A second loop would apply updates twice.
        if not self._started.acquire(blocking=False):
            raise RuntimeError("a feed runs only once; call Database.service again")
        with closing(self):
            while update := await self._confirm_and_fetch():
                await complete(apply(update))

    def close(self) -> None:
        """Makes `run` return after the current update. The service's transactions then fail."""
        self._handle.close()

    async def _confirm_and_fetch(self) -> Update | None:
        with suppress(ClosedError):
            batches, mark = await wait(self._handle.confirm_and_fetch())
            return Update([self._decode(batch) for batch in batches], mark)
        return None
