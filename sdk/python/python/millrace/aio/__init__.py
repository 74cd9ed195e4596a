"""The Millrace client for asyncio. Exceptions and result types are those of `millrace`."""

from ._consume import Feed, Pull, Service, Subscription
from ._database import Database, connect
from ._tables import TableReader
from ._transaction import Transaction

__all__ = ["Database", "Feed", "Pull", "Service", "Subscription", "TableReader", "Transaction", "connect"]
