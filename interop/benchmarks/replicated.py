"""What a commit costs on three replicas with default settings, beside the binary of --baseline."""

import signal
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from interop.benchmarks.runs import Figures, json_lines, scratch, turns
from interop.harness import Context, Server, cpu_seconds_of, run, wait_until
from interop.millrace import binary

IDLE_SECONDS = 0.5
IDLE_CORES = 0.3
REPORTED = ("versions", "flushes", "bytes_written")
LOADS = {
    "a lone transaction": "txn --clients 1",
    "transactions, 64 callers": "txn --clients 64 --connections 16",
    "with values, in 16 clients": "txn --clients 64 --connections 16 --read-values --keys 5000 --size 100",
    "100 rows into a stream, 32 callers": "batch --clients 32 --records 100 --size 100",
    "100 rows into a table, 32 callers": "batch --clients 32 --records 100 --size 100 --table-keys 200000",
}


def measure(context: Context, device: str = "lo") -> Iterator[Figures]:
    builds = [("this", binary("release"), "quic"), ("this, TCP", binary("release"), "tcp")]
    if context.options.baseline:
        builds.append(("baseline", context.options.baseline.resolve(), "quic"))
    for round_index in range(context.options.rounds):
        for name, path, transport in turns(builds, round_index):
            with scratch(context) as inner:
                directory = inner.directory / "cluster"
                nodes = start_cluster(inner, path, directory, transport)
                for figures in measure_cluster(inner, path, directory, nodes, device):
                    yield dict(figures, build=name)


def start_cluster(context: Context, path: Path, directory: Path, transport: str) -> list[int]:
    """Returns the nodes' pids. `start-local` only creates the cluster, because it cannot set a transport."""
    create = ("cluster", "start-local", "--nodes=3", "--replication=3", f"--dir={directory}", "-o", "json")
    creator = Server(context, context.directory / "cluster.log", path, *create)
    creator.wait_until("serving", lambda: "{" in creator.output())
    creator.kill(signal.SIGTERM)
    serve = (path, "serve", f"--cluster={directory}/cluster.toml", f"--node-transport={transport}")
    nodes = [
        Server(context, directory / f"{node}.log", *serve, f"--node={node}", f"--dir={directory}/node-{node}")
        for node in (1, 2, 3)
    ]
    wait_until("serving nodes", lambda: all("serving" in node.output() for node in nodes))

    def is_ready() -> bool:
        (status,) = json_lines(run(path, "status", f"--dir={directory}", "-o", "json"))
        uses_quic = status["network"]["quic_connections"] > 0
        return len(status["plan"]["log_servers"]) == len(nodes) and uses_quic == (transport == "quic")

    wait_until(f"three replicas over {transport}", is_ready)
    return [node.process.pid for node in nodes]


def measure_cluster(
    context: Context, path: Path, directory: Path, nodes: list[int], device: str
) -> Iterator[Figures]:
    """A build runs its own client, except for a table's batches, which 0.3.0's benchmark lacks."""
    for load, words in LOADS.items():
        # The load of a table must span several snapshots.
        seconds = 1 if context.short else 12 if "table" in words else 4
        timing = ("--warm-up-seconds=0", f"--seconds={seconds}", f"--dir={directory}", "-o", "json")
        before = cpu_seconds_once_idle(nodes)
        counted = counts(nodes, device)
        client = binary("release") if "table" in words else path
        (result,) = json_lines(run(client, "bench", *words.split(), *timing))
        costs = result["costs"] | {name: n - counted[name] for name, n in counts(nodes, device).items()}
        yield {
            "load": load,
            "per_s": result.get("commits_per_s") or result["acks_per_s"],
            "p50_us": result["p50_us"],
            "node_cpu_us": 1e6 * (cpu_seconds_once_idle(nodes) - before) / costs["commits"],
            **{key: costs[key] / costs["commits"] for key in (*REPORTED, *counted)},
        }


def counts(pids: list[int], device: str) -> dict[str, int]:
    """The traffic is that of the whole network device."""
    traffic = Path("/proc/net/dev").read_text().partition(f" {device}:")[2].split()
    wakeups = 0
    for status in (path for pid in pids for path in Path(f"/proc/{pid}/task").glob("*/status")):
        with suppress(OSError):
            wakeups += int(status.read_text().partition("\nvoluntary_ctxt_switches:")[2].split()[0])
    return {"network_bytes": int(traffic[0]), "packets": int(traffic[1]), "wakeups": wakeups}


def cpu_seconds_once_idle(pids: list[int]) -> float:
    """The nodes' copies of a table can lag far behind its commits."""

    def if_idle() -> list[float]:
        before = sum(map(cpu_seconds_of, pids))
        time.sleep(IDLE_SECONDS)
        return [before] if sum(map(cpu_seconds_of, pids)) - before < IDLE_SECONDS * IDLE_CORES else []

    return wait_until("idle nodes", if_idle)[0]
