"""MirrorMaker 2 moves records, topic configs and groups from Kafka, as docs/src/migrate.md describes.

It uses that page's settings, and includes the cut-over.
"""

import re
import signal
from contextlib import closing

from confluent_kafka import TopicPartition

from interop.apache import Kafka, java
from interop.drivers import Confluent, Java
from interop.engines.jvm import LOGGER
from interop.harness import HANG_SECONDS, ROOT, Context, Server, expect, expect_same
from interop.install import maven_jars
from interop.millrace import Millrace
from interop.scenarios.session import Admin
from interop.wire import LATEST, succeeded

TOPIC = "orders"
PARTITIONS = 3
ROWS = 3000
DELETED = 100
CONFIGS = {"retention.ms": "86400000", "cleanup.policy": "delete", "remote.log.copy.disable": "false"}
CHANGES = {"retention.ms": "172800000", "compression.type": "zstd"}


def check(context: Context) -> str:
    kafka, millrace = Kafka(context), Millrace(context, 3)
    source, target = (context.enter_context(Admin(broker.bootstrap)) for broker in (kafka, millrace))
    source.create_ready_topic(TOPIC, PARTITIONS, CONFIGS)
    # Deleted and aborted records make the offsets differ between the clusters.
    write(kafka, "old")
    write(kafka, "aborted", commits=False)
    succeeded(source.delete_records(TOPIC, 0, DELETED))
    records = read(kafka, "current", ROWS - DELETED)
    read(kafka, "lagging", len(records))

    mirror = start_mirror(context, kafka, millrace)

    def await_configs(configs: dict[str, str]) -> None:
        mirror.wait_until(
            str(configs), lambda: all(target.configs(TOPIC, n) == [v] for n, v in configs.items())
        )

    def ends() -> int:
        return sum(target.list_offset(TOPIC, partition, LATEST)["offset"] for partition in range(PARTITIONS))

    def offsets(group: str) -> list[int]:
        return [
            p["committed_offset"]
            for topic in target.offsets(group, None)["topics"]
            for p in topic["partitions"]
        ]

    await_configs(CONFIGS)
    source.alter(TOPIC, CHANGES)
    write(kafka, "live")
    live = read(kafka, "current", ROWS)
    records += live
    await_configs(CHANGES)
    mirror.wait_until("the records", lambda: ends() >= len(records))
    mirror.wait_until("the current group", lambda: sum(offsets("current")) == len(records))
    mirror.wait_until("the lagging group", lambda: len(offsets("lagging")) == PARTITIONS)
    errors = re.findall(r".*(?: ERROR |Could not ).*", mirror.output())
    expect(not errors, f"MirrorMaker logged {errors[:3]}")
    mirror.kill(signal.SIGTERM)
    kafka.server.kill()

    expect_same("copies", by_partition(read(millrace, "audit", ends())), by_partition(records))
    rest = read(millrace, "lagging", ends() - sum(offsets("lagging")))
    expect(set(rest) >= set(live), "the lagging group skipped records")
    resume_from_copied_epochs(millrace, ends())
    write(millrace, "new")
    expect_same(
        "after the cut-over", *(by_partition(read(millrace, group, ROWS)) for group in ("current", "audit"))
    )
    return (
        f"{len(records):,} records and {len(CONFIGS | CHANGES)} configs are identical; a current group "
        f"resumed exactly, and a lagging one skipped nothing and read {len(rest) - ROWS:,} again"
    )


def start_mirror(context: Context, kafka: Kafka, millrace: Millrace) -> Server:
    (settings,) = re.findall(
        r"```properties\n(.*?)```", (ROOT / "docs/src/migrate.md").read_text(), re.DOTALL
    )
    for name, broker in (("kafka", kafka), ("millrace", millrace)):
        settings += f"{name}.bootstrap.servers = {broker.bootstrap}\n"
    file = context.directory / "mirror.properties"
    file.write_text(settings)
    jars = maven_jars("mirror", "org.apache.kafka:connect-mirror:4.3.0", LOGGER)
    command = java("org.apache.kafka.connect.mirror.MirrorMaker", class_path=f"{jars}/*")
    return Server(context, context.directory / "mirror.log", *command, file)


def resume_from_copied_epochs(millrace: Millrace, count: int) -> None:
    """A tool that copies offsets may copy Kafka's leader epochs too."""
    offsets = [TopicPartition(TOPIC, partition, 1, leader_epoch=7) for partition in range(PARTITIONS)]
    for driver in (Confluent, Java):
        with closing(Confluent(millrace.bootstrap, topic=TOPIC).consumer({})) as consumer:
            consumer.commit(offsets=offsets, asynchronous=False)
            epochs = {offset.leader_epoch for offset in consumer.committed(offsets, HANG_SECONDS)}
        expect(epochs == {7}, f"epoch 7 was committed, and {epochs} returned")
        lines = driver(millrace.bootstrap, topic=TOPIC).consume(count - PARTITIONS)
        resumed = len(lines), min(int(line.split("\t")[2]) for line in lines)
        expect(resumed == (count - PARTITIONS, 1), f"{driver.name}: records and first offset are {resumed}")


def write(broker: Kafka | Millrace, label: str, commits: bool = True) -> None:
    producer = Confluent(broker.bootstrap).producer({"transactional.id": TOPIC, "compression.type": "zstd"})
    producer.init_transactions(HANG_SECONDS)
    producer.begin_transaction()
    for n in range(ROWS):
        producer.produce(
            TOPIC, f"{n} é" * (n % 9) or None, f"{label}-{n}", n % PARTITIONS, headers={"from": label}
        )
    expect(producer.flush(HANG_SECONDS) == 0, f"the {label} records were not acknowledged")
    (producer.commit_transaction if commits else producer.abort_transaction)(HANG_SECONDS)


def read(broker: Kafka | Millrace, group: str, count: int) -> list[tuple[str, ...]]:
    """Consumes and commits. Returns each record's partition, timestamp and content."""
    lines = Confluent(broker.bootstrap, {"group.id": group}, TOPIC).consume(count)
    expect(len(lines) == count, f"{group} got {len(lines)} of {count} records")
    return [
        (partition, time, content) for time, partition, _, content in (line.split("\t", 3) for line in lines)
    ]


def by_partition(records: list[tuple[str, ...]]) -> list[tuple[str, ...]]:
    return sorted(records, key=lambda record: record[0])
