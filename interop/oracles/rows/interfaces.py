"""A cluster of three nodes, and a client for each of its interfaces."""

import json
from collections.abc import Mapping
from itertools import count
from threading import Lock
from typing import Any
from uuid import uuid4

import millrace
import psycopg
from confluent_kafka import KafkaException
from psycopg.rows import dict_row

from interop.api.curl import Curl, Json
from interop.drivers import Confluent
from interop.engines.flink import connector_jar
from interop.engines.flink_cluster import FlinkCluster, catalog
from interop.engines.postgres import Postgres
from interop.engines.topics import CLIENT_SETTINGS
from interop.harness import HANG_SECONDS, Argument, Context, Failure, run, wait_until
from interop.millrace import Millrace
from interop.oracles.bugs import RowsBug
from interop.oracles.operations import Operator
from interop.oracles.rows.model import Row
from interop.oracles.sdk import Sdk
from interop.sql.frontend import RETRYABLE_STATES, Frontend

ERRORS = (Failure, millrace.Error, psycopg.Error, KafkaException)
# With the default heartbeats, idle debug nodes take a third of a core, and a busy host causes elections.
HEARTBEAT_KNOBS = ("leader_beat_ms=400", "leader_silence_ms=2000", "watch_ms=400")
# A Kafka transaction of this size takes several commits.
COMMIT_BYTES_MAX = 1 << 20
KNOBS = (*HEARTBEAT_KNOBS, f"transaction_bytes_max={COMMIT_BYTES_MAX}")
NODE_OPTIONS = ("--retention-seconds=1", *(f"--knob={knob}" for knob in KNOBS))
CHECKPOINTS = {"execution.checkpointing.interval": "3 s"}


class Interfaces:
    def __init__(
        self,
        context: Context,
        bug: RowsBug | None,
        options: list[str],
        *,
        has_postgres: bool,
        has_flink: bool,
    ) -> None:
        self.context = context
        self.bug = bug
        self.postgres = Postgres(context) if has_postgres else None
        # Four readers keep a job running.
        self.flink = FlinkCluster(context, connector_jar(), slots=5) if has_flink else None
        self.flink_lock = Lock()
        self.cluster = Millrace(context, 3, api=True, http=True, options=[*NODE_OPTIONS, *options])
        self.frontend = Frontend(context, self.cluster, "--timeout-seconds", HANG_SECONDS)
        self._cached = Sdk(context, self.cluster, HANG_SECONDS, caches_tables=True)
        self._uncached = Sdk(context, self.cluster, HANG_SECONDS, caches_tables=False)
        self.operator = Operator(self.cluster, [self.frontend, self._cached, self._uncached])
        self.calls = count()
        self.is_restored = False
        self.is_salvaged = False

    @property
    def sdk(self) -> millrace.Database:
        return self._cached.database

    @property
    def uncached_sdk(self) -> millrace.Database:
        return self._uncached.database

    def api(self) -> Curl:
        """Each call starts at another node."""
        return Curl(list(self.cluster.api.values())).starting_at(next(self.calls))

    def transact(self, **request: object) -> None:
        self.api().call("transact", {"request_id": str(uuid4()), **request})

    def cli_json(self, *arguments: Argument) -> list[Json]:
        """A warning about trimmed records counts as an error."""
        lines = run(*self.cluster.command(*arguments, "-o", "json"), with_stderr=True).splitlines()
        for line in lines:
            if not line.startswith("{") and "trimmed" in line:
                raise Failure(line)
        return [json.loads(line) for line in lines if line.startswith("{")]

    def admit(self, consumer: str) -> None:
        """What the operator does for a consumer or Kafka group without rows."""
        if self.is_restored:
            self.cluster.cli("cluster", "accept-restore", "--new-consumer", consumer)

    def has_cursor(self, consumer: str) -> bool:
        streams = map(json.loads, self.cluster.cli("cursor", "list", "-o", "json").splitlines())
        return any(cursor["cursor"] == consumer for stream in streams for cursor in stream["cursors"])

    def sql(self, statements: str, times: int = 1) -> list[Row]:
        with self.frontend.connect() as session:
            cursor = session.cursor(row_factory=dict_row)

            def commits() -> bool:
                try:
                    cursor.execute(statements)
                except psycopg.Error as error:
                    if error.sqlstate in RETRYABLE_STATES:
                        return False
                    raise
                return True

            for _ in range(times):
                wait_until(statements, commits)
            return cursor.fetchall() if cursor.description else []

    def kafka(self, topic: str) -> Confluent:
        return Confluent(self.cluster.bootstrap, CLIENT_SETTINGS, topic)

    def flink_sql(self, script: str, settings: Mapping[str, object] = CHECKPOINTS) -> Any:
        assert self.flink
        with self.flink_lock:
            # Otherwise a running job takes both slots.
            return self.flink.run(catalog(self.cluster) + script, {**settings, "parallelism.default": 1})
