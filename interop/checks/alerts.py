"""Each alert fires in the outage that it names and ends with it; healthy nodes fire none."""

import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from interop.engines.postgres import Postgres
from interop.harness import Context, Failure, expect, free_address, paused, wait_until
from interop.millrace import Millrace
from interop.monitoring.load import commit_offset, produce, start_nodes, writing
from interop.monitoring.prometheus import Prometheus, alert_names

SUITES: set[str] = set()
HEALTHY_SECONDS = 20
QUOTA_BYTES = 32 << 20
# Long enough for the alert, and too short for the leader to give the node up.
PAUSE_SECONDS = 0.9
LAG_RECORDS = 100_001
FIRING = 'ALERTS{alertstate="firing"}'


def check(context: Context) -> str:
    outages = Outages(context)
    outages.stay_healthy()
    outages.slow_down_log_server()
    outages.stall_consumers()
    outages.stop_register()
    outages.kill_nodes()
    outages.cut_off_node()
    outages.drain_without_standby()
    outages.crash_repeatedly()
    outages.shorten_certificate()
    outages.break_reload()
    outages.corrupt_block()
    outages.fill_disk()
    outages.mix_settings()
    outages.abandon_consumer()
    outages.lose_bucket()
    expect(outages.shown == alert_names(), f"no outage for {alert_names() - outages.shown}")
    return f"{len(outages.shown)} of {len(alert_names())} alerts fired and ended"


class Outages:
    """A cluster of three with its register in PostgreSQL, a single node, and Prometheus."""

    def __init__(self, context: Context) -> None:
        self.postgres = Postgres(context)
        password = ("--register-password-file", self.postgres.password_file)
        self.cluster = start_nodes(context, 3, password, register=self.postgres.url)
        self.single = start_nodes(context, 1, ("--quota-bytes", QUOTA_BYTES))
        self.prometheus = Prometheus(context, {"millrace": self.cluster, "millrace-single": self.single})
        self.shown: set[str] = set()
        for nodes in (self.cluster, self.single):
            nodes.cli("stream", "create", "orders")

    def stay_healthy(self) -> None:
        self.wait_until_quiet()
        with writing(self.cluster, "orders"), writing(self.single, "orders"):
            time.sleep(HEALTHY_SECONDS)
        fired = self.prometheus.alerts(f"max_over_time({FIRING}[{HEALTHY_SECONDS}s])")
        expect(not fired, f"healthy nodes fired {fired}")
        print(f"     healthy under load for {HEALTHY_SECONDS} s: no alert", flush=True)

    def slow_down_log_server(self) -> None:
        def pause() -> None:
            with paused([self.cluster.servers[3]]):
                time.sleep(PAUSE_SECONDS)

        with self.repaired(), writing(self.cluster, "orders"):
            self.fires("a log server keeps pausing", "SlowCommits", meanwhile=pause)

    def stall_consumers(self) -> None:
        with self.repaired():
            self.cluster.cli("cursor", "create", "orders", "engine", "--lease", "1s")
            self.fires("a cursor is not advanced", "CursorOverdue")
            self.cluster.cli("cursor", "drop", "orders", "engine")
        with self.repaired():
            self.cluster.cli("stream", "create", "clicks")
            commit_offset(self.cluster, "billing", "clicks", 0)
            produce(self.cluster, "clicks", [b"click"] * LAG_RECORDS)
            self.fires("a Kafka group does not consume", "KafkaGroupLagging")
            commit_offset(self.cluster, "billing", "clicks", LAG_RECORDS)

    def stop_register(self) -> None:
        with self.repaired():
            self.postgres.server.kill(signal.SIGINT)
            self.fires("PostgreSQL is stopped", "RegisterUnreachable", "NoFaultTolerance")
            self.postgres.server.start()

    def kill_nodes(self) -> None:
        with self.repaired():
            self.cluster.kill(3)
            self.fires(
                "a node is killed", "NodeDown", "NodeUnreachable", "LogServerAbsent", "NoFaultTolerance"
            )
            self.cluster.kill(2)
            self.fires("a second node is killed", "Unavailable", "NodeDown")
            self.cluster.restart(2, 3)

    def cut_off_node(self) -> None:
        with self.repaired(), restarted_with(self.cluster, 3, f"--listen={free_address()}"):
            alerts = ("NodeNotServing", "NodeUnreachable", "LogServerAbsent", "NoFaultTolerance")
            self.fires("a node listens on the wrong port", *alerts)

    def drain_without_standby(self) -> None:
        with self.repaired():
            self.cluster.cli("node", "drain", 3)
            self.fires("a log server is drained without a standby", "ReplacementPending")
            self.cluster.cli("node", "restore", 3)

    def crash_repeatedly(self) -> None:
        def crash() -> None:
            self.single.kill(1)
            self.single.restart(1)
            time.sleep(2)

        with self.repaired():
            self.fires("a node crashes again and again", "FrequentRecoveries", meanwhile=crash)

    def shorten_certificate(self) -> None:
        def reissue(days: int) -> None:
            self.single.authority.issue("node-1", days)
            self.reload()

        with self.repaired():
            reissue(days=13)
            self.fires("a certificate has 13 days left", "CertificateExpiring")
            reissue(days=30)

    def break_reload(self) -> None:
        key = self.single.directory / "node-1.key"
        good = key.read_text()
        with self.repaired():
            key.write_text("not a key")
            self.reload()
            self.fires("SIGHUP finds a broken key", "ReloadFailed")
            key.write_text(good)
            self.reload()

    def corrupt_block(self) -> None:
        good, bad = b"a value to corrupt", b"A value to corrupt"
        self.single.cli("stream", "create", "archive")
        # The filler seals the segment, so that the start does not read the block.
        produce(self.single, "archive", [good] + [b"x" * 100_000] * 100)
        with self.repaired():
            replace_in_log(self.single, good, bad)
            with suppress(Failure):
                self.single.cli("pull", "archive", "--limit", 1)
            self.fires("a byte of the only replica is changed", "CorruptBlocks")
            replace_in_log(self.single, bad, good)

    def fill_disk(self) -> None:
        self.single.cli("stream", "create", "filler")
        with self.repaired():
            with suppress(Failure):
                self.single.cli("append", "filler", stdin=("x" * 99_999 + "\n") * (QUOTA_BYTES // 100_000))
            self.fires("the quota is used up", "DiskFull")
            for stream in ("filler", "archive", "orders"):
                self.single.cli("stream", "delete", stream, "--force")

    def mix_settings(self) -> None:
        with self.repaired(), restarted_with(self.cluster, 3, "--knob=id_life_versions=300000000"):
            self.fires("one node has a shorter life of ids", "Problem")

    def abandon_consumer(self) -> None:
        self.single.cli("stream", "create", "events")
        self.single.cli("cursor", "create", "events", "engine", "--lease", "0s")
        self.single.cli("append", "events", "unread")
        with restarted_with(self.single, 1, "--knob=abandoned_after_ms=1000"), self.repaired():
            self.fires("a consumer without a lease stops", "ConsumerAbandoned")
            self.single.cli("cursor", "drop", "events", "engine")

    def lose_bucket(self) -> None:
        bucket = self.single.directory / "bucket"
        options = (f"--archive={bucket}", "--archive-interval=1s")
        with restarted_with(self.single, 1, *options), self.repaired():
            wait_until("the archive's first manifest", lambda: any(bucket.glob("**/manifest*/*")))
            with paused([self.single.servers[1]]):
                moved = bucket.rename(bucket.with_name("moved"))
                bucket.touch()
            self.single.cli("append", "events", "unarchived")
            self.fires("the archive's directory is gone", "ArchiveFailing", "ArchiveLagging")
            with paused([self.single.servers[1]]):
                bucket.unlink()
                moved.rename(bucket)

    def reload(self) -> None:
        self.single.servers[1].process.send_signal(signal.SIGHUP)

    def fires(self, outage: str, *alerts: str, meanwhile: Callable[[], None] = lambda: None) -> None:
        """Waits until these alerts fire and no others do."""
        firing: set[str] = set()

        def probe() -> bool:
            nonlocal firing
            meanwhile()
            firing = self.prometheus.alerts(FIRING)
            # Earlier outages may have added up to this one.
            return firing - ({"FrequentRecoveries"} - set(alerts)) == set(alerts)

        try:
            wait_until(f"exactly {alerts}", probe, pause=0.3)
        except Failure as failure:
            raise Failure(f"{outage}: {failure}; firing: {firing}") from None
        self.shown.update(alerts)
        print(f"     {outage}: {', '.join(sorted(firing))}", flush=True)

    @contextmanager
    def repaired(self) -> Iterator[None]:
        """The body causes an outage and repairs it. Afterwards all alerts must end."""
        yield
        self.wait_until_quiet()

    def wait_until_quiet(self) -> None:
        try:
            wait_until("all alerts to end", lambda: not self.prometheus.alerts(), pause=0.3)
        except Failure as failure:
            raise Failure(f"{failure}: {self.prometheus.alerts()}") from None


@contextmanager
def restarted_with(nodes: Millrace, node: int, *options: str) -> Iterator[None]:
    """Does not wait for the node to serve with these options."""
    server = nodes.servers[node]
    server.kill()
    server.command.extend(options)
    server.start()
    yield
    server.kill()
    del server.command[-len(options) :]
    nodes.restart(node)


def replace_in_log(node: Millrace, old: bytes, new: bytes) -> None:
    node.servers[1].kill(signal.SIGTERM)
    (segment,) = (file for file in node.directory.glob("node-1/log/segment-*") if old in file.read_bytes())
    segment.write_bytes(segment.read_bytes().replace(old, new))
    node.restart(1)
