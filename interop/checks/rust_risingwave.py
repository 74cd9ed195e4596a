"""RisingWave's source calls on rdkafka, over Kafka and native commits."""

from interop.harness import Context
from interop.rust.patterns import run_pattern


def check(context: Context) -> str:
    return run_pattern(context, "risingwave")
