"""GreptimeDB's WAL calls on rskafka, while each of three nodes is killed."""

from interop.harness import Context
from interop.rust.patterns import run_pattern


def check(context: Context) -> str:
    return run_pattern(context, "greptimedb")
