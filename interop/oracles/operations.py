"""An operator's procedures from the manual, for both oracles. None may lose a commit.

Each fails unless it has taken effect. To add one, list it in `OPERATIONS`.
"""

import json
import shutil
import signal
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from interop.harness import HANG_SECONDS, Argument, expect, expect_same, free_address, run, wait_until
from interop.millrace import Millrace, leads
from interop.oracles.sdk import Sdk
from interop.sql.frontend import Frontend

HELD_LEVEL = 4
HOLD_OPTION = f"--hold-feature-level={HELD_LEVEL}"
REBUILD_EPOCH_JUMP = 1000


@dataclass
class Operator:
    cluster: Millrace
    # They reconnect only when all addresses change, and otherwise keep their caches.
    native_clients: Sequence[Sdk | Frontend]

    def rebuild_register(self) -> None:
        cluster = self.cluster
        before = self._status()
        cluster.stop(signal.SIGTERM)
        Path(cluster.register.removeprefix("file://")).unlink()
        report = self._run_and_restart("recover", *self._directories())
        expect_same("the report", [report["register"], report["action"]], ["empty", "rebuild_register"])
        after = self._status()
        jump = after["epoch"] - before["epoch"]
        expect(jump >= REBUILD_EPOCH_JUMP, f"the epoch has risen by only {jump}")
        expect_kept(before, after, "cluster_id", "feature_level")

    def replace_host(self) -> None:
        cluster = self.cluster
        old = cluster.leader()
        cluster.join()
        cluster.cli("node", "remove", old, "--wait", HANG_SECONDS)
        cluster.servers[old].kill(signal.SIGTERM)
        cluster.delete(old)
        log_servers = sorted(self._status()["plan"]["log_servers"])
        expect_same("the log servers", log_servers, (f"n{node}" for node in cluster.servers))

    def move_cluster(self) -> None:
        before = self._status()
        self.cluster.stop(signal.SIGTERM)
        self._change_addresses("move")
        expect_kept(before, self._status(), "cluster_id", "feature_level")

    def fork_cluster(self) -> None:
        """The clients go on with the fork. It has every commit, because the original stays stopped."""
        cluster = self.cluster
        before = self._status()
        cluster.stop(signal.SIGTERM)
        fork = cluster.context.subdirectory("fork")
        cluster.data = {node: shutil.copytree(data, fork / data.name) for node, data in cluster.data.items()}
        cluster.name = fork.name
        cluster.register = f"file://{fork}/register"
        self._change_addresses("fork", *self._directories())
        after = self._status()
        identity = after["identity"]
        has_new_id = identity["cluster_id"] != before["identity"]["cluster_id"]
        expect(identity["is_fork"] and has_new_id, f"not a new cluster: {identity}")
        expect_kept(before, after, "feature_level")

    def raise_feature_level(self) -> None:
        cluster = self.cluster
        # Another operation may have needed it.
        if HOLD_OPTION not in cluster.options:
            return
        cluster.options.remove(HOLD_OPTION)
        for node, server in cluster.servers.items():
            expect_same("the held level", [self._status()["identity"]["feature_level"]], [HELD_LEVEL])
            server.kill(signal.SIGTERM)
            cluster.restart_reconfigured(node)

        def has_risen(node: int) -> bool:
            identity = cluster.status(node)["identity"]
            return bool(identity["feature_level"] == identity["feature_level_max"] > HELD_LEVEL)

        wait_until("the feature level to rise", lambda: all(map(has_risen, cluster.servers)), pause=0.2)

    def name_table_server(self) -> None:
        """With two replicas on three nodes, it also gets tables whose log it lacks."""
        self.raise_feature_level()
        node = max(self.cluster.servers)
        report = json.loads(self.cluster.cli("cluster", "configure", "--table-servers", node, "-o", "json"))
        expect_same("the table servers", report["table_servers"], [f"n{node}"])

    def _change_addresses(self, *command: Argument) -> None:
        """Kafka and the API keep their ports, as behind a load balancer."""
        cluster = self.cluster
        cluster.native = {node: free_address() for node in cluster.native}
        self._run_and_restart(*command)
        addresses = (cluster.status(node)["cluster"]["address"] for node in cluster.native)
        expect_same("the addresses", addresses, cluster.native.values())
        for client in self.native_clients:
            client.reconnect()

    def _run_and_restart(self, *command: Argument) -> Any:
        """Runs a `cluster` command with an up-to-date cluster file, and returns its report."""
        cluster = self.cluster
        cluster.write_configuration()
        report = run(cluster.binary, "cluster", *command, "--cluster", cluster.configuration, "-o", "json")
        cluster.restart_reconfigured(*cluster.servers)
        return json.loads(report)

    def _directories(self) -> list[str]:
        return [f"--dir={data}" for data in self.cluster.data.values()]

    def _status(self) -> Any:
        """The leader's, once all nodes are ready and the cluster has stored its id."""

        def probe() -> Any:
            statuses = list(map(self.cluster.status, self.cluster.servers))
            is_ready = all(status["ready"] and status["identity"]["cluster_id"] for status in statuses)
            return is_ready and next(filter(leads, statuses), None)

        return wait_until("all nodes to be ready", probe, pause=0.2)


Operation = Callable[[Operator], None]
OPERATIONS: list[Operation] = [
    Operator.rebuild_register,
    Operator.move_cluster,
    Operator.replace_host,
    Operator.fork_cluster,
    Operator.raise_feature_level,
    Operator.name_table_server,
]


def node_options(operations: Collection[Operation]) -> list[str]:
    """The options that the nodes must start with."""
    return [HOLD_OPTION] if Operator.raise_feature_level in operations else []


def expect_kept(before: Any, after: Any, *fields: str) -> None:
    for field in fields:
        expect_same(field, [after["identity"][field]], [before["identity"][field]])
