"""The console Kaskade and kafka-python's admin command show brokers, topics, sizes and lag.

Kaskade shows topics, leaders, replicas, record counts and lag. It has no list of brokers and no sizes in
bytes, so kafka-python shows those, with topics and lag. Needs tmux.
"""

import json
import random
import re
import shutil
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

from confluent_kafka import TopicPartition

from interop.engines.topics import create
from interop.harness import (
    DIE_WITH_PARENT,
    HANG_SECONDS,
    HOST,
    Argument,
    Context,
    Server,
    expect,
    expect_same,
    run,
)
from interop.install import once, slowly
from interop.millrace import Millrace

VERSION = "5.1.0"
# By partition. Kaskade cuts off a lag of more than two digits in its list of topics.
RECORDS, COMMITTED = (100, 200, 300), (100, 150, 293)
# Per record. Values are random, so compression cannot shrink them.
VALUE_BYTES, OVERHEAD_BYTES_MAX = 1000, 100


def check(context: Context) -> str:
    cluster = Millrace(context, nodes=3, replication=2)
    cluster.wait_until_replicated()
    fill(cluster)
    return f"{check_kaskade(context, cluster)}; {check_admin_command(cluster)}"


def check_kaskade(context: Context, cluster: Millrace) -> str:
    kaskade = once("kaskade", VERSION, install) / "bin" / "kaskade"
    records, lag = sum(RECORDS), sum(RECORDS) - sum(COMMITTED)
    terminal = Terminal(context, kaskade, "admin", "-b", cluster.bootstrap)

    terminal.shows("Name Partitions Replicas In Sync Groups Members Records Lag")
    terminal.shows(f"orders 3 2 2 1 0 ≈{records} ≈{lag}")
    terminal.shows("returns 1 2 2 0 0 ≈0 ≈0")

    terminal.press("Enter")
    terminal.shows("ID Leader Earliest End Records ISRs Replicas")
    for partition, end in enumerate(RECORDS):
        terminal.shows(rf"{partition} ([123]) 0 {end} {end} (\[\1, (?!\1)[123]\]) \2")

    terminal.press("l")
    terminal.shows("cleanup.policy delete")

    terminal.press("l")
    brokers = "|".join(f"{HOST}:{port}/{node}" for node, port in cluster.ports.items())
    terminal.shows("ID Coordinator State Assignor Partitions Members Lag")
    terminal.shows(f"billing ({brokers}) empty 3 0 {lag}")

    terminal.press("l")
    terminal.shows("Group Partition Committed End Lag")
    for partition, (end, offset) in enumerate(zip(RECORDS, COMMITTED, strict=True)):
        terminal.shows(f"billing {partition} {offset} {end} {end - offset}")
    return f"Kaskade {VERSION} shows 2 topics, {records} records and a lag of {lag}"


def check_admin_command(cluster: Millrace) -> str:
    """Kaskade has no list of brokers and no sizes in bytes."""

    def admin(*command: str) -> Any:
        options = ("-b", cluster.bootstrap, "--format", "json")
        return json.loads(run(sys.executable, "-m", "kafka.admin", *options, *command))

    brokers = [
        (row["broker_id"], row["host"], row["port"]) for row in admin("cluster", "describe")["brokers"]
    ]
    expect_same("brokers", sorted(brokers), [(node, HOST, port) for node, port in cluster.ports.items()])
    expect_same("topics", sorted(admin("topics", "list")), ["orders", "returns"])

    offsets = admin("groups", "list-offsets", "-g", "billing")["orders"]
    lags = [offsets[partition]["lag"] for partition in sorted(offsets)]
    expect_same("lags", lags, [end - offset for end, offset in zip(RECORDS, COMMITTED, strict=True)])

    sizes = {
        (topic["name"], partition["partition_index"], broker["broker"]): partition["partition_size"]
        for broker in admin("cluster", "describe-log-dirs")
        for directory in broker["log_dirs"]
        for topic in directory["topics"]
        for partition in topic["partitions"]
    }
    replicas = [
        (topic["name"], partition["partition_index"], node)
        for topic in admin("topics", "describe", "-t", "orders", "-t", "returns")
        for partition in topic["partitions"]
        for node in partition["replica_nodes"]
    ]
    expect_same("replicas with a size", sorted(sizes), sorted(replicas))
    for (topic, partition, node), size in sizes.items():
        records = RECORDS[partition] if topic == "orders" else 0
        low, high = records * VALUE_BYTES, records * (VALUE_BYTES + OVERHEAD_BYTES_MAX)
        expect(
            low <= size <= high, f"{topic}-{partition} has {size} bytes on node {node}, not {low} to {high}"
        )
    return (
        f"kafka-python shows {len(brokers)} brokers and {sum(sizes.values())} bytes in {len(sizes)} replicas"
    )


def install(directory: Path) -> None:
    run(sys.executable, "-m", "venv", directory)
    slowly(directory / "bin" / "pip", "install", "--quiet", "--no-compile", f"kaskade=={VERSION}")


def fill(cluster: Millrace) -> None:
    create(cluster, "returns", 1)
    client = create(cluster, "orders", len(RECORDS))
    producer = client.producer({})
    for partition, count in enumerate(RECORDS):
        for _ in range(count):
            producer.produce("orders", random.randbytes(VALUE_BYTES), partition=partition)
    producer.flush(HANG_SECONDS)
    with closing(client.consumer({"group.id": "billing"})) as consumer:
        offsets = [TopicPartition("orders", partition, offset) for partition, offset in enumerate(COMMITTED)]
        consumer.commit(offsets=offsets, asynchronous=False)


class Terminal:
    """A program in a tmux server of its own. Its last screen is kept in screen.txt."""

    def __init__(self, context: Context, *command: Argument) -> None:
        expect(shutil.which("tmux"), "tmux is not on PATH: install the package tmux")
        self.screen, socket = context.directory / "screen.txt", context.directory / "tmux"
        self.tmux = ("tmux", "-u", "-f", "/dev/null", "-S", socket)
        self.server = Server(context, context.directory / "tmux.log", *self.tmux, "-D")
        self.server.wait_until("its socket", socket.exists)
        homes = (f"XDG_{name}_HOME={context.directory}" for name in ("CONFIG", "STATE"))
        run(*self.tmux, "new-session", "-d", "-x", 200, "-y", 50, "env", *homes, *DIE_WITH_PARENT, *command)

    def press(self, *keys: str) -> None:
        run(*self.tmux, "send-keys", *keys)

    def shows(self, row: str) -> None:
        """Waits for a pattern, in which one space separates the cells."""

        def find() -> re.Match[str] | None:
            screen = run(*self.tmux, "capture-pane", "-p")
            self.screen.write_text(screen)
            return re.search(rf"\b{row}(?!\w)", re.sub(" +", " ", screen))

        self.server.wait_until(f"the row '{row}'", find)
