"""One hot counter on three replicas: atomic add, beside etcd's compare-and-swap and PostgreSQL's UPDATE.

Writers call the leader, unless they are spread over all nodes. A run fails unless its final value is exact.
"""

import json
import os
from collections.abc import Iterator

from interop.api.programs import go_program
from interop.benchmarks.api import start_three_nodes
from interop.benchmarks.comparison.servers import start_postgres
from interop.benchmarks.replicated import cpu_seconds_once_idle
from interop.benchmarks.runs import Figures, turns
from interop.engines.etcd import Etcd
from interop.harness import Context, run

# The system, its writers, and the number of nodes that they call.
CASES = [
    *((system, *load) for system in ("millrace", "millrace-id") for load in ((1, 1), (32, 1), (32, 3))),
    *((system, writers, 1) for system in ("etcd", "postgres") for writers in (1, 32)),
]


def measure(context: Context) -> Iterator[Figures]:
    program = (*go_program("interop/api/go/bench"), "-work=counter", f"-duration={context.options.seconds}s")
    etcd, postgres = Etcd(context, 3), start_postgres(context, 3)
    addresses, pids = start_three_nodes(context)
    peers = {"etcd": etcd.addresses, "postgres": [postgres.address]}
    versions = {"etcd": etcd.version, "postgres": postgres.version}
    for round_index in range(context.options.rounds):
        for system, writers, nodes in turns(CASES, round_index):
            # Write-back and background work from the start or the previous run must not slow this one.
            os.sync()
            cpu_seconds_once_idle(pids)
            address = ",".join(peers.get(system, addresses[:nodes]))
            options = ("-system", system, "-address", address, "-callers", writers)
            figures = json.loads(run(*program, *options, env=postgres.env))
            yield dict(system=system, writers=writers, nodes_called=nodes, **figures, **versions)
