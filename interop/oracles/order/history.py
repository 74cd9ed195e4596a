"""Transactions as their clients saw them. Each row is a list, and no element is appended twice."""

import math
from dataclasses import dataclass
from enum import StrEnum, auto
from typing import NamedTuple


class Key(NamedTuple):
    table: str
    id: int

    def __str__(self) -> str:
        return f"{self.table}[{self.id}]"


Lists = dict[Key, list[int]]


class Outcome(StrEnum):
    COMMITTED = auto()
    ABORTED = auto()
    # It may have committed, or may do so at any later time.
    UNKNOWN = auto()


@dataclass(frozen=True)
class Append:
    key: Key
    element: int

    def __str__(self) -> str:
        return f"append {self.key} {self.element}"


@dataclass
class Read:
    key: Key
    elements: list[int] | None = None

    def __str__(self) -> str:
        return f"read {self.key} {self.elements}"


@dataclass(eq=False)
class Transaction:
    interface: str
    operations: list[Append | Read]
    # On the monotonic clock.
    start: float
    end: float = math.inf
    outcome: Outcome = Outcome.UNKNOWN
    error: str = ""

    @property
    def appends(self) -> list[Append]:
        return [operation for operation in self.operations if isinstance(operation, Append)]

    def __str__(self) -> str:
        operations = "; ".join(map(str, self.operations))
        outcome = f"{self.outcome} ({self.error})" if self.error else self.outcome
        return f"{self.start:.4f}..{self.end:.4f} {self.interface} {outcome}: {operations}"
