"""Notices when a call in a transaction does not succeed, even if the body catches its exception."""

import functools
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar, cast

F = TypeVar("F", bound=Callable[..., Any])


class Calls:
    """The calls of one attempt that have begun and not succeeded."""

    def __init__(self) -> None:
        # A count changes without a call, after which a signal handler could raise.
        self.unfinished_count = 0
        self.error: Exception | None = None

    def check(self) -> None:
        """Raises unless every call has succeeded."""
        if self.error is not None:
            raise self.error
        if self.unfinished_count > 0:
            raise RuntimeError("a call was interrupted or not awaited, so the transaction cannot commit")

    def fail(self, error: Exception) -> None:
        if self.error is None:
            self.error = error


def tracked(method: F) -> F:
    """For a blocking method of an object that has `_calls`. Wrong arguments count as a failure too."""

    @functools.wraps(method)
    def call(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        calls: Calls = self._calls
        calls.unfinished_count += 1
        try:
            result = method(self, *args, **kwargs)
        except Exception as error:
            calls.fail(error)
            raise
        calls.unfinished_count -= 1
        return result

    return cast(F, call)


class TrackedAsync:
    """Tracks the inherited async method of the same name, also if a call is never awaited.

    An `async def` cannot notice that, and mocks need one in the public class. So this stands in a subclass.
    """

    def __set_name__(self, owner: type, name: str) -> None:
        self._owner, self._name = owner, name

    def __get__(self, instance: Any, owner: type) -> Any:
        if instance is None:
            return getattr(super(self._owner, owner), self._name)
        call = _AsyncCall(getattr(super(self._owner, instance), self._name))
        call.calls, call.__name__ = instance._calls, self._name
        return call


class _AsyncCall(functools.partial[Any]):
    """A partial, through which `inspect` sees the coroutine function."""

    calls: Calls
    __name__: str

    def __call__(self, /, *args: Any, **kwargs: Any) -> Coroutine[Any, Any, Any]:
        self.calls.unfinished_count += 1
        try:
            started = self.func(*args, **kwargs)
        except Exception as error:
            self.calls.fail(error)
            raise
        return self._finish(started)

    async def _finish(self, started: Coroutine[Any, Any, Any]) -> Any:
        try:
            result = await started
        except Exception as error:
            self.calls.fail(error)
            raise
        self.calls.unfinished_count -= 1
        return result
