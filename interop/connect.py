"""Runs a worker of distributed Kafka Connect."""

import http.client
import json
from collections.abc import Mapping
from contextlib import closing
from typing import Any

from interop.apache import java, write_properties
from interop.harness import HANG_SECONDS, HOST, Context, Server, free_port

STORES = ("config", "offset", "status")
# Kafka's minimum.
SEGMENT_BYTES = 1 << 20


class Worker:
    def __init__(
        self, context: Context, bootstrap: str, overrides: Mapping[str, object] | None = None
    ) -> None:
        directory = context.subdirectory("connect")
        self.bootstrap, self.port = bootstrap, free_port()
        settings = {
            "bootstrap.servers": bootstrap,
            "group.id": "connect",
            "listeners": f"http://{HOST}:{self.port}",
            "key.converter": "org.apache.kafka.connect.storage.StringConverter",
            "value.converter": "org.apache.kafka.connect.storage.StringConverter",
            "plugin.discovery": "service_load",
            "offset.flush.interval.ms": 500,
            "offset.storage.partitions": 1,
            "status.storage.partitions": 1,
            # These shorten the wait for a killed worker.
            "scheduled.rebalance.max.delay.ms": 0,
            "consumer.session.timeout.ms": 10_000,
            **(overrides or {}),
        }
        for store in STORES:
            topic = {"topic": f"connect-{store}", "replication.factor": -1}
            topic |= {"segment.bytes": SEGMENT_BYTES, "segment.ms": 1000}
            settings |= {f"{store}.storage.{name}": value for name, value in topic.items()}
        file = write_properties(directory / "worker.properties", settings)
        command = java("org.apache.kafka.connect.cli.ConnectDistributed")
        self.server = Server(context, directory / "worker.log", *command, file)

    def configure(self, name: str, kind: str, **settings: object) -> None:
        self.request("PUT", f"{name}/config", json.dumps({"connector.class": kind, **settings}, default=str))

    def request(self, method: str, path: str, body: str | None = None) -> Any:
        """Retries, because a worker refuses requests while it starts or rebalances."""

        def attempt() -> bytes | None:
            with closing(http.client.HTTPConnection(HOST, self.port, HANG_SECONDS)) as connection:
                try:
                    connection.request(
                        method, f"/connectors/{path}", body, {"Content-Type": "application/json"}
                    )
                except ConnectionRefusedError:
                    return None
                response = connection.getresponse()
                return response.read() if response.status < 300 else None

        return json.loads(self.server.wait_until(f"{method} {path}", attempt))
