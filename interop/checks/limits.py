"""Three nodes with a policy take requests at the limits: the epoch stays, and memory is within the budget.

It also measures the longest pause of small commits beside each request, so run it on a quiet host.
"""

import resource
import subprocess
import sys
from collections.abc import Callable, Sequence
from functools import partial
from subprocess import PIPE
from typing import Any

from interop.checks.reader_costs import install_package
from interop.harness import DIE_WITH_PARENT, Argument, Context, Server, expect, run, wait_until
from interop.limits import api, kafka, native
from interop.millrace import Millrace
from interop.sql.frontend import Frontend

BUDGET_BYTES = 1_000_000_000
# Stored state has no share of the budget, so its limits need the one for which they are stated.
FULL_BUDGET_BYTES = 8 << 30
OPEN_FILES = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
# Seven eighths of --connections-max, less the nodes' own clients.
CLIENTS = 7100
COMMITS_PER_CLIENT = 30
# Beside Kafka, TCP has a quarter of the open files. Further clients use QUIC.
TCP_CLIENTS = min(CLIENTS - 2000, OPEN_FILES // 4 - 100)
CONNECTIONS = {"tcp": TCP_CLIENTS, "quic": CLIENTS - TCP_CLIENTS}
POLICY = """
[principals.anonymous]
monitor = true
admin = ["*"]
cursors = ["*"]
groups = ["*"]
transactional_ids = ["*"]
"""
CONNECT = """
import os, sys, threading, time, millrace
CLUSTER = {"addresses": sys.argv[2:], "tls_ca": sys.argv[1]}
db = millrace.connect(**CLUSTER)
"""
# For each line of its input, it prints the longest pause since the last one.
SMALL_COMMITS = """
stream, times = db.stream("small"), [time.monotonic()]
def append():
    try:
        while True:
            db.append(stream, "x")
            times.append(time.monotonic())
            time.sleep(0.005)
    finally:
        os._exit(1)
threading.Thread(target=append, daemon=True).start()
for _ in sys.stdin:
    taken, times[:] = [*times, time.monotonic()], times[-1:]
    print(max(b - a for a, b in zip(taken, taken[1:])), flush=True)
"""


Command = Sequence[str]
Steps = dict[str, Callable[[], object]]


def check(context: Context) -> str:
    python = ("env", f"PYTHONPATH={install_package(context)}", sys.executable, "-c")
    results = []
    parts = ((BUDGET_BYTES, requests), (FULL_BUDGET_BYTES, stored_state), (BUDGET_BYTES, connections))
    for budget_bytes, steps_of in parts:
        with Context(context.subdirectory("cluster"), context.options) as own:
            cluster = start(own, budget_bytes)
            reach = (str(cluster.authority.certificate), *cluster.native.values())

            def program(text: str, reach: Sequence[str] = reach) -> Command:
                return (*python, CONNECT + text, *reach)

            steps = steps_of(cluster, program)
            results.append(measure(cluster, steps, program(SMALL_COMMITS), budget_bytes))
    return "; ".join(results)


def start(context: Context, budget_bytes: int) -> Millrace:
    policy = context.directory / "policy.toml"
    policy.write_text(POLICY)
    options = ["--memory-bytes", str(budget_bytes), "--policy", str(policy)]
    cluster = Millrace(context, 3, profile="release", api=True, replication=3, options=options)
    cluster.wait_until_replicated()
    return cluster


def requests(cluster: Millrace, program: Callable[[str], Command]) -> Steps:
    cluster.cli("stream", "create", "compressed")
    cluster.cli("stream", "compress", "compressed", "zstd")
    frontend = Frontend(cluster.context, cluster, profile="release", identity=cluster.identities[1])
    return {
        # These come first, because each of their clients reads the whole catalog.
        **{f"{over.upper()} clients": partial(commit_at_once, cluster, over) for over in CONNECTIONS},
        **{name: partial(run, *program(native.PRELUDE + text)) for name, text in native.PROGRAMS.items()},
        "COPY": partial(copy, frontend),
        "API connections": partial(api.connect, cluster, min(4096, OPEN_FILES // 8)),
        "API items": partial(api.append_items, cluster),
        "an API range delete": partial(api.delete_range, cluster),
        "API table readers": partial(api.read_tables, cluster),
        "unread API pulls": partial(api.stall_pulls, cluster),
        "Kafka connections": partial(kafka.connect, cluster, min(4096, OPEN_FILES // 2)),
        "a Kafka batch": partial(kafka.produce, cluster),
        "a Kafka transaction": partial(kafka.transact, cluster),
        "a long Kafka transaction": partial(kafka.transact_in_bulk, cluster),
        "a Kafka group": partial(kafka.join_group, cluster),
    }


def stored_state(_: Millrace, program: Callable[[str], Command]) -> Steps:
    return {"all cursors": partial(run, *program(native.ALL_CURSORS), seconds=3600)}


def connections(cluster: Millrace, _: Callable[[str], Command]) -> Steps:
    return {"all connections": partial(hold_connections, cluster)}


def measure(cluster: Millrace, steps: Steps, small_commits: Command, budget_bytes: int) -> str:
    process = subprocess.Popen([*DIE_WITH_PARENT, *small_commits], stdin=PIPE, stdout=PIPE)
    small = cluster.context.enter_context(process)
    servers = cluster.servers.values()
    epoch, pauses_ms, peak_mb = cluster.status(1)["epoch"], [], 0.0
    for name, step in steps.items():
        longest_pause_ms(small)
        step()
        pauses_ms.append(longest_pause_ms(small))
        statuses = [cluster.status(node) for node in cluster.servers]
        step_ms = max(status["longest_step_us"] for status in statuses) / 1000
        peak_mb = max(server.proc_field("status", "VmHWM") for server in servers) * 1024 / 1e6
        print(f"{name}: pause {pauses_ms[-1]:.0f} ms, step {step_ms:.0f} ms, {peak_mb:.0f} MB", flush=True)
        expect(all(status["epoch"] == epoch for status in statuses), f"{name} has ended the epoch")
        expect(peak_mb * 1e6 < budget_bytes, f"{name} has taken {peak_mb:.0f} MB")
    return f"{len(steps)} in one epoch and {peak_mb:.0f} MB, longest pause {max(pauses_ms):.0f} ms"


def longest_pause_ms(small: subprocess.Popen[bytes]) -> float:
    assert small.stdin and small.stdout
    expect(small.poll() is None, "a small commit has failed")
    small.stdin.write(b"\n")
    small.stdin.flush()
    return float(small.stdout.readline()) * 1000


def commit_at_once(cluster: Millrace, transport: str) -> None:
    run(*appenders(cluster, min(cluster.leader(), 2), transport, seconds=2), seconds=600)


def hold_connections(cluster: Millrace) -> None:
    """Those of both transports together. They all commit, and then end at once."""
    node = min(cluster.leader(), 2)
    with Context(cluster.context.subdirectory("clients"), cluster.context.options) as own:
        commands = {transport: appenders(cluster, node, transport, 3600) for transport in CONNECTIONS}
        loads = [Server(own, own.directory / f"{name}.log", *command) for name, command in commands.items()]

        def status() -> Any:
            for load in loads:
                load.expect_running()
            return cluster.status(node)

        def has_all() -> bool:
            network = status()["network"]
            return bool(network["tcp_connections"] + network["quic_connections"] >= CLIENTS)

        wait_until("all connections", has_all, 1, 600)
        commits_min = status()["counters"]["commits"] + COMMITS_PER_CLIENT * CLIENTS
        wait_until("their commits", lambda: status()["counters"]["commits"] >= commits_min, 1, 600)


def appenders(cluster: Millrace, node: int, transport: str, seconds: int) -> list[Argument]:
    """They use one proxy alone, so that one host can run the clients beside the nodes."""
    address, count = f"{transport}://{cluster.native[node]}", CONNECTIONS[transport]
    reach = (f"--connect={address}", "--no-discovery", "--tls-ca", cluster.authority.certificate)
    load = (f"--clients={count}", f"--connections={count}", f"--seconds={seconds}")
    # Thousands of idle connections keep a small host busy.
    return [cluster.binary, "bench", "append", "--connect-seconds=120", *reach, *load]


def copy(frontend: Frontend) -> None:
    with frontend.connect() as session:
        cursor = session.execute("CREATE TABLE typed (id int PRIMARY KEY, a int, at timestamptz)")
        with cursor.copy("COPY typed FROM STDIN") as sink:
            sink.write("".join(f"{key}\t1\t2026-01-01 10:00:00+00\n" for key in range(590_000)))
