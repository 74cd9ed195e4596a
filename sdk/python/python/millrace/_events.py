"""What a table reader returns."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

from ._native import Rows
from ._schema import Schema, decode_schema

if TYPE_CHECKING:
    from . import _native


@dataclass(frozen=True)
class Reset:
    """Discard the table's rows. All that it has at the next commit follow, each once."""

    table: str
    columns: Rows
    """No rows, with the table's columns."""
    schema: Schema | None
    """None unless the table is typed."""


@dataclass(frozen=True)
class Alter:
    """The table keeps its rows, and has more columns or wider types."""

    table: str
    columns: Rows
    """No rows, with the table's columns."""
    schema: Schema


class RowChange(NamedTuple):
    """The change of one key's row. `row` is None if it is deleted."""

    key: tuple[Any, ...]
    row: dict[str, Any] | None
    old_row: dict[str, Any] | None


@dataclass(frozen=True)
class Changes:
    """Delete the table's rows that have `keys`, and insert `rows`. Iterating gives each key's change."""

    table: str
    keys: Rows
    rows: Rows
    old_rows: Rows
    """With `old_rows=True`, the rows that those keys had."""

    def __iter__(self) -> Iterator[RowChange]:
        keys = (tuple(key.values()) for key in self.keys)
        return map(RowChange, keys, self.rows._by_change(), self.old_rows._by_change())


@dataclass(frozen=True)
class Commit:
    """The events so far give every table's rows at `version`. Store `position` with them, to resume."""

    position: str
    version: int


Event: TypeAlias = Reset | Alter | Changes | Commit


def decode_event(fields: _native._Event) -> Event:
    kind, table, version, schema, parts = fields
    if kind == "commit":
        return Commit(table, version)
    if kind == "changes":
        return Changes(table, *parts)
    if kind == "alter" and schema is not None:
        return Alter(table, parts[1], decode_schema(schema))
    return Reset(table, parts[1], None if schema is None else decode_schema(schema))
