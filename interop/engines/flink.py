"""Runs a Flink SQL script on the streams of an ingester, in a one-process Flink cluster."""

import shutil
from pathlib import Path

from interop.engines.job import Job
from interop.engines.jvm import LOGGER, compiled
from interop.harness import HOST, ROOT, Context, Server
from interop.install import maven_jars, slowly

VERSION = "2.2.1"
CONNECTOR = "org.apache.flink:flink-sql-connector-kafka:5.0.0-2.2"
MODULES = (
    "clients",
    "connector-base",
    "json",
    "table-api-java-bridge",
    "table-planner-loader",
    "table-runtime",
)
ADDRESSES = ("rest.bind-address", "rest.address", "jobmanager.bind-host", "taskmanager.bind-host")
# Stands for the cluster in a script.
BOOTSTRAP = "localhost:9092"
# Reports a job's failures and restarts.
JOB_LOG = "-Dorg.slf4j.simpleLogger.log.org.apache.flink.runtime.executiongraph=info"


def flink_jars(version: str = VERSION) -> Path:
    modules = (f"org.apache.flink:flink-{module}:{version}" for module in MODULES)
    return maven_jars(f"flink-{version}", *modules, *([CONNECTOR] if version == VERSION else []), LOGGER)


def connector_jar(tree: Path = ROOT) -> Path:
    return Path(slowly("bash", tree / "scripts/java", "build").strip())


class FlinkJob(Job):
    ingester: Server

    def submit(self, context: Context, script: str, *jars: Path) -> None:
        directory = context.subdirectory("flink")
        (directory / "lib").mkdir()
        for jar in jars:
            shutil.copy(jar, directory / "lib")
        self.checkpoints, self.script = directory / "checkpoints", directory / "job.sql"
        self.script.write_text(script.replace(BOOTSTRAP, self.cluster.bootstrap))
        self.engine = Server(
            context,
            directory / "flink.log",
            *compiled("FlinkSql", flink_jars(), directory, JOB_LOG),
            self.script,
            f"execution.checkpointing.dir=file://{self.checkpoints}",
            # With one, a listing could miss both the old checkpoint and the new.
            "execution.checkpointing.num-retained=5",
            *(f"{setting}={HOST}" for setting in ADDRESSES),
        )

    def restart_engine(self) -> None:
        self.engine.command.append(f"execution.state-recovery.path=file://{self.last_checkpoint()[1]}")
        self.engine.start()

    def expect_healthy(self) -> None:
        super().expect_healthy()
        self.ingester.expect_running()

    def last_checkpoint(self) -> tuple[int, Path]:
        """The id and directory of the newest complete checkpoint."""
        complete = (file.parent for file in self.checkpoints.glob("*/chk-*/_metadata"))
        return max((int(path.name.removeprefix("chk-")), path) for path in complete)
