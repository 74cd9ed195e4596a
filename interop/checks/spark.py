"""Spark Structured Streaming resumes from its checkpoint with exact counts, over kills of it and nodes.

Counts and sums must be exact, although processed input is deleted before each restart. interop/engines/job.py
describes the kills.
"""

import json

from interop.engines.job import Job
from interop.engines.jvm import compiled
from interop.engines.topics import Numbers, Results, connect
from interop.harness import HOST, Context, Server, expect, expect_same
from interop.install import maven_jars
from interop.wire import TIMEOUT_MS, only, succeeded

VERSION = "4.3.0"
MODULES = ("sql", "sql-kafka-0-10")
OPEN_PACKAGES = ("java.lang", "java.lang.invoke", "java.nio", "sun.nio.ch", "sun.util.calendar")


def check(context: Context) -> str:
    job = Spark(context)
    job.survive_kills()
    job.engine.kill()
    results, expected = job.totals.final(), job.numbers.totals
    expect_same("keys", sorted(results), sorted(expected))
    for key, totals in results.items():
        expect_same(f"totals of {key}", totals, sorted(total for total in totals if total in expected[key]))
        expect_same(f"the last total of {key}", totals[-1], expected[key][-1])
    expect(job.deleted, "no input was deleted, so Spark did not need its checkpoint")
    # Spark's Kafka sink has no transactions: a repeated batch writes the same totals again.
    repeated = job.totals.count - sum(len(set(map(tuple, totals))) for totals in results.values())
    return (
        f"Spark {VERSION}: exact counts and sums of {job.numbers.count:,} records, over {job.kills()}; "
        f"{job.deleted:,} were deleted before the last restart; the sink repeated {repeated} totals"
    )


class Spark(Job):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.numbers, self.totals = Numbers(self.cluster), Results(context, self.cluster, "totals")
        directory = context.subdirectory("spark")
        self.checkpoint = directory / "checkpoint"
        self.deleted = 0
        jars = maven_jars("spark", *(f"org.apache.spark:spark-{name}_2.13:{VERSION}" for name in MODULES))
        opens = (f"--add-opens=java.base/{package}=ALL-UNNAMED" for package in OPEN_PACKAGES)
        command = (*compiled("SparkTotals", jars, directory, *opens), self.cluster.bootstrap, self.checkpoint)
        self.engine = Server(context, directory / "spark.log", "env", f"SPARK_LOCAL_IP={HOST}", *command)

    def feed(self, chunk: int) -> None:
        self.numbers.feed()

    def caught_up(self) -> bool:
        return bool(sum(count for count, _ in self.totals.latest().values()) >= self.numbers.count)

    def unfinished(self) -> list[str]:
        return sorted(self._batches("offsets") - self._batches("commits"))

    def restart_engine(self) -> None:
        """Deletes the input of committed batches, so that only the checkpoint has their counts."""
        batch = self.checkpoint / "offsets" / max(self._batches("commits"), key=int)
        offsets = json.loads(batch.read_text().splitlines()[-1])["numbers"]
        partitions = [dict(partition_index=int(index), offset=offset) for index, offset in offsets.items()]
        with connect(self.cluster) as connection:
            topics = [dict(name="numbers", partitions=partitions)]
            response = only(connection.call("DeleteRecords", topics=topics, timeout_ms=TIMEOUT_MS), "topics")
        self.deleted = sum(succeeded(partition)["low_watermark"] for partition in response["partitions"])
        self.engine.start()

    def _batches(self, log: str) -> set[str]:
        return {file.name for file in (self.checkpoint / log).iterdir() if file.name.isdigit()}
