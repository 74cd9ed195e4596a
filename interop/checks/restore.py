"""After a restore, consumers skip no new record, whether they kept running or resume at their own offset.

The consumers use Java, librdkafka and aiokafka.
"""

import shutil
import sys

from interop.checks.consumer_groups import events
from interop.checks.old_librdkafka import python_with
from interop.engines.jvm import compiled
from interop.engines.topics import create
from interop.harness import SOURCE, Argument, Context, Server, paused, run
from interop.install import kafka_jars, kcat, maven_jars
from interop.millrace import Millrace

TOPIC = "numbers"
KEPT, LOST, NEW = range(5), range(5, 10), range(10, 30)


def check(context: Context) -> str:
    counts = []
    for has_gap in (True, False):
        with Context(context.subdirectory(f"gap-{has_gap}"), context.options) as inner:
            counts.append(restore_under_consumers(inner, has_gap))
    return (
        f"{counts[0]} consumers read all {len(NEW)} new records, after {len(LOST)} were lost; "
        f"{counts[1]} also without a gap in the offsets"
    )


def restore_under_consumers(context: Context, has_gap: bool) -> int:
    """Without a gap, consumers depend on their removal from the group, or on leader epochs."""
    node = Millrace(context)
    create(node, TOPIC, 1)
    consumers = start_members(context, node) + start_without_group(context, node, 0, has_gap)
    backup, data = context.directory / "backup", node.directory / "node-1"
    node.cli("append", TOPIC, *KEPT)
    await_reads(consumers, KEPT)
    node.cli("backup", backup)
    node.cli("append", TOPIC, *LOST)
    await_reads(consumers, LOST)

    # Paused, so that the topic has grown past their positions when they fetch again.
    with paused(consumers):
        node.kill(1)
        shutil.rmtree(data)
        run(node.binary, "restore", backup, "--dir", data, *([] if has_gap else ["--reuse-kafka-offsets"]))
        node.restart(1)
        node.cli("append", TOPIC, *NEW)
    if has_gap:
        consumers += start_without_group(context, node, LOST.stop, has_gap)
    await_reads(consumers, NEW)
    return len(consumers)


def start_members(context: Context, node: Millrace) -> list[Server]:
    script = SOURCE / "engines" / "group_member.py"
    java = compiled("GroupMember", kafka_jars(), context.subdirectory("java"))
    members: dict[str, tuple[list[Argument], str]] = {
        "java-classic": (java, "classic"),
        "java-consumer": (java, "consumer"),
        "librdkafka-consumer": ([sys.executable, script], "consumer"),
        "aiokafka": ([sys.executable, "-P", script.with_name("aiokafka_member.py")], "classic"),
        "librdkafka-2.6": ([*python_with("2.6.1"), script], "classic"),
    }
    return [
        Server(context, context.directory / f"{name}.log", *program, node.bootstrap, name, protocol, TOPIC)
        for name, (program, protocol) in members.items()
    ]


def start_without_group(context: Context, node: Millrace, offset: int, has_gap: bool) -> list[Server]:
    directory = context.subdirectory(f"from-{offset}")
    jars = maven_jars("kafka-clients-3", "org.apache.kafka:kafka-clients:3.9.1")
    commands: dict[str, list[Argument]] = {
        "java-3": [*compiled("WithoutGroup", jars, directory), node.bootstrap, TOPIC, offset],
        "kcat": [*kcat(), "-CEu", "-b", node.bootstrap, "-t", TOPIC, "-o", offset, "-f", r"read %s\n"],
    }
    if not has_gap:
        del commands["kcat"]  # It does not use leader epochs.
    return [Server(context, directory / f"{name}.log", *command) for name, command in commands.items()]


def await_reads(consumers: list[Server], numbers: range) -> None:
    def wait(consumer: Server) -> None:
        consumer.wait_until(
            f"the numbers in {numbers}", lambda: set(events("read", consumer)) >= set(numbers)
        )

    for consumer in consumers:
        wait(consumer)
