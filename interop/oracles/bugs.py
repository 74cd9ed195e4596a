"""Bugs that are injected into the clients of a real run, to show that an oracle can fail."""

from collections.abc import Callable, Collection
from enum import StrEnum, auto
from typing import TypeVar

from interop.harness import Context, Failure

Bug = TypeVar("Bug")


class RowsBug(StrEnum):
    # The API's writer does not send its deletes.
    LOST_DELETE = auto()
    # The subscription drops the first record after it resumes.
    SKIPPED_RECORD = auto()


class OrderBug(StrEnum):
    # The SDK appends to a list that it has read without a conflict range.
    LOST_UPDATE = auto()
    # The SDK's other reads have no conflict range.
    WRITE_SKEW = auto()
    # The API's read-only transactions reuse the previous read version.
    STALE_READ = auto()


class WrongResult(Failure):
    """An oracle's verdict. A crash or a timeout does not count as finding a bug."""


def expect_found(context: Context, bugs: Collection[Bug], run: Callable[[Context, Bug], object]) -> str:
    for bug in bugs:
        try:
            run(context, bug)
        except WrongResult:
            continue
        raise Failure(f"the injected bug {bug} was not found")
    return f"{len(bugs)} injected bugs found"
