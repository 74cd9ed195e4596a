"""Runs Millrace with its Kafka gateway or its API, as one node or a cluster."""

import json
import os
import shutil
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path

from interop.certificates import Authority
from interop.harness import (
    HOST,
    INSTALL_SECONDS,
    ROOT,
    Argument,
    Context,
    Server,
    free_port,
    listens,
    run,
    wait_until,
)

# Without these lines, one proxy and one resolver run beside the leader.
TWO_PROXIES = "proxies = [1, 2]\nresolvers = [{ node = 1 }]\n"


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
    ) -> None:
        self.gateway = gateway
        self.binary = binary(profile)
        self.directory = context.subdirectory("millrace")
        self.authority = Authority(self.directory)
        self.ports = {node: free_port() for node in range(1, nodes + 1)}
        self.native = {node: f"{HOST}:{free_port()}" for node in self.ports}
        self.http = {node: f"{HOST}:{free_port()}" for node in self.ports if http}
        self.api = {node: f"{HOST}:{free_port()}" for node in self.ports if api}
        self.register = register or f"file://{self.directory}/register"
        self.bootstrap = ",".join(f"{HOST}:{port}" for port in self.ports.values())

        shared = [*options]
        if tls:
            shared += ["--kafka-tls"]
        if client_certificates:
            shared += ["--tls-client-ca", self.authority.certificate]
        if users:
            file = self.directory / "users"
            shared += ["--kafka-users", file]
            for name, password in users.items():
                run(self.binary, "kafka", "user", "add", name, "--file", file, stdin=f"{password}\n")
        if nodes > 1:
            shared += ["--cluster", self._write_configuration(replication, roles)]

        self.servers: dict[int, Server] = {}
        for node, port in self.ports.items():
            certificate, key = self.authority.issue(f"node-{node}")
            self.servers[node] = Server(
                context,
                self.directory / f"node-{node}.log",
                *(self.binary, "serve", "--dir", self.directory / f"node-{node}", *shared),
                *(("--node", node) if nodes > 1 else ("--listen", self.native[node])),
                *("--tls-cert", certificate, "--tls-key", key),
                *(("--kafka", f"{HOST}:{port}") if gateway else ()),
                *(("--http", self.http[node]) if http else ()),
                *(("--api", self.api[node]) if api else ()),
            )
        for node in self.ports:
            self._wait_until_serving(node)

    def kill(self, node: int) -> None:
        """Sends SIGKILL."""
        self.servers[node].kill()

    def restart(self, *nodes: int) -> None:
        """Starts killed nodes and waits until they serve."""
        for node in nodes:
            self.servers[node].start()
        for node in nodes:
            self._wait_until_serving(node)

    def wait_until_replicated(self) -> None:
        """Waits until every log server is in the current epoch, so that any node may be killed."""

        def replicated() -> bool:
            cluster = json.loads(self.cli("cluster", "describe", "-o", "json"))
            return bool(cluster["serving"] and not cluster["plan"]["absent"])

        wait_until("all log servers", replicated, pause=0.2)

    def leader(self) -> int:
        """Waits until a node leads. All nodes must be running."""

        def leads(node: int) -> bool:
            connect = ("--connect", self.native[node], "--tls-ca", self.authority.certificate)
            status = json.loads(run(self.binary, "status", "-o", "json", *connect))
            return bool(status["recovery"]["phase"] == "serving")

        return wait_until("a leader", lambda: next(filter(leads, self.native), None))

    def restore(self, backup: Path) -> None:
        """Replaces all nodes with a standalone one, at the addresses of node 1."""
        self.stop()
        data = self.directory / "node-1"
        shutil.rmtree(data)
        run(self.binary, "restore", backup, "--dir", data)
        command = self.servers[1].command
        for option in {"--cluster", "--node", "--listen"}.intersection(command):
            index = command.index(option)
            del command[index : index + 2]
        command += ["--listen", self.native[1]]
        for by_node in (self.servers, self.ports, self.native, self.http, self.api):
            for node in by_node.keys() - {1}:
                del by_node[node]
        self.bootstrap = f"{HOST}:{self.ports[1]}"
        self.restart(1)

    def stop(self) -> None:
        for node in self.servers:
            self.kill(node)

    def cli(self, *arguments: Argument, stdin: str = "") -> str:
        """Runs a client command of `millrace` against these nodes."""
        return run(*self.command(*arguments), stdin=stdin)

    def command(self, *arguments: Argument) -> list[Argument]:
        connect = ("--connect", ",".join(self.native.values()), "--tls-ca", self.authority.certificate)
        return [self.binary, *arguments, *connect]

    def _wait_until_serving(self, node: int) -> None:
        server = self.servers[node]
        server.wait_until("serving", lambda: "serving" in server.output())
        if self.gateway:
            server.wait_until("gateway", lambda: listens(self.ports[node]))
        if self.api:
            server.wait_until("API", lambda: listens(int(self.api[node].rpartition(":")[2])))

    def _write_configuration(self, replication: int, roles: str) -> Path:
        nodes = list(self.native)
        text = (
            f'cluster = "interop"\nregister = "{self.register}"\nca = "ca.pem"\n'
            f"leaders = {nodes}\nlog_servers = {nodes}\nreplication = {replication}\n{roles}"
        )
        for node, address in self.native.items():
            text += f'[[nodes]]\nid = {node}\naddress = "{address}"\n'
            text += f'label = "rack {node}"\ntls_name = "node-{node}"\n'
        path = self.directory / "cluster.toml"
        path.write_text(text)
        return path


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
