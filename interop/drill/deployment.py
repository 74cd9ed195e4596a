"""A cluster from `cluster init`. Each host has its own loopback address and copy of its directory."""

import json
import shutil
import signal
import ssl
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass
from http.client import HTTPException, HTTPSConnection
from pathlib import Path
from typing import Any

from interop.engines.postgres import USER, Postgres
from interop.harness import HOST, Argument, Context, Failure, Server, expect, free_port, run, wait_until

# The first hosts, and their replacements.
ADDRESSES = [f"127.0.0.{number}" for number in range(11, 17)]
MIB = 1 << 20
DISK_BUDGET = 16 * MIB
SEGMENT_BYTES = 2 * MIB
KNOBS = f"""\
segment_bytes = {SEGMENT_BYTES}
tail_bytes_max = {SEGMENT_BYTES}
transaction_bytes_max = {MIB}
batch_bytes_max = {MIB // 4}
id_life_versions = 60000000
"""
POLICY = '\n[principals.shop]\nread = ["shop.*"]\nwrite = ["shop.*"]\ngroups = ["shop.*"]\n'
HTTP_PORT_OFFSET = 1000


class Register:
    """PostgreSQL with an asynchronous replica."""

    def __init__(self, context: Context) -> None:
        self.postgres = postgres = Postgres(context, ["fsync=off"])
        postgres.sql(f"CREATE ROLE millrace LOGIN PASSWORD '{postgres.password}'")
        postgres.sql("CREATE DATABASE log OWNER millrace")
        self.replica_port = free_port()
        self.replica = postgres.start_standby("replica", self.replica_port)
        self.url = f"postgres://millrace@{HOST}:{postgres.port},{HOST}:{self.replica_port}/log"

    def sql(self, port: int, statement: str) -> str:
        return self.postgres.sql(statement, f"postgres://{USER}@{HOST}:{port}/log")

    def revision(self, port: int) -> int:
        return int(self.sql(port, "SELECT revision FROM millrace_register"))


@dataclass
class Host:
    ip: str
    label: str
    # Of the original directory, in that of `cluster init`.
    name: str
    directory: Path
    server: Server


class Deployment:
    def __init__(self, context: Context, binary: Path) -> None:
        self.context, self.binary = context, binary
        self.register = Register(context)
        self.port, self.kafka_port, self.api_port = free_port(), free_port(), free_port()
        self.archive = context.directory / "archive"
        self.addresses = iter(ADDRESSES)
        self.first_hosts = {next(self.addresses): f"rack-{rack}" for rack in "abc"}
        self.admin = self.init("blue")
        self.application = context.directory / "shop"
        shutil.copytree(self.admin / "clients" / "shop", self.application)
        self.hosts: list[Host] = []
        for node, (ip, label) in enumerate(self.first_hosts.items(), 1):
            self.hosts.append(self.install(ip, label, f"node-{node}"))
        for host in self.hosts:
            self.wait_until_ready(host)

    def init(self, name: str) -> Path:
        directory = self.context.directory / name
        run(
            *(self.binary, "cluster", "init", "--dir", directory, "--name", "blue"),
            *("--register", self.register.url),
            *("--register-password-file", self.register.postgres.password_file),
            *("--kafka-port", self.kafka_port, "--api-port", self.api_port),
            *(f"{ip}:{self.port}={label}" for ip, label in self.first_hosts.items()),
        )
        run(self.binary, "certificate", "client", "shop", "--dir", directory)
        for policy in directory.rglob("policy.toml"):
            policy.write_text(policy.read_text() + POLICY)
        archive = f'archive = "{self.archive}"\narchive_interval = "2s"\ndisk_budget = {DISK_BUDGET}\n'
        for config in directory.glob("node-*/millrace.toml"):
            # The file ends with its [knobs] table.
            config.write_text(archive + config.read_text() + KNOBS)
        return directory

    def install(self, ip: str, label: str, name: str) -> Host:
        """Copies a node's directory to its host, and starts it."""
        directory = self.context.directory / ip
        shutil.copytree(self.admin / name, directory)
        (directory / "millrace").symlink_to(self.binary)
        command = (directory / "millrace", "serve", "--config", directory / "millrace.toml")
        server = Server(self.context, self.context.directory / f"node-{ip}.log", *command)
        return Host(ip, label, name, directory, server)

    def stop(self, host: Host) -> None:
        """Stops a node as soon as the status allows it."""
        self.wait_for("a node to spare", lambda status: status["health"]["tolerates"]["nodes"] > 0)
        host.server.kill(signal.SIGTERM)
        code = host.server.process.returncode
        expect(code == 0, f"{host.ip} exited with {code} after SIGTERM")

    def start(self, host: Host) -> None:
        host.server.start()
        self.wait_until_ready(host)

    def expect_running(self) -> None:
        for host in self.hosts:
            if not host.server.killed:
                host.server.expect_running()

    def cli(self, *arguments: Argument) -> str:
        return run(self.binary, *arguments, "--dir", self.admin)

    def status(self, host: Host | None = None) -> Any:
        connect = ("--connect", f"{host.ip}:{self.port}") if host else ()
        return json.loads(self.cli("status", "-o", "json", *connect))

    def wait_for(self, what: str, condition: Callable[[Any], object], host: Host | None = None) -> None:
        """Waits for a condition on the status."""
        status: Any = {}

        def probe() -> object:
            self.expect_running()
            status.update(self.status(host))
            return condition(status)

        try:
            wait_until(what, probe, pause=0.3)
        except Failure as failure:
            raise Failure(f"{failure}\nlast health: {json.dumps(status.get('health'))}") from None

    def wait_until_healthy(self) -> None:
        def is_healthy(status: Any) -> object:
            return status["health"]["verdict"] == "healthy" and status["health"]["tolerates"]["nodes"] == 1

        for host in self.hosts:
            self.wait_for(f"a healthy status on {host.ip}", is_healthy, host)

    def wait_until_ready(self, host: Host) -> None:
        tls = ssl.create_default_context(cafile=self.admin / "tls" / "ca.pem")

        def is_ready() -> bool:
            connection = HTTPSConnection(host.ip, self.port + HTTP_PORT_OFFSET, timeout=5, context=tls)
            with suppress(OSError, HTTPException), closing(connection):
                connection.request("GET", "/readyz")
                return connection.getresponse().status == 200
            return False

        host.server.wait_until("/readyz", is_ready)
