"""Starts each system so that it fsyncs a write before it acknowledges it."""

import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from interop.apache import BROKER_JVM, Kafka
from interop.benchmarks.comparison.generator import generate, program, with_scheme
from interop.benchmarks.comparison.workloads import Load
from interop.benchmarks.runs import Figures, scratch
from interop.certificates import Authority
from interop.engines.etcd import Etcd
from interop.engines.postgres import Postgres
from interop.harness import HOST, Argument, Context, Server, expect, free_address, free_port, run
from interop.install import kafka_jars, redis_server
from interop.millrace import Millrace

# Without snapshots and rewrites of the append-only file, which would fork during a run.
REDIS_SETTINGS = {"appendonly": "yes", "appendfsync": "always", "save": "", "auto-aof-rewrite-percentage": 0}
# No checkpoint starts during a run, and WAL files are recycled between runs.
POSTGRES_SETTINGS = (
    *("fsync=on", "synchronous_commit=on", "max_connections=300", "shared_buffers=1GB"),
    *("min_wal_size=2GB", "max_wal_size=16GB", "checkpoint_timeout=1h"),
)
# Single records and batches take different paths through the broker.
JVM_WARM_UP = (Load("append", 16, 16), Load("append", 16, 16, batch=16))


class Target(NamedTuple):
    """A running system."""

    system: str
    version: str
    address: str
    servers: Sequence[Server]
    options: Sequence[Argument] = ()
    env: Mapping[str, str] | None = None

    def measure(self, load: Load, seconds: float, *options: Argument) -> Figures:
        pids = ",".join(str(server.process.pid) for server in self.servers)
        return generate(
            *(self.system, load.work, self.address, "--pids", pids, "--seconds", str(seconds)),
            *("--callers", load.callers, "--connections", load.connections, "--batch", load.batch),
            *self.options,
            *options,
            env=self.env,
        )


class Servers:
    """The systems at one replication factor.

    PostgreSQL and Kafka keep running, because they are faster with recycled WAL files and compiled code. The
    others start empty for each run, so that their memory is that run's.
    """

    def __init__(self, context: Context, replicas: int, systems: set[str]) -> None:
        self.context, self.replicas = context, replicas
        self.running: dict[str, Target] = {}
        if systems & {"postgres", "postgres-tls"}:
            self.running["postgres-tls"] = start_postgres(context, replicas)
            self.running["postgres"] = self.running["postgres-tls"]._replace(options=())
        if "kafka" in systems:
            self.running["kafka"] = start_kafka(context, replicas)

    @contextmanager
    def target(self, system: str, transport: str) -> Iterator[Target]:
        with scratch(self.context) as context:
            if system == "millrace":
                yield start_millrace(context, self.replicas, transport)
            elif system == "floor":
                yield start_floor(context)
            elif system == "etcd":
                etcd = Etcd(context, self.replicas)
                yield Target("etcd", etcd.version, ",".join(etcd.addresses), etcd.servers)
            else:
                yield self.running.get(system) or start_redis(context, uses_tls=system == "redis-tls")


def start_millrace(context: Context, replicas: int, transport: str) -> Target:
    options = shlex.split(context.options.serve_arguments)
    nodes = Millrace(
        context,
        replicas,
        options=options,
        profile="release",
        replication=replicas,
        gateway=False,
        roles="",
    )
    if replicas > 1:
        nodes.wait_until_replicated()
    return Target(
        "millrace",
        run(nodes.binary, "--version").partition(" ")[2].strip(),
        ",".join(with_scheme(transport, address) for address in nodes.native.values()),
        list(nodes.servers.values()),
        ("--tls-ca", nodes.authority.certificate),
    )


def start_floor(context: Context) -> Target:
    address, directory = free_address(), context.subdirectory("floor")
    authority = Authority(directory)
    authority.issue("floor")
    command: tuple[Argument, ...] = (program(), "floor", "serve", address, "--dir", directory)
    server = Server(context, directory / "floor.log", *command)
    server.wait_until("ready", lambda: "ready" in server.output().splitlines())
    return Target("floor", "", address, [server], ("--tls-ca", authority.certificate))


def start_redis(context: Context, uses_tls: bool) -> Target:
    port, directory = free_port(), context.subdirectory("redis")
    settings = {"bind": HOST, "port": port, "dir": directory, **REDIS_SETTINGS}
    options: Sequence[Argument] = ()
    if uses_tls:
        authority = Authority(directory)
        settings["tls-cert-file"], settings["tls-key-file"] = authority.issue("redis")
        settings |= {"port": 0, "tls-port": port, "tls-auth-clients": "no"}
        options = ("--tls-ca", authority.certificate)
    words = (word for name, value in settings.items() for word in (f"--{name}", str(value)))
    server = Server(context, directory / "redis.log", *redis_server(), *words)
    server.wait_until("ready", lambda: "Ready to accept connections" in server.output())
    version = re.findall(r"version=([\d.]+)", server.output())[0]
    return Target("redis", version, f"{HOST}:{port}", [server], options)


def start_postgres(context: Context, replicas: int) -> Target:
    authority = Authority(context.subdirectory("postgres"))
    postgres = Postgres(context, POSTGRES_SETTINGS, authority.issue("postgres"))
    data = Path(postgres.sql("SHOW data_directory").strip())
    expect(
        data.stat().st_dev == context.directory.stat().st_dev,
        f"PostgreSQL's {data} must be on the file system of {context.directory}: set TMPDIR",
    )
    version = postgres.sql("SHOW server_version").split()[0]
    options: Sequence[Argument] = ("--tls-ca", authority.certificate)
    env = {"PGPASSWORD": postgres.password}
    standbys = postgres.start_synchronous_standbys(replicas - 1) if replicas > 1 else []
    return Target("postgres", version, postgres.url, [postgres.server, *standbys], options, env)


def start_kafka(context: Context, replicas: int) -> Target:
    """The generator sets flush.messages and min.insync.replicas on each topic."""
    brokers = [Kafka(context, BROKER_JVM)]
    for node in range(2, replicas + 1):
        brokers.append(Kafka(context, BROKER_JVM, node=node, controller=brokers[0].controller))
    target = Target(
        "kafka",
        next(kafka_jars().glob("kafka-clients-*.jar")).stem.removeprefix("kafka-clients-"),
        ",".join(broker.bootstrap for broker in brokers),
        [broker.server for broker in brokers],
        ("--replicas", replicas, "--partitions", context.options.kafka_partitions),
    )
    for load in JVM_WARM_UP if context.options.jvm_warm_up_seconds else ():
        target.measure(load, context.options.jvm_warm_up_seconds / len(JVM_WARM_UP))
    return target
