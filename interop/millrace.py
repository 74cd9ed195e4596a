"""Runs Millrace with its Kafka gateway or its API, as one node or a cluster."""

import json
import os
import shutil
import signal
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path
from string import Template
from typing import Any

from interop.certificates import Authority
from interop.harness import (
    HOST,
    INSTALL_SECONDS,
    ROOT,
    Argument,
    Context,
    Server,
    free_address,
    free_port,
    listens,
    run,
    wait_until,
)

# Without these lines, one proxy and one resolver run beside the leader.
TWO_PROXIES = "proxies = [$first, $second]\nresolvers = [{ node = $first }]\n"


class Millrace:
    """Serving nodes, numbered from 1. Kafka clients connect to `bootstrap`; ports survive restarts."""

    def __init__(
        self,
        context: Context,
        nodes: int = 1,
        *,
        tls: bool = False,
        client_certificates: bool = False,
        users: Mapping[str, str] | None = None,
        options: Sequence[Argument] = (),
        profile: str = "dev",
        http: bool = False,
        register: str | None = None,
        replication: int = 2,
        gateway: bool = True,
        api: bool = False,
        roles: str = TWO_PROXIES,
        log_servers: int | None = None,
    ) -> None:
        self.log_server_count = log_servers
        self.context = context
        self.gateway, self.has_http, self.has_api = gateway, http, api
        self.name, self.replication, self.roles = "interop", replication, roles
        self.binary = binary(profile)
        self.directory = context.subdirectory("millrace")
        self.authority = Authority(self.directory)
        self.configuration = self.directory / "cluster.toml"
        self.register = register or f"file://{self.directory}/register"
        self.ports: dict[int, int] = {}
        self.native: dict[int, str] = {}
        self.http: dict[int, str] = {}
        self.api: dict[int, str] = {}
        self.data: dict[int, Path] = {}
        self.identities: dict[int, tuple[Path, Path]] = {}
        self.servers: dict[int, Server] = {}
        # Nodes that the cluster file does not list.
        self.joined: set[int] = set()
        for node in range(1, nodes + 1):
            self._allocate(node)

        self.options = [*options]
        if tls:
            self.options += ["--kafka-tls"]
        if client_certificates:
            self.options += ["--tls-client-ca", self.authority.certificate]
        if users:
            file = self.directory / "users"
            self.options += ["--kafka-users", file]
            for name, password in users.items():
                run(self.binary, "kafka", "user", "add", name, "--file", file, stdin=f"{password}\n")
        if nodes > 1:
            self.write_configuration()

        for node in self.ports:
            self._start(node)
        for node in self.ports:
            self._wait_until_serving(node)

    @property
    def bootstrap(self) -> str:
        return ",".join(f"{HOST}:{port}" for port in self.ports.values())

    def join(self) -> None:
        """Adds a standby node."""
        node = max(self.servers) + 1
        self.joined.add(node)
        self._allocate(node)
        self._start(node)
        self._wait_until_serving(node)

    def delete(self, node: int) -> None:
        """Deletes a stopped node's data, and forgets its addresses."""
        shutil.rmtree(self.data.pop(node))
        for by_node in (self.servers, self.ports, self.native, self.http, self.api):
            by_node.pop(node, None)

    def kill(self, node: int) -> None:
        """Sends SIGKILL."""
        self.servers[node].kill()

    def restart(self, *nodes: int) -> None:
        """Starts killed nodes and waits until they serve."""
        for node in nodes:
            self.servers[node].start()
        for node in nodes:
            self._wait_until_serving(node)

    def restart_reconfigured(self, *nodes: int) -> None:
        """As `restart`, but with the current options, addresses and directories."""
        for node in nodes:
            self.servers[node].command = list(map(str, self._serve_command(node)))
        self.restart(*nodes)

    def wait_until_replicated(self) -> None:
        """Waits until every log server is in the current epoch, so that any node may be killed."""

        def replicated() -> bool:
            cluster = json.loads(self.cli("cluster", "describe", "-o", "json"))
            return bool(cluster["serving"] and not cluster["plan"]["absent"])

        wait_until("all log servers", replicated, pause=0.2)

    def leader(self) -> int:
        """Waits until a node leads. All nodes must be running."""
        return wait_until("a leader", lambda: next((n for n in self.native if leads(self.status(n))), None))

    def status(self, node: int) -> Any:
        connect = ("--connect", self.native[node], "--tls-ca", self.authority.certificate)
        return json.loads(run(self.binary, "status", "-o", "json", *connect))

    def restore(self, backup: Path) -> None:
        """Replaces all nodes with a standalone one, at the addresses of the first."""
        self.stop()
        first, *others = self.servers
        for node in others:
            self.delete(node)
        shutil.rmtree(self.data[first])
        run(self.binary, "restore", backup, "--dir", self.data[first])
        self.restart_reconfigured(first)

    def stop(self, number: int = signal.SIGKILL) -> None:
        for server in self.servers.values():
            server.kill(number)

    def cli(self, *arguments: Argument, stdin: str = "") -> str:
        """Runs a client command of `millrace` against these nodes."""
        return run(*self.command(*arguments), stdin=stdin)

    def command(self, *arguments: Argument) -> list[Argument]:
        connect = ("--connect", ",".join(self.native.values()), "--tls-ca", self.authority.certificate)
        return [self.binary, *arguments, *connect]

    def write_configuration(self) -> None:
        """Lists all current nodes, which must be stopped."""
        nodes = list(self.native)
        logs = nodes[: self.log_server_count]
        roles = Template(self.roles).substitute(first=nodes[0], second=nodes[1])
        text = (
            f'cluster = "{self.name}"\nregister = "{self.register}"\nca = "ca.pem"\n'
            f"leaders = {logs}\nlog_servers = {logs}\nreplication = {self.replication}\n{roles}"
        )
        for node, address in self.native.items():
            text += f'[[nodes]]\nid = {node}\naddress = "{address}"\n'
            text += f'label = "rack {node}"\ntls_name = "node-{node}"\n'
        self.configuration.write_text(text)
        self.joined.clear()

    def _allocate(self, node: int) -> None:
        self.ports[node] = free_port()
        self.native[node] = free_address()
        if self.has_http:
            self.http[node] = free_address()
        if self.has_api:
            self.api[node] = free_address()
        self.data[node] = self.directory / f"node-{node}"
        self.identities[node] = self.authority.issue(f"node-{node}")

    def _start(self, node: int) -> None:
        log = self.directory / f"node-{node}.log"
        self.servers[node] = Server(self.context, log, *self._serve_command(node))

    def _serve_command(self, node: int) -> list[Argument]:
        certificate, key = self.identities[node]
        return [
            *(self.binary, "serve", "--dir", self.data[node], *self.options),
            *self._membership_options(node),
            *("--tls-cert", certificate, "--tls-key", key),
            *(("--kafka", f"{HOST}:{self.ports[node]}") if self.gateway else ()),
            *(("--http", self.http[node]) if self.has_http else ()),
            *(("--api", self.api[node]) if self.has_api else ()),
        ]

    def _membership_options(self, node: int) -> list[Argument]:
        peers = ",".join(address for peer, address in self.native.items() if peer != node)
        if not peers:
            return ["--listen", self.native[node]]
        if node not in self.joined:
            return ["--cluster", self.configuration, "--node", node]
        return [
            *("--cluster", self.configuration, "--join", peers, "--listen", self.native[node]),
            *("--label", f"rack {node}", "--tls-name", f"node-{node}"),
            *("--tls-ca", self.authority.certificate),
        ]

    def _wait_until_serving(self, node: int) -> None:
        server = self.servers[node]
        server.wait_until("serving", lambda: "serving" in server.output())
        if self.gateway:
            server.wait_until("gateway", lambda: listens(self.ports[node]))
        if self.api:
            server.wait_until("API", lambda: listens(int(self.api[node].rpartition(":")[2])))


@cache
def binary(profile: str, package: str = "millrace") -> Path:
    """Other programs are expected beside a prebuilt node."""
    if prebuilt := os.environ.get("MILLRACE_BINARY"):
        return Path(prebuilt) if package == "millrace" else Path(prebuilt).with_name(package)
    return build(package, profile)


def build(package: str, profile: str, *options: str) -> Path:
    """Builds a package of the workspace, and returns its program."""
    run("cargo", "build", "--quiet", "--profile", profile, "-p", package, *options, seconds=INSTALL_SECONDS)
    target = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
    return target / ("debug" if profile == "dev" else profile) / package


def leads(status: Any) -> bool:
    return bool(status["recovery"]["phase"] == "serving")
