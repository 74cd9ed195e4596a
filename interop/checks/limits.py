"""Three nodes with a policy take requests at the limits: the epoch stays, and memory is within the budget.

It also measures the longest pause of small commits beside each request, so run it on a quiet host.
"""

import resource
import subprocess
import sys
from collections.abc import Callable
from functools import partial

from interop.checks.reader_costs import install_package
from interop.harness import DIE_WITH_PARENT, Context, expect, run
from interop.limits import api, kafka, native
from interop.millrace import Millrace
from interop.sql.frontend import Frontend

BUDGET_BYTES = 1_000_000_000
# Beside Kafka, TCP has a quarter of the open files. More QUIC clients would keep two cores busy.
CONNECTIONS = {"tcp": min(7000, resource.getrlimit(resource.RLIMIT_NOFILE)[1] // 4 - 100), "quic": 2500}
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


def check(context: Context) -> str:
    policy = context.directory / "policy.toml"
    policy.write_text(POLICY)
    options = ["--memory-bytes", str(BUDGET_BYTES), "--policy", str(policy)]
    cluster = Millrace(context, 3, profile="release", api=True, replication=3, options=options)
    cluster.wait_until_replicated()
    cluster.cli("stream", "create", "compressed")
    cluster.cli("stream", "compress", "compressed", "zstd")
    frontend = Frontend(context, cluster, profile="release", identity=cluster.identities[1])
    python = ("env", f"PYTHONPATH={install_package(context)}", sys.executable, "-c")
    reach = (str(cluster.authority.certificate), *cluster.native.values())
    programs = {name: CONNECT + native.PRELUDE + text for name, text in native.PROGRAMS.items()}
    steps: dict[str, Callable[[], object]] = {
        # These come first, because each of their clients reads the whole catalog.
        **{f"{over.upper()} connections": partial(connect, cluster, over) for over in CONNECTIONS},
        **{name: partial(run, *python, text, *reach) for name, text in programs.items()},
        "COPY": partial(copy, frontend),
        "API items": partial(api.append_items, cluster),
        "an API range delete": partial(api.delete_range, cluster),
        "API table readers": partial(api.read_tables, cluster),
        "unread API pulls": partial(api.stall_pulls, cluster),
        "a Kafka batch": partial(kafka.produce, cluster),
        "a Kafka transaction": partial(kafka.transact, cluster),
        "a long Kafka transaction": partial(kafka.transact_in_bulk, cluster),
        "a Kafka group": partial(kafka.join_group, cluster),
    }
    command = [*DIE_WITH_PARENT, *python, CONNECT + SMALL_COMMITS, *reach]
    small = context.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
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
        expect(peak_mb * 1e6 < BUDGET_BYTES, f"{name} has taken {peak_mb:.0f} MB")
    return f"{len(steps)} requests in one epoch and {peak_mb:.0f} MB; longest pause {max(pauses_ms):.0f} ms"


def longest_pause_ms(small: subprocess.Popen[bytes]) -> float:
    assert small.stdin and small.stdout
    expect(small.poll() is None, "a small commit has failed")
    small.stdin.write(b"\n")
    small.stdin.flush()
    return float(small.stdout.readline()) * 1000


def connect(cluster: Millrace, transport: str) -> None:
    """To one proxy alone, so that one host can run the clients beside the nodes."""
    address, count = f"{transport}://{cluster.native[min(cluster.leader(), 2)]}", CONNECTIONS[transport]
    reach = (f"--connect={address}", "--no-discovery", "--tls-ca", cluster.authority.certificate)
    load = (f"--clients={count}", f"--connections={count}", "--seconds=2")
    run(cluster.binary, "bench", "append", *reach, *load, seconds=600)


def copy(frontend: Frontend) -> None:
    with frontend.connect() as session:
        cursor = session.execute("CREATE TABLE typed (id int PRIMARY KEY, a int, at timestamptz)")
        with cursor.copy("COPY typed FROM STDIN") as sink:
            sink.write("".join(f"{key}\t1\t2026-01-01 10:00:00+00\n" for key in range(590_000)))
