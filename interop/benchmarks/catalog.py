"""The benchmarks, in the order of the page, and what they need."""

import json
import os
from collections.abc import Callable, Iterable
from functools import cache
from importlib import import_module
from importlib.util import find_spec
from shutil import which
from subprocess import DEVNULL, check_output
from typing import NamedTuple, TextIO

from interop.benchmarks import markdown, tables
from interop.benchmarks.disk import Disk
from interop.benchmarks.runs import Figures, millrace_bench, reported_by
from interop.harness import Context, expect

Measure = Callable[[Context], Iterable[Figures]]


class Benchmark(NamedTuple):
    minutes: int
    needs: str
    measure: Measure
    table: Callable[[list[Figures]], tables.Rows] | None
    is_on_page: bool = True

    def run(self, context: Context, output: TextIO) -> list[Figures]:
        """Prints each result as it arrives, so that a later failure does not lose it."""
        results = []
        for figures in self.measure(context):
            print(json.dumps(figures), file=output, flush=True)
            results.append(figures)
        expect(results, "it reported no figures")
        return results

    def markdown(self, results: list[Figures]) -> str:
        return markdown.table(self.table(results)) if self.table else ""


@cache
def features() -> str:
    return check_output(["bash", "scripts/setup"], stderr=DEVNULL, text=True).strip()


def has_server(name: str) -> bool:
    return f"tests/{name}" in features().split(",")


# The test for each prerequisite, and how to get it.
NEEDS: dict[str, tuple[Callable[[], object], str]] = {
    "cargo": (lambda: which("cargo"), "install Rust"),
    "fio": (lambda: which("fio"), "on Debian: apt-get install fio"),
    "time": (lambda: which("time"), "on Debian: apt-get install time"),
    "openssl": (lambda: which("openssl"), "on Debian: apt-get install openssl"),
    "ip": (lambda: which("ip"), "on Debian: apt-get install iproute2"),
    "go": (lambda: which("go"), "install Go 1.26"),
    "etcd": (lambda: which("etcd"), "run scripts/setup --install"),
    "java": (
        lambda: which("javac") and which("mvn"),
        "on Debian: apt-get install default-jdk-headless maven",
    ),
    "venv": (lambda: find_spec("ensurepip"), "on Debian: apt-get install python3-venv"),
    "root": (lambda: os.geteuid() == 0, "run it as root"),
    "postgres": (lambda: has_server("postgres"), "run scripts/setup --install"),
    "mysql": (lambda: has_server("mysql"), "run scripts/setup --install"),
    "s3": (lambda: has_server("s3"), "run scripts/setup --install"),
    "mariadb": (lambda: has_server("mariadb"), "run scripts/setup --install"),
}


def module(name: str) -> Measure:
    """Imports it only when it runs, since some modules need the packages of the venv."""
    return lambda context: import_module(f"interop.benchmarks.{name}").measure(context)


def bench(full: list[str], quick: str) -> Measure:
    return lambda context: (
        run for line in ([quick] if context.short else full) for run in millrace_bench(context, *line.split())
    )


def script(name: str, full: str, quick: str) -> Measure:
    command = ("bash", f"scripts/{name}")
    return lambda context: reported_by(context, *command, *(quick if context.short else full).split())


def ignored_tests(pattern: str, size_option: str = "", **env: str) -> Measure:
    """The tests read the option `--NAME` from the variable MILLRACE_NAME."""

    def measure(context: Context) -> list[Figures]:
        command = ["cargo", "test", "-q", "--workspace", "--features", features(), "--test", "all", pattern]
        command += ["--", "--ignored", "--nocapture", "--test-threads=1", "--format=pretty"]
        if size_option:
            env[f"MILLRACE_{size_option.upper()}"] = str(getattr(context.options, size_option))
        return reported_by(context, *command, **env)

    return measure


# The test server's key, for the raw download.
S3_ENV = {"AWS_ACCESS_KEY_ID": "millrace", "AWS_SECRET_ACCESS_KEY": "backup-secret", "NO_PROXY": "*"}
CONFLICTS = [f"resolver --workload {name} --repeat 3" for name in tables.CONFLICT_WORKLOADS]
BENCHMARKS = {
    "compare": Benchmark(15, "cargo java venv postgres etcd", module("compare"), tables.compare),
    "replicated": Benchmark(8, "", module("replicated"), tables.replicated),
    "delay": Benchmark(4, "root ip", module("delay"), tables.replicated),
    "dml": Benchmark(12, "postgres venv", module("dml"), tables.dml),
    "scale": Benchmark(8, "venv", module("scale"), tables.scale),
    "pauses": Benchmark(
        2, "cargo root postgres", ignored_tests("faults::pauses::after_kills"), tables.pauses
    ),
    "table": Benchmark(2, "", bench(["table"], "table --updates 2000"), tables.table),
    "get": Benchmark(8, "time venv", script("interop", "large_table", "large_table --short"), tables.get),
    "api": Benchmark(1, "go etcd venv", module("api"), tables.api),
    "counter": Benchmark(2, "go etcd postgres venv", module("counter"), tables.counter),
    "queue": Benchmark(2, "go venv", module("queue"), tables.queue),
    "kafka": Benchmark(4, "java venv", module("gateway.throughput"), tables.kafka),
    "kafka-transactions": Benchmark(
        3, "java venv", module("gateway.transactions"), tables.kafka_transactions
    ),
    "kafka-compression": Benchmark(3, "java venv", module("gateway.compression"), tables.kafka_compression),
    "drain": Benchmark(
        2, "cargo postgres", ignored_tests("ingest::databases::drain::", "rows"), tables.drain
    ),
    "large-transaction": Benchmark(
        5,
        "cargo postgres mysql mariadb",
        ignored_tests("::large_transaction", "megabytes"),
        tables.large_transaction,
    ),
    "backfill": Benchmark(2, "openssl", module("backfill"), tables.backfill),
    "backup": Benchmark(
        2, "", bench(["backup --bytes 2147483648"] * 3, "backup --bytes 8388608"), tables.backup
    ),
    "archive": Benchmark(
        8, "cargo s3", ignored_tests("operate::archive::figures::", "megabytes", **S3_ENV), tables.archive
    ),
    "streams": Benchmark(15, "cargo", ignored_tests("sdk::streams_figures::", "streams"), tables.streams),
    "partitions": Benchmark(5, "java venv", module("partitions"), tables.partitions),
    "audit": Benchmark(2, "", bench(["audit"], "audit --round-ms 200"), tables.audit),
    "sim-example": Benchmark(2, "cargo", script("sim-example", "1000", "10"), tables.sim_example),
    "resolver": Benchmark(2, "", bench(CONFLICTS, "resolver --workload P2"), tables.resolver),
    "disk": Benchmark(4, "fio", lambda context: [Disk(context).measure()], None, is_on_page=False),
    "mtu": Benchmark(2, "cargo root ip", module("mtu"), tables.mtu, is_on_page=False),
}
# The options behind the published figures, and those of --quick.
SETTINGS = {
    "compare": (
        "--rounds 3 --kafka-partitions 16",
        "--rounds 1 --seconds 0.2 --jvm-warm-up-seconds 0 --workloads append-1",
    ),
    "replicated": ("--rounds 3", "--rounds 1"),
    "delay": ("--rounds 2", "--rounds 1"),
    "dml": ("--rounds 2", "--rounds 1"),
    "scale": ("--rounds 3", "--rounds 1"),
    "counter": ("--rounds 3 --seconds 2", "--rounds 1 --seconds 0.2"),
    "queue": ("--rounds 3 --jobs 1000000", "--rounds 1 --jobs 5000"),
    "kafka": ("--memory-seconds 0 --records 200000", "--memory-seconds 0 --records 2000 --partitions 1"),
    "drain": ("--rows 200000", "--rows 2000"),
    "large-transaction": ("--megabytes 500", "--megabytes 60"),
    "backfill": ("--rows 10000000", "--rows 500000"),
    "archive": ("--megabytes 1000", "--megabytes 20"),
    "streams": ("--streams 1000000", "--streams 2000"),
    "mtu": ("--transport tcp quic --rounds 5", "--rounds 1 --pull-mb 10"),
}
# The released names in scripts/interop, which runs these without SETTINGS.
CHECK_NAMES = {
    "bench": "kafka",
    "bench_api": "api",
    "bench_compression": "kafka-compression",
    "bench_transactions": "kafka-transactions",
    "compare": "compare",
    "mtu": "mtu",
    "sql_speed": "dml",
}
