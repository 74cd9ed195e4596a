"""The busiest thread's CPU for a commit, on three nodes and on nine. It limits a cluster on separate hosts.

Three nodes have the logs. Each further one has a proxy, and serves tables.
"""

import time
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from interop.benchmarks.runs import Figures, scratch, turns
from interop.harness import Context, Server, wait_until
from interop.millrace import Millrace

BATCH = "batch --clients 192 --connections 24 --size 100"
LOADS = {
    "appends, 512 connections": "append --clients 512 --connections 512 --size 100",
    "transactions, 2,048 callers": "txn --clients 2048 --connections 32 --keys 100000000",
    "100 rows into a stream": BATCH,
    "100 rows into one of 12 tables": f"{BATCH} --tables 12 --table-keys 100000",
}
# The nodes share this host's cores, so they would suspect each other.
KNOBS = "leader_silence_ms=4000 watch_ms=2000 finding_ms=5000 stall_ms=60000 degraded_after_ms=0"
OPTIONS = ("--network-threads=1", "--proxy-threads=1", *(f"--knob={knob}" for knob in KNOBS.split()))
# Clients spread over the proxies meanwhile.
WARM_UP_SECONDS = 4


def measure(context: Context) -> Iterator[Figures]:
    for index in range(context.options.rounds):
        for nodes in turns((3, 9), index):
            with scratch(context) as inner:
                cluster = start(inner, nodes)
                for load, words in LOADS.items():
                    yield dict(
                        measure_load(cluster, words, 1 if context.short else 6), load=load, nodes=nodes
                    )


def start(context: Context, nodes: int) -> Millrace:
    standbys = list(range(4, nodes + 1))
    cluster = Millrace(
        context,
        nodes,
        gateway=False,
        profile="release",
        replication=3,
        options=OPTIONS,
        roles=f"proxies = {standbys}\n" if standbys else "",
        log_servers=3,
    )
    cluster.wait_until_replicated()
    if standbys:
        cluster.cli("cluster", "configure", "--table-servers", ",".join(map(str, standbys)))
    return cluster


def measure_load(cluster: Millrace, words: str, seconds: int) -> Figures:
    with scratch(cluster.context) as context:
        command = cluster.command("bench", *words.split(), "--seconds=600")
        idle = counts(cluster)["commits"]
        Server(context, context.directory / "bench.log", *command)
        wait_until("the load", lambda: counts(cluster)["commits"] > idle + 2000, pause=0.5)
        time.sleep(WARM_UP_SECONDS)
        counted, used = counts(cluster), cpu_ns_by_thread(cluster)
        time.sleep(seconds)
        counted, used = counts(cluster) - counted, cpu_ns_by_thread(cluster) - used
    (((node, thread, _), busiest_ns),) = used.most_common(1)
    commits = counted["commits"]
    return {
        "thread": f"{'log server' if node <= 3 else 'standby'}, {'main' if thread == 'millrace' else thread}",
        "busiest_us": busiest_ns / 1000 / commits,
        "cpu_us": used.total() / 1000 / commits,
        "per_s": commits / seconds,
        "commits_per_version": commits / counted["versions"],
        "main_us": {of[0]: ns / 1000 / commits for of, ns in used.items() if of[1] == "millrace"},
    }


def counts(cluster: Millrace) -> Counter[str]:
    counters = [cluster.status(node)["counters"] for node in cluster.servers]
    return Counter({name: sum(of[name] for of in counters) for name in ("commits", "versions")})


def cpu_ns_by_thread(cluster: Millrace) -> Counter[tuple[int, str, str]]:
    """By node, and the thread's name and id."""
    used = Counter[tuple[int, str, str]]()
    for node, server in cluster.servers.items():
        for task in Path(f"/proc/{server.process.pid}/task").iterdir():
            with suppress(OSError):
                name = (task / "comm").read_text().strip()
                used[node, name, task.name] = int((task / "schedstat").read_text().split()[0])
    return used
