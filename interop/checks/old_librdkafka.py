"""Producers and consumers of librdkafka before 2.8 follow partitions to their new leaders when nodes die.

It runs librdkafka 2.3, 2.4 and 2.6.
"""

import re
import sys
from pathlib import Path

from interop.engines.topics import create
from interop.harness import Argument, Context, Server
from interop.install import once, slowly
from interop.millrace import Millrace

# They differ in how they compare leader epochs.
VERSIONS = ("2.3.0", "2.4.0", "2.6.1")
PARTITIONS = 12
PROGRAM = Path(__file__).parent.parent / "round_trips.py"


def check(context: Context) -> str:
    cluster = Millrace(context, nodes=3, replication=2)
    clients = [start_client(context, cluster, version) for version in VERSIONS]
    for node in cluster.servers:
        cluster.wait_until_replicated()
        await_rounds(clients, "with all nodes")
        cluster.kill(node)
        await_rounds(clients, f"without node {node}")
        cluster.restart(node)
    return f"{', '.join(VERSIONS)} wrote and read {PARTITIONS} partitions while each of 3 nodes was down"


def start_client(context: Context, cluster: Millrace, version: str) -> Server:
    create(cluster, version, PARTITIONS)
    log = context.directory / f"{version}.log"
    return Server(context, log, *python_with(version), PROGRAM, cluster.bootstrap, version, PARTITIONS)


def python_with(version: str) -> list[Argument]:
    def install(directory: Path) -> None:
        package = f"confluent-kafka=={version}"
        slowly(sys.executable, "-m", "pip", "install", "--quiet", "--target", directory, package)

    library = once(f"confluent-kafka-{version}", version, install)
    return ["env", f"PYTHONPATH={library}", sys.executable, "-P"]


def await_rounds(clients: list[Server], situation: str) -> None:
    def rounds(client: Server) -> int:
        return len(re.findall("^round", client.output(), re.MULTILINE))

    def wait(client: Server) -> None:
        wanted = rounds(client) + 3
        client.wait_until(f"records {situation}", lambda: rounds(client) >= wanted)

    for client in clients:
        wait(client)
