"""The benchmarks, in the order of the page, and what they need."""

import json
import os
from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path
from shutil import which
from subprocess import DEVNULL, check_output
from typing import NamedTuple

from benchmarks import backfill, tables
from benchmarks.disk import Disk
from benchmarks.harness import Context, Json


class Benchmark(NamedTuple):
    minutes: int
    needs: str
    measure: Callable[[Context], list[Json]]
    table: Callable[[list[Json]], tables.Rows] | None


def has_server(name: str) -> bool:
    features = check_output(["bash", "scripts/setup"], stderr=DEVNULL, text=True)
    return f"tests/{name}" in features.strip().split(",")


# The test for each prerequisite, and how to get it.
NEEDS: dict[str, tuple[Callable[[], object], str]] = {
    "cargo": (lambda: which("cargo"), "install Rust"),
    "fio": (lambda: which("fio"), "on Debian: apt-get install fio"),
    "time": (lambda: which("time"), "on Debian: apt-get install time"),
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


def results_directory(quick: bool) -> Path:
    return Path("target/bench/quick" if quick else "target/bench")


def script(name: str, full: str, quick: str) -> Callable[[Context], list[Json]]:
    return lambda context: context.script(name, *(quick if context.quick else full).split())


def bench(full: list[str], quick: str) -> Callable[[Context], list[Json]]:
    return lambda context: [
        result for line in ([quick] if context.quick else full) for result in context.bench(*line.split())
    ]


def compare(context: Context) -> list[Json]:
    quick = "--rounds 1 --seconds 0.2 --jvm-warm-up-seconds 0 --workloads append-1"
    options = quick if context.quick else "--rounds 5 --kafka-partitions 16"
    directory = results_directory(context.quick) / "compare"
    context.script("interop", "compare", *options.split(), "--results", directory)
    return [json.loads((directory / "compare.json").read_text())]


def import_rows(context: Context) -> list[Json]:
    return list(backfill.measure(context, 500_000 if context.quick else backfill.ROWS))


KAFKA = "bench --memory-seconds 0 --records"
CONFLICTS = [f"resolver --workload {name} --repeat 3" for name in tables.CONFLICT_WORKLOADS]
BENCHMARKS = {
    "compare": Benchmark(25, "cargo java venv postgres", compare, tables.compare),
    "pauses": Benchmark(2, "cargo root postgres", script("faults", "pauses", "pauses"), tables.pauses),
    "table": Benchmark(2, "", bench(["table"], "table --updates 2000"), tables.table),
    "get": Benchmark(8, "time venv", script("interop", "large_table", "large_table --short"), tables.get),
    "api": Benchmark(1, "go etcd venv", script("interop", "bench_api", "bench_api --short"), tables.api),
    "kafka": Benchmark(
        4, "java venv", script("interop", f"{KAFKA} 200000", f"{KAFKA} 2000 --partitions 1"), tables.kafka
    ),
    "kafka-transactions": Benchmark(
        3,
        "java venv",
        script("interop", "bench_transactions", "bench_transactions --short"),
        tables.kafka_transactions,
    ),
    "kafka-compression": Benchmark(
        3,
        "java venv",
        script("interop", "bench_compression", "bench_compression --short"),
        tables.kafka_compression,
    ),
    "drain": Benchmark(2, "cargo postgres", script("ingest-live", "drain", "drain 2000"), tables.drain),
    "large-transaction": Benchmark(
        5,
        "cargo postgres mysql mariadb",
        script("ingest-live", "large", "large 60"),
        tables.large_transaction,
    ),
    "backfill": Benchmark(2, "", import_rows, tables.backfill),
    "backup": Benchmark(
        2, "", bench(["backup --bytes 2147483648"] * 3, "backup --bytes 8388608"), tables.backup
    ),
    "archive": Benchmark(8, "cargo s3", script("archive-figures", "1000", "20"), tables.archive),
    "audit": Benchmark(2, "", bench(["audit"], "audit --round-ms 200"), tables.audit),
    "sim-example": Benchmark(2, "cargo", script("sim-example", "1000", "10"), tables.sim_example),
    "resolver": Benchmark(2, "", bench(CONFLICTS, "resolver --workload P2"), tables.resolver),
    "disk": Benchmark(4, "fio", lambda context: [Disk(context).measure()], None),
}
