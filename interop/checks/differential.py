"""The same requests get the same responses from Apache Kafka and Millrace.

Every field is compared, except those that the scenarios normalise. Of a result that both brokers
refuse, only the error code counts.

Seeded operations must give the same records, offsets and error codes as on Kafka 4.3. They cover both group
and transaction protocols, compression and retention. With transactions, Kafka's log is compared without
markers and aborted records, in commit order. --control compares Kafka with itself.
"""

import argparse
from collections.abc import Callable, Iterator
from typing import Any

from interop.apache import Kafka
from interop.harness import Context, Failure, expect, wait_until
from interop.millrace import Millrace
from interop.scenarios import consumers, fetches, groups, records, storage, topics, transactions
from interop.scenarios.differences import DIFFERENCES, Difference
from interop.scenarios.session import BARRIER_TOPIC, Exchange, Session
from interop.wire import Connection, Record

SUITES = {"quick", "all"}
FIXED = [topics.topics, topics.configs, records.round_trips, records.invalid_batches, records.idempotence]
FIXED += [groups.membership, groups.static_members, groups.offsets]
FIXED += [transactions.lifecycle, transactions.fencing, transactions.pending_offsets]
NEWEST_ONLY = [
    consumers.heartbeats,
    consumers.static_consumers,
    consumers.subscriptions,
    consumers.changeover,
]
NEWEST_ONLY += [fetches.topic_ids, fetches.sessions, fetches.leader_epochs, fetches.special_offsets]
NEWEST_ONLY += [transactions.version_2, storage.compression]
SEEDED = [records.random_records, groups.random_groups, transactions.random_transactions]
SEEDED += [consumers.random_consumers]
# Kafka assigns within the heartbeat, and applies retention soon.
KAFKA_SETTINGS = {
    "group.consumer.assignment.interval.ms": 0,
    "group.consumer.assignor.offload.enable": False,
    "log.initial.task.delay.ms": 0,
    "log.retention.check.interval.ms": 500,
    "log.cleaner.backoff.ms": 500,
}
STEPS = 400
# Later mismatches of a seed mostly follow from its first.
MISMATCHES_PER_SEED = 3


def add_options(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("differential")
    group.add_argument("--first-seed", type=int, default=0, metavar="SEED", help="default: 0")
    group.add_argument("--seeds", type=int, metavar="COUNT", help="default: 20, or 1 with --short")
    group.add_argument(
        "--control", action="store_true", help="run Kafka in place of Millrace; also for consumer_groups"
    )


def check(context: Context) -> str:
    control = context.options.control
    kafka, millrace = start_kafka(context), start_kafka(context) if control else Millrace(context)
    first = context.options.first_seed
    seeds = range(first, first + (context.options.seeds or (1 if context.short else 20)))
    runs = [(scenario, scenario.__name__) for scenario in FIXED + NEWEST_ONLY]
    if not context.short:
        runs += [(scenario, f"{scenario.__name__}-old") for scenario in FIXED]
        runs += [(storage.retention, "retention")]
    runs += [(scenario, f"{scenario.__name__}-{seed}") for seed in seeds for scenario in SEEDED]
    problems: list[str] = []
    exchanges: list[Exchange] = []
    seen: set[Difference] = set()
    for scenario, name in runs:
        expected = play(scenario, Session(kafka.bootstrap, name, STEPS, is_kafka=True), problems)
        actual = play(scenario, Session(millrace.bootstrap, name, STEPS, is_kafka=control), problems)
        found = [f"{name}: {mismatch}" for mismatch in compare(expected, actual, seen)]
        problems += found[:MISMATCHES_PER_SEED] if scenario in SEEDED else found
        exchanges += actual
    if not control:
        problems += [f"listed, but did not occur: {known}" for known in DIFFERENCES if known not in seen]
    expect(not problems, "\n".join([f"{len(problems)} mismatches", *problems]))

    responses = [exchange.response for exchange in exchanges]
    return (
        f"{len(exchanges):,} requests ({len({e.api for e in exchanges})} APIs in "
        f"{len({(e.api, e.version) for e in exchanges})} versions, seeds {first}..{seeds.stop}), "
        f"{sum(map(len, values(responses, 'records'))):,} fetched records and "
        f"{len(set(values(responses, 'error_code')) - {0})} error codes match Kafka's, "
        f"apart from {len(seen)} listed differences"
    )


def start_kafka(context: Context) -> Kafka:
    """Kafka loads its coordinators and producer ids on first use."""
    kafka = Kafka(context, overrides=KAFKA_SETTINGS)
    with Connection(kafka.bootstrap) as connection:

        def ready() -> bool:
            responses = [
                connection.call("FindCoordinator", key="any"),
                connection.call("OffsetFetch", group_id="any", topics=None),
                connection.call("InitProducerId", transactional_id=None),
                connection.call("FindCoordinator", key="any", key_type=1),
                connection.call("InitProducerId", transactional_id="any", transaction_timeout_ms=1000),
            ]
            return not any(values(responses, "error_code"))

        connection.create_topic(BARRIER_TOPIC)
        wait_until("Kafka's coordinators", ready)
    return kafka


def play(scenario: Callable[[Session], None], session: Session, problems: list[str]) -> list[Exchange]:
    with session:
        try:
            scenario(session)
        except (Failure, OSError) as error:
            broker = "Kafka" if session.is_kafka else "Millrace"
            problems.append(f"{session.name}: {session.label}: stopped on {broker}: {error}")
    return session.transcript


def compare(expected: list[Exchange], actual: list[Exchange], seen: set[Difference]) -> Iterator[str]:
    for kafka, millrace in zip(expected, actual, strict=False):
        if (kafka.case, kafka.api, kafka.version) != (millrace.case, millrace.api, millrace.version):
            yield f"{kafka.case}: the requests diverge"
            return
        unlisted = []
        for found in mismatches("", kafka.response, millrace.response):
            listed = [known for known in DIFFERENCES if known.explains(kafka.case, *found)]
            seen.update(listed)
            if not listed:
                unlisted.append("{}: Kafka {!r:.200}, Millrace {!r:.200}".format(*found))
        if unlisted:
            request = f"{kafka.case}: {kafka.api} v{kafka.version} {millrace.request!r:.250}"
            yield "\n    ".join([request, *dict.fromkeys(unlisted)])
    if len(expected) != len(actual):
        yield f"Kafka got {len(expected)} requests, Millrace {len(actual)}"


def mismatches(field: str, kafka: Any, millrace: Any) -> Iterator[tuple[str, object, object]]:
    if isinstance(kafka, Record):
        yield from mismatches(field, kafka._asdict(), millrace._asdict())
    elif isinstance(kafka, dict) and isinstance(millrace, dict):
        failed = kafka.get("error_code") or millrace.get("error_code")
        for name in ["error_code"] if failed else kafka:
            yield from mismatches(name, kafka[name], millrace.get(name))
    elif isinstance(kafka, list) and isinstance(millrace, list):
        if len(kafka) != len(millrace):
            yield f"number of {field}", len(kafka), len(millrace)
        else:
            for pair in zip(kafka, millrace, strict=True):
                yield from mismatches(field, *pair)
    elif kafka != millrace:
        yield field, kafka, millrace


def values(tree: object, field: str) -> Iterator[Any]:
    """Every value of a field, at any depth."""
    if isinstance(tree, dict):
        for name, value in tree.items():
            yield from [value] if name == field else values(value, field)
    elif isinstance(tree, list):
        for item in tree:
            yield from values(item, field)
