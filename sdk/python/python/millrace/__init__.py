"""The Millrace client. These calls block; `millrace.aio` has the same ones for asyncio."""

from . import _native, aio
from ._blocking import Database, Feed, Pull, Service, Subscription, Transaction, connect
from ._errors import (
    ClosedError,
    Conflict,
    ConflictError,
    Error,
    ForkError,
    OutcomeUnknownError,
    TimedOutError,
)
from ._native import Stream, Table
from ._results import Batch, Committed, Page, Record, Retention, Update
from ._schema import Column, Schema

__version__ = _native.VERSION
__all__ = [
    "Batch",
    "ClosedError",
    "Column",
    "Committed",
    "Conflict",
    "ConflictError",
    "Database",
    "Error",
    "Feed",
    "ForkError",
    "OutcomeUnknownError",
    "Page",
    "Pull",
    "Record",
    "Retention",
    "Schema",
    "Service",
    "Stream",
    "Subscription",
    "Table",
    "TimedOutError",
    "Transaction",
    "Update",
    "aio",
    "connect",
]
