"""Measures conditional transactions over gRPC beside etcd's Txn."""

import json
import os
import shutil
from collections.abc import Iterator

from interop.api.programs import go_program
from interop.benchmarks.runs import Figures, turns
from interop.harness import HOST, Context, Server, cpu_seconds, expect, free_port, run
from interop.millrace import Millrace

CALLERS = (1, 64, 256)


def measure(context: Context) -> Iterator[Figures]:
    program = go_program("interop/api/go/bench")
    node = Millrace(context, profile="release", gateway=False, api=True)
    ours = node.servers[1], node.api[1]
    systems = [("millrace", *ours), ("millrace-id", *ours), ("etcd", *start_etcd(context))]
    version = run("etcd", "--version").split()[2]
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
                yield dict(system=system, callers=callers, cpu_us=cpu_us, etcd=version, **figures)


def children_cpu_seconds() -> float:
    times = os.times()
    return times.children_user + times.children_system


def start_etcd(context: Context) -> tuple[Server, str]:
    expect(shutil.which("etcd"), "etcd is not on PATH: run scripts/setup --install")
    directory = context.subdirectory("etcd")
    address, peer = f"{HOST}:{free_port()}", f"http://{HOST}:{free_port()}"
    server = Server(
        context,
        directory / "etcd.log",
        *("etcd", "--data-dir", directory / "data", "--initial-cluster", f"default={peer}"),
        *("--listen-client-urls", f"http://{address}", "--advertise-client-urls", f"http://{address}"),
        *("--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer),
    )
    server.wait_until("serving", lambda: "ready to serve client requests" in server.output())
    return server, address
