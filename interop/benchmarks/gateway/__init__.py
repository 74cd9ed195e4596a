"""The benchmarks of the Kafka gateway beside Apache Kafka, and the brokers that they share."""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager

from interop.apache import BROKER_JVM, Kafka
from interop.benchmarks.runs import scratch
from interop.harness import Context, Server
from interop.millrace import Millrace

CLIENT_JVM = ("-Xms512m", "-Xmx512m", "-XX:+UseSerialGC")
MILLRACE = "Millrace"


def broker_names(context: Context, peers: Iterable[str]) -> list[str]:
    return [MILLRACE] if context.options.millrace_only else [MILLRACE, *peers]


@contextmanager
def new_broker(
    parent: Context, name: str, kafka_settings: Mapping[str, object] | None = None
) -> Iterator[tuple[Context, Kafka | Millrace, Server]]:
    with scratch(parent) as context:
        if name == MILLRACE:
            knobs = [f"--knob={knob}" for knob in context.options.knob]
            node = Millrace(context, options=knobs, profile="release")
            yield context, node, node.servers[1]
        else:
            kafka = Kafka(context, BROKER_JVM, kafka_settings)
            yield context, kafka, kafka.server
