"""The terminal console Kaskade shows the brokers, topics, record counts and lag of three nodes."""

import re
import shutil
import sys
from contextlib import closing
from pathlib import Path

from confluent_kafka import TopicPartition

from interop.engines.topics import create
from interop.harness import DIE_WITH_PARENT, HANG_SECONDS, HOST, Argument, Context, Server, expect, run
from interop.install import once, slowly
from interop.millrace import Millrace

VERSION = "5.1.0"
# By partition. Kaskade cuts off a lag of more than two digits in its list of topics.
RECORDS, COMMITTED = (100, 200, 300), (100, 150, 293)


def check(context: Context) -> str:
    kaskade = once("kaskade", VERSION, install) / "bin" / "kaskade"
    cluster = Millrace(context, nodes=3, replication=2)
    cluster.wait_until_replicated()
    fill(cluster)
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


def install(directory: Path) -> None:
    run(sys.executable, "-m", "venv", directory)
    slowly(directory / "bin" / "pip", "install", "--quiet", "--no-compile", f"kaskade=={VERSION}")


def fill(cluster: Millrace) -> None:
    create(cluster, "returns", 1)
    client = create(cluster, "orders", len(RECORDS))
    producer = client.producer({})
    for partition, count in enumerate(RECORDS):
        for _ in range(count):
            producer.produce("orders", b"order", partition=partition)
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
