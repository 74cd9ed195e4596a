"""Small transactions from Kafka's Java producer, on both brokers. Not part of `all`.

A transaction has one record of 100 bytes for each of two partitions. Kafka fsyncs every write, also to its
transaction log. A producer that is ahead of its last transaction's markers waits 20 ms in Kafka by default,
so Kafka also runs with that backoff at 1 ms.
"""

from pathlib import Path

from interop.apache import Kafka, java
from interop.checks.bench import BROKER_JVM, CLIENT_JVM, cpu_seconds, row, start_millrace
from interop.harness import Context, report_figures, run
from interop.wire import Connection, succeeded

SUITES: set[str] = set()
PRODUCERS = (16, 1)
FLUSH = {"log.flush.interval.messages": 1}
KAFKA_SETTINGS = {
    "Kafka": FLUSH,
    "Kafka, 1 ms backoff": FLUSH | {"add.partitions.to.txn.retry.backoff.ms": 1},
}


def check(context: Context) -> str:
    row("producers, broker", "commits/s", "CPU ms/commit")
    ours, ratios = measure(context, "Millrace"), []
    for name in [] if context.options.millrace_only else KAFKA_SETTINGS:
        rates = zip(PRODUCERS, ours, measure(context, name), strict=True)
        ratios += [f"{a / b:.2f}x {name} with {count}" for count, a, b in rates]
    return "; ".join(ratios)


def measure(parent: Context, name: str) -> list[float]:
    program = java(str(Path(__file__).with_name("SmallTransactions.java")), CLIENT_JVM)
    rates = []
    with Context(parent.subdirectory("measurement"), parent.options) as context:
        settings = KAFKA_SETTINGS.get(name)
        broker = Kafka(context, BROKER_JVM, settings) if settings else start_millrace(context)
        server = broker.server if isinstance(broker, Kafka) else broker.servers[1]
        for count in PRODUCERS:
            topic, before = f"producers-{count}", cpu_seconds(server)
            with Connection(broker.bootstrap) as connection:
                succeeded(connection.create_topic(topic, 2))
            output = run(*program, broker.bootstrap, topic, count, 3 if context.short else 10)
            rate, total = map(float, output.split())
            row(f"{count:4} {name}", f"{rate:,.0f}", f"{1000 * (cpu_seconds(server) - before) / total:.2f}")
            report_figures(broker=name, producers=count, rate=rate)
            rates.append(rate)
    return rates
