"""The Millrace client. These calls block; `millrace.aio` has the same ones for asyncio."""

from . import _native, aio
from ._blocking import Database, Feed, Pull, Service, Subscription, TableReader, Transaction, connect
from ._errors import (
    ClosedError,
    Conflict,
    ConflictError,
    Error,
    ForkError,
    OutcomeUnknownError,
    TimedOutError,
)
from ._events import Alter, Changes, Commit, Event, Reset, RowChange
from ._native import Rows, Stream, Table
from ._results import Batch, Committed, Page, Record, Retention, Update
from ._schema import Column, Schema

__version__ = _native.VERSION
__all__ = [
    "Alter",
    "Batch",
    "Changes",
    "ClosedError",
    "Column",
    "Commit",
    "Committed",
    "Conflict",
    "ConflictError",
    "Database",
    "Error",
    "Event",
    "Feed",
    "ForkError",
    "OutcomeUnknownError",
    "Page",
    "Pull",
    "Record",
    "Reset",
    "Retention",
    "RowChange",
    "Rows",
    "Schema",
    "Service",
    "Stream",
    "Subscription",
    "Table",
    "TableReader",
    "TimedOutError",
    "Transaction",
    "Update",
    "aio",
    "connect",
]
