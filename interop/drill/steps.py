"""The operations, each as the manual describes it."""

import json
import shutil
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from typing import Any

import millrace

from interop.drill.deployment import DISK_BUDGET, MIB, SEGMENT_BYTES, Deployment, Host
from interop.drill.load import Load
from interop.drill.records import Log, read_log
from interop.harness import Server, expect, expect_same, free_address, run

CA_FILES = ("tls/ca.pem", "tls/client-ca.pem")
WINDOW_SECONDS = 30
SPAN_WINDOWS = 10
WINDOWS_MAX = 90
# Beyond the budget: the tail, the active segment, spares, and segments that wait to be archived or freed.
DISK_BYTES_MAX = DISK_BUDGET + 16 * SEGMENT_BYTES


class Drill:
    def __init__(self, cluster: Deployment, new_binary: Path) -> None:
        self.cluster, self.new_binary = cluster, new_binary
        self.load = Load(cluster)
        self.clone: Log = {}
        self.clone_version = 0

    def run(self) -> str:
        steps: list[Callable[[], None]] = [
            self.fill_archive,
            self.upgrade,
            self.replace_hosts,
            self.empty_volume,
            self.renew_certificates,
            self.replace_cas,
            self.fail_register_over,
            self.restore_clone,
            self.level_off,
        ]
        for step in steps:
            started = time.monotonic()
            step()
            self.load.expect_progress()
            self.cluster.wait_until_healthy()
            slowest = ", ".join(f"{name} {seconds:.1f} s" for name, seconds in self.load.slowest.items())
            self.load.slowest = dict.fromkeys(self.load.slowest, 0.0)
            report(f"{step.__name__}: {time.monotonic() - started:.0f} s; slowest write: {slowest}")
        for stream, records in self.load.finish().items():
            restorable = [record for record in records if record.version <= self.clone_version]
            expect_same(f"{stream} in the clone", self.clone[stream], restorable)
        return (
            f"{sum(self.load.counts().values()):,} records ({self.load.written_bytes() // MIB} MiB) stored "
            f"and consumed once, in order; {sum(map(len, self.clone.values())):,} in the clone"
        )

    def fill_archive(self) -> None:
        """Leaves some records only in objects that the old release wrote."""
        self.load.expect_progress()
        for host in self.cluster.hosts:
            self.cluster.wait_for("an eviction", lambda status: status["archive"]["evicted_bytes"], host)

    def upgrade(self) -> None:
        self.cluster.binary = self.new_binary
        for host in self.cluster.hosts:
            self.cluster.stop(host)
            (host.directory / "millrace").unlink()
            (host.directory / "millrace").symlink_to(self.new_binary)
            # The nodes share one host, and small caches fill up within the drill.
            for directory in (host.directory, self.cluster.admin / host.name):
                config = directory / "millrace.toml"
                config.write_text('memory_bytes = "1GB"\n' + config.read_text())
            self.cluster.start(host)

    def replace_hosts(self) -> None:
        cluster = self.cluster
        for node, old in enumerate(list(cluster.hosts), 1):
            ip = next(cluster.addresses)
            cluster.cli("certificate", "node", f"{ip}:{cluster.port}={old.label}")
            new = cluster.install(ip, old.label, f"join-{ip}-{cluster.port}")
            cluster.wait_until_ready(new)
            cluster.cli("node", "remove", node, "--wait", 150)
            cluster.hosts[node - 1] = new
            old.server.kill(signal.SIGTERM)
            shutil.rmtree(old.directory)
            copy(cluster.admin / "clients/shop", cluster.application, "millrace-client.toml")
            self.load.expect_progress()

    def empty_volume(self) -> None:
        # The first node that joined: all nodes that it knew then are gone.
        emptied, other, _ = self.cluster.hosts
        self.cluster.stop(emptied)
        shutil.rmtree(emptied.directory / "data")
        self.cluster.start(emptied)
        # An orchestrator goes on after /readyz alone.
        other.server.kill(signal.SIGTERM)
        self.load.expect_progress()
        self.cluster.start(other)

    def renew_certificates(self) -> None:
        def is_renewed(status: Any) -> bool:
            seconds = {entry["name"]: entry["expires_in_seconds"] for entry in status["certificates"]}
            return bool(seconds["node"] > 399 * 86_400)

        cluster = self.cluster
        for host in cluster.hosts:
            cluster.cli("certificate", "node", f"{host.ip}:{cluster.port}", "--renew", "--days", 400)
            copy(cluster.admin / host.name, host.directory, "tls/node.pem")
        cluster.cli("certificate", "client", "shop", "--renew")
        copy(cluster.admin / "clients/shop", cluster.application, "client.pem")
        for host in cluster.hosts:
            cluster.wait_for(f"the new certificate on {host.ip}", is_renewed, host)

    def replace_cas(self) -> None:
        cluster = self.cluster
        old, new = cluster.admin, cluster.init("blue-2")
        for host in cluster.hosts:
            run(cluster.binary, "certificate", "node", f"{host.ip}:{cluster.port}={host.label}", "--dir", new)

        with self._reloading():
            for host in cluster.hosts:
                for name in CA_FILES:
                    append(new / name, host.directory / name)
            for client in (cluster.application, old / "clients/admin"):
                append(new / "tls/ca.pem", client / "ca.pem")
        copy(new / "clients/shop", cluster.application, "client.pem", "client.key")
        self.load.reopen()
        with self._reloading():
            for host in cluster.hosts:
                copy(new / host.name, host.directory, "tls/node.pem", "tls/node.key")
        cluster.admin = new
        with self._reloading():
            for host in cluster.hosts:
                copy(new, host.directory, *CA_FILES)
            copy(new / "clients/shop", cluster.application, "ca.pem")
        refusal = run(cluster.binary, "status", "--dir", old, fails=True)
        expect("certificate" in refusal, f"a client of the old CA is not told the reason: {refusal}")

    def fail_register_over(self) -> None:
        cluster, register = self.cluster, self.cluster.register
        register.replica.kill(signal.SIGINT)
        self._restart_leader()
        cluster.wait_until_healthy()
        latest = register.revision(register.postgres.port)
        register.postgres.server.kill(signal.SIGQUIT)
        register.replica.start()
        register.replica.wait_until("ready", lambda: "ready to accept" in register.replica.output())
        expect(register.revision(register.replica_port) < latest, "the replica has missed no recovery")
        # Until its next probe, a node's verdict is about the old primary.
        for host in cluster.hosts:
            cluster.wait_for("the outage", lambda status: status["register"]["state"] == "unreachable", host)
        register.sql(register.replica_port, "SELECT pg_promote(wait => false)")
        self._restart_leader()

    def restore_clone(self) -> None:
        cluster, context = self.cluster, self.cluster.context
        committed = self.load.db.latest_version()
        cluster.wait_for("the archive", lambda status: status["archive"]["version"] >= committed)
        directory = context.directory / "clone"
        options = ("--dir", directory, "--archive", context.directory / "clone-archive")
        restored = json.loads(run(cluster.binary, "restore", cluster.archive, *options, "-o", "json"))
        self.clone_version = restored["version"]
        expect(self.clone_version >= committed, f"restored v{self.clone_version}, but archived v{committed}")
        serve = (cluster.binary, "serve", *options, "--listen", free_address())
        server = Server(context, context.directory / "node-clone.log", *serve, "--archive-interval", "2s")
        server.wait_until("serving", lambda: "serving" in server.output())
        with millrace.connect(dir=directory) as db:
            self.clone = read_log(db)
            # The final comparison fails if this reaches the original.
            for stream in self.clone:
                db.append(db.stream(stream), "only in the clone", key="0/0")
        status = (cluster.binary, "status", "--dir", directory, "-o", "json")
        server.wait_until(
            "its own archive", lambda: json.loads(run(*status))["archive"]["bytes_to_copy"] == 0
        )
        server.kill(signal.SIGTERM)

    def level_off(self) -> None:
        """Waits for five minutes in which memory and disk grow by a twentieth of the writes at most.

        The gateway's state and the API's outcomes are not evicted, so a disk grows until they are compacted.
        """
        self.cluster.cli("table", "expire", "__api/outcomes", "--after", "1m")
        windows = [(self._median_usage(), self.load.written_bytes()) for _ in range(SPAN_WINDOWS)]
        while True:
            before, written_before = windows[-SPAN_WINDOWS]
            after = self._median_usage()
            windows.append((after, self.load.written_bytes()))
            written = self.load.written_bytes() - written_before
            changes = (f"{name} {before[name] / MIB:.0f} -> {after[name] / MIB:.0f}" for name in after)
            report(f"MiB, with {written // MIB} written: {', '.join(changes)}")
            fits = all(size <= DISK_BYTES_MAX for name, size in after.items() if "disk" in name)
            if fits and all(after[name] - before[name] < written / 20 for name in after):
                return
            expect(len(windows) < WINDOWS_MAX, "memory or disk does not level off within the budget")

    def _median_usage(self) -> dict[str, float]:
        samples: dict[str, list[float]] = {}
        for _ in range(WINDOW_SECONDS):
            time.sleep(1)
            for host in self.cluster.hosts:
                samples.setdefault(f"{host.ip} memory", []).append(host.server.memory_mib("RssAnon") * MIB)
                samples.setdefault(f"{host.ip} disk", []).append(disk_bytes(host))
        return {name: median(values) for name, values in samples.items()}

    def _restart_leader(self) -> None:
        cluster = self.cluster
        host = next(
            host for host in cluster.hosts if cluster.status(host)["recovery"]["phase"] != "following"
        )
        cluster.stop(host)
        self.load.expect_progress()
        cluster.start(host)

    @contextmanager
    def _reloading(self) -> Iterator[None]:
        """Waits until every node has read the files that the body changes."""

        def has_reloaded(status: Any) -> object:
            return status["reload"]["count"] > counts[status["node"]] and not status["reload"]["errors"]

        statuses = map(self.cluster.status, self.cluster.hosts)
        counts = {status["node"]: status["reload"]["count"] for status in statuses}
        yield
        for host in self.cluster.hosts:
            self.cluster.wait_for(f"a reload on {host.ip}", has_reloaded, host)
        self.cluster.wait_until_healthy()


def copy(source: Path, target: Path, *names: str) -> None:
    for name in names:
        shutil.copy(source / name, target / name)


def append(source: Path, target: Path) -> None:
    with target.open("a") as file:
        file.write(source.read_text())


def disk_bytes(host: Host) -> int:
    sizes = run("find", host.directory / "data", "-ignore_readdir_race", "-type", "f", "-printf", "%s\n")
    return sum(map(int, sizes.split()))


def report(line: str) -> None:
    print(f"     {line}", flush=True)
