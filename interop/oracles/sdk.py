"""Connects the Python SDK."""

import millrace

from interop.harness import HANG_SECONDS, Context
from interop.millrace import Millrace


class Sdk:
    """Without the cache, every table counts as large, and the nodes serve its reads."""

    def __init__(self, context: Context, cluster: Millrace, timeout: float, *, caches_tables: bool) -> None:
        self.context = context
        self.cluster = cluster
        self.timeout = timeout
        self.caches_tables = caches_tables
        self.reconnect()

    def reconnect(self) -> None:
        """The previous connection stays open, because other threads may still use it."""
        database = millrace.connect(
            self.cluster.native.values(),
            tls_ca=self.cluster.authority.certificate,
            timeout=self.timeout,
            connect_timeout=HANG_SECONDS,
            table_load_bytes_max=16 << 20 if self.caches_tables else 1,
        )
        self.database = self.context.enter_context(database)
