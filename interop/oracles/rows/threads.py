"""Runs writers, readers or trials side by side."""

from collections.abc import Callable, Collection
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

from interop.harness import Failure
from interop.oracles.bugs import WrongResult

T = TypeVar("T")


def concurrently(items: Collection[T], action: Callable[[T], object]) -> None:
    """Waits for all, and reports the failures of all: which readers differ is the first clue."""
    with ThreadPoolExecutor(len(items)) as pool:
        tasks = [pool.submit(action, item) for item in items]
    errors = [error for task in tasks if (error := task.exception())]
    for error in errors:
        if not isinstance(error, Failure):
            raise error
    if errors:
        # Wrong rows in one thread are a verdict, whatever has happened in the others.
        kind = WrongResult if any(isinstance(error, WrongResult) for error in errors) else Failure
        raise kind("\n".join(map(str, errors)))
