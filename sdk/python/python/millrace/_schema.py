"""The columns of a stream's rows."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from . import _native


@dataclass(frozen=True)
class Column:
    """`type` is a name such as "bigint" or "decimal(10,2)"."""

    name: str
    type: str
    not_null: bool


@dataclass(frozen=True)
class Schema:
    """The columns and key of rows, which are JSON objects."""

    columns: tuple[Column, ...]
    key: tuple[str, ...]
    revision: int
    is_typed: bool
    """The cluster enforces it."""
    source: str | None
    """The ingest source that writes the rows."""
    envelope: str | None
    """Is "debezium" if the values are envelopes around the rows."""


def decode_schema(fields: _native._Schema) -> Schema:
    return Schema(tuple(Column(*column) for column in fields[0]), tuple(fields[1]), *fields[2:])
