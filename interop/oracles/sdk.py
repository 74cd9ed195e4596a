"""Connects the Python SDK."""

import millrace

from interop.harness import HANG_SECONDS, Context
from interop.millrace import Millrace


def connect(context: Context, cluster: Millrace, timeout: float, *, caches_tables: bool) -> millrace.Database:
    """Without the cache, every table counts as large, and the nodes serve its reads."""
    database = millrace.connect(
        cluster.native.values(),
        tls_ca=cluster.authority.certificate,
        timeout=timeout,
        connect_timeout=HANG_SECONDS,
        table_load_bytes_max=16 << 20 if caches_tables else 1,
    )
    return context.enter_context(database)
