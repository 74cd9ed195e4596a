"""Measures conditional transactions over gRPC beside etcd's Txn."""

import json
import os
import time
from collections.abc import Iterator

from interop.api.programs import go_program
from interop.benchmarks.runs import Figures, turns
from interop.engines.etcd import Etcd
from interop.harness import Context, cpu_seconds, run, wait_until
from interop.millrace import Millrace

CALLERS = (1, 64, 256)
IDLE_BYTES_PER_SECOND = 4 << 20


def measure(context: Context) -> Iterator[Figures]:
    program = go_program("interop/api/go/bench")
    node = Millrace(context, profile="release", gateway=False, api=True)
    ours = node.servers[1], node.api[1]
    etcd = Etcd(context)
    systems = [("millrace", *ours), ("millrace-id", *ours), ("etcd", etcd.servers[0], etcd.addresses[0])]
    rounds, duration = (1, "200ms") if context.short else (3, "2s")
    for number in range(rounds):
        for callers in CALLERS:
            for system, server, address in turns(systems, number):
                before = cpu_seconds(server.process)
                client_before = children_cpu_seconds()
                options = ("-system", system, "-address", address, "-callers", callers, "-duration", duration)
                figures = json.loads(run(*program, *options))
                cpu_us = (cpu_seconds(server.process) - before) * 1e6 / figures["calls"]
                figures["client_cpu_us"] = (children_cpu_seconds() - client_before) * 1e6 / figures["calls"]
                yield dict(system=system, callers=callers, cpu_us=cpu_us, etcd=etcd.version, **figures)


def start_three_nodes(context: Context) -> tuple[list[str], list[int]]:
    """Returns the API addresses, the leader's first, and the nodes' pids."""
    nodes = Millrace(context, 3, profile="release", replication=3, gateway=False, api=True, roles="")
    nodes.wait_until_replicated()
    # New nodes preallocate segments, which slows commits about tenfold.
    wait_until("an idle disk", lambda: is_disk_idle(nodes))
    leader = json.loads(nodes.cli("cluster", "describe", "-o", "json"))["plan"]["leader"]
    addresses = [nodes.api[node] for node in sorted(nodes.api, key=lambda node: f"n{node}" != leader)]
    return addresses, [server.process.pid for server in nodes.servers.values()]


def is_disk_idle(nodes: Millrace) -> bool:
    def written() -> int:
        return sum(server.proc_field("io", "write_bytes") for server in nodes.servers.values())

    before = written()
    time.sleep(1)
    return written() - before < IDLE_BYTES_PER_SECOND


def children_cpu_seconds() -> float:
    times = os.times()
    return times.children_user + times.children_system
