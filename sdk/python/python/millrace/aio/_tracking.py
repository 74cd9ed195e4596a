"""Notices when a call in a transaction does not succeed, even if the body catches its exception."""

import functools
import inspect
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
    """For a method of an object that has `_calls`. Wrong arguments count as a failure too."""
    is_async = inspect.iscoroutinefunction(method)

    async def finish(calls: Calls, started: Coroutine[Any, Any, Any]) -> Any:
        try:
            result = await started
        except Exception as error:
            calls.fail(error)
            raise
        calls.unfinished_count -= 1
        return result

    @functools.wraps(method)
    def call(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        calls: Calls = self._calls
        calls.unfinished_count += 1
        try:
            result = method(self, *args, **kwargs)
        except Exception as error:
            calls.fail(error)
            raise
        if is_async:
            return finish(calls, result)
        calls.unfinished_count -= 1
        return result

    # Mocks ask this to decide whether a method is awaited.
    if is_async and hasattr(inspect, "markcoroutinefunction"):
        inspect.markcoroutinefunction(call)
    return cast(F, call)
