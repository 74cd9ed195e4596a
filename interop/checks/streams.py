"""Kafka Streams with exactly_once_v2 restores its state store, over kills of the application and nodes.

Each running total must be written once. A deleted RocksDB store is restored from its compacted changelog.
interop/engines/job.py describes the kills.
"""

import re
import shutil

from interop.engines.job import Job
from interop.engines.jvm import LOGGER, compiled
from interop.engines.topics import KEYS, PARTITIONS, Numbers, Results, connect
from interop.harness import Context, Server, expect, wait_until
from interop.install import maven_jars

VERSION = "4.3.0"
CHANGELOG = "streams-totals-changelog"


def check(context: Context) -> str:
    job = Streams(context)
    job.survive_kills()
    job.survive_coordinator_kill()
    job.engine.kill()
    job.totals.expect_exactly(job.numbers.totals)
    # A task that restores again later logs a second line.
    lines = re.findall(r"^restored (\d+) records of (\S+)", job.engine.output(), re.MULTILINE)
    restored = sum({partition: int(records) for records, partition in reversed(lines)}.values())
    expect(restored >= KEYS, f"{restored} records were restored, for {KEYS} keys")
    return (
        f"Kafka Streams {VERSION}: {job.totals.count:,} running totals exact and written once, over "
        f"{job.kills()}; the deleted store was restored from {restored:,} records of a compacted changelog"
    )


class Streams(Job):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.numbers, self.totals = Numbers(self.cluster), Results(context, self.cluster, "totals")
        directory = context.subdirectory("streams")
        self.state = directory / "state"
        jars = maven_jars("streams", f"org.apache.kafka:kafka-streams:{VERSION}", LOGGER)
        command = (*compiled("StreamsTotals", jars, directory), self.cluster.bootstrap, self.state)
        self.engine = Server(context, directory / "streams.log", *command)

    def feed(self, chunk: int) -> None:
        self.numbers.feed()

    def caught_up(self) -> bool:
        return self.totals.poll() >= self.numbers.count

    def restart_engine(self) -> None:
        """The first restart finds the store as the kill left it. Later ones have only the changelog."""
        if self.engine_kills > 1:
            shutil.rmtree(self.state)
            wait_until("compaction of the changelog", self._compacted, pause=1)
        self.engine.start()

    def _compacted(self) -> bool:
        with connect(self.cluster) as connection:
            return all(connection.read(CHANGELOG, partition)[0].offset for partition in range(PARTITIONS))
