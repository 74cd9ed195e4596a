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

    return cast(F, _AsyncMethod(call) if is_async else call)


class _AsyncMethod:
    """A coroutine function to mocks and decorators. Unlike one, it counts a call that is never awaited."""

    def __init__(self, start: Callable[..., Coroutine[Any, Any, Any]]) -> None:
        @functools.wraps(start)
        async def unbound(self: Any, /, *args: Any, **kwargs: Any) -> Any:
            return await start(self, *args, **kwargs)

        # `inspect` sees through a partial, to `unbound`.
        class Bound(functools.partial[Any]):
            def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
                return start(*self.args, *args, **kwargs)

        self._unbound, self._bound = unbound, Bound
        self._attributes = {name: getattr(start, name) for name in ("__name__", "__qualname__", "__doc__")}

    def __get__(self, instance: object, owner: type | None = None) -> Callable[..., Any]:
        if instance is None:
            return self._unbound
        bound = self._bound(self._unbound, instance)
        bound.__dict__ |= self._attributes
        return bound
