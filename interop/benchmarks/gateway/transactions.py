"""Small transactions from Kafka's Java producer, on both brokers.

A transaction has one record of 100 bytes for each of two partitions. Kafka fsyncs every write, also to its
transaction log. A producer that is ahead of its last transaction's markers waits 20 ms in Kafka by default,
so Kafka also runs with that backoff at 1 ms.
"""

from collections.abc import Iterator
from pathlib import Path

from interop.apache import java
from interop.benchmarks.gateway import CLIENT_JVM, broker_names, new_broker
from interop.benchmarks.runs import Figures
from interop.harness import Context, cpu_seconds, run
from interop.wire import Connection, succeeded

PRODUCERS = (16, 1)
FLUSH = {"log.flush.interval.messages": 1}
KAFKA_SETTINGS = {
    "Kafka": FLUSH,
    "Kafka, 1 ms backoff": FLUSH | {"add.partitions.to.txn.retry.backoff.ms": 1},
}


def measure(context: Context) -> Iterator[Figures]:
    program = java(str(Path(__file__).with_name("SmallTransactions.java")), CLIENT_JVM)
    for name in broker_names(context, KAFKA_SETTINGS):
        with new_broker(context, name, KAFKA_SETTINGS.get(name)) as (_, broker, server):
            for count in PRODUCERS:
                topic = f"producers-{count}"
                before = cpu_seconds(server.process)
                with Connection(broker.bootstrap) as connection:
                    succeeded(connection.create_topic(topic, 2))
                output = run(*program, broker.bootstrap, topic, count, 3 if context.short else 10)
                rate, total = map(float, output.split())
                cpu_ms = 1000 * (cpu_seconds(server.process) - before) / total
                yield dict(broker=name, producers=count, rate=rate, cpu_ms_per_commit=cpu_ms)
