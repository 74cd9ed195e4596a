"""Exceptions."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

ConflictKind = Literal["key", "range", "lock", "next_offset"]


@dataclass(frozen=True)
class Conflict:
    """A key, range, lock or stream's next offset that a transaction read and another one then wrote."""

    kind: ConflictKind
    table: str | None
    """The table or stream; None for a lock."""
    key: bytes
    """The key, the beginning of the range, or the name of the lock."""
    end: bytes | None = None
    """The exclusive end of a range; None if it reaches the end of the table."""


class Error(Exception):
    """A failed call. Unless this is an `OutcomeUnknownError`, its transaction has not committed."""

    # There is no __init__, so that the extension raises these without running Python code.
    args: tuple[str, int, str, bool, Sequence[tuple[ConflictKind, str | None, bytes, bytes | None]]]

    def __str__(self) -> str:
        return self.args[0]

    @property
    def code(self) -> int:
        """The stable number, such as 100."""
        return self.args[1]

    @property
    def name(self) -> str:
        """The stable name, such as "conflict"."""
        return self.args[2]

    @property
    def retryable(self) -> bool:
        """Whether the same call is safe to repeat and may then succeed."""
        return self.args[3]

    @property
    def conflicts(self) -> list[Conflict]:
        """The conflicts of the last attempt."""
        return [Conflict(*fields) for fields in self.args[4]]


class ConflictError(Error):
    """A transaction kept conflicting until its timeout."""


class TimedOutError(Error):
    """The timeout passed."""


class OutcomeUnknownError(Error):
    """The transaction may have committed. Repeat it only under the same idempotency id."""


class ClosedError(Error):
    """The connection, pull, subscription or feed was closed."""


class ForkError(Error):
    """The object belongs to a connection of the parent process."""
