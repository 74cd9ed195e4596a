"""Server CPU per GB pulled at MTU 1500, against loopback.

The node runs in a network namespace of its own. The consumer runs in that namespace for loopback, and in
a second one, across a veth pair, for MTU 1500. A veth pair passes segmentation offload through, as a
network card does, and has no propagation delay.
"""

import os
import shlex
import shutil
from collections.abc import Iterator

from interop.benchmarks.comparison import report
from interop.benchmarks.comparison.generator import generate, program, with_scheme
from interop.benchmarks.runs import Figures, turns
from interop.harness import HOST, Argument, Context, Server, expect, free_port, run
from interop.millrace import binary

MTU = 1500
# From the range that is reserved for benchmarks. The namespaces have no route to anything else.
NODE_ADDRESS, CONSUMER_ADDRESS = "198.18.0.1", "198.18.0.2"
LOOPBACK, VETH = "loopback", f"MTU {MTU}"


def measure(context: Context) -> Iterator[Figures]:
    options = context.options
    expect(os.geteuid() == 0 and shutil.which("ip"), "network namespaces need root and iproute2")
    millrace, directory, port = binary("release"), context.subdirectory("millrace"), free_port()
    program()
    near, far = connect_namespaces(context)
    node = Server(
        context,
        directory / "node-1.log",
        *(*inside(near), millrace, "serve", "--dir", directory / "data", "--listen", f"0.0.0.0:{port}"),
        *("--tls-dev-name", NODE_ADDRESS, *shlex.split(options.serve_arguments)),
    )
    node.wait_until("serving", lambda: "serving" in node.output())

    def load(work: str, transport: str, link: str) -> Figures:
        namespace, host = (near, HOST) if link == LOOPBACK else (far, NODE_ADDRESS)
        return generate(
            *("millrace", work, with_scheme(transport, f"{host}:{port}"), "--pids", node.process.pid),
            *("--tls-ca", directory / "data/tls/ca.pem", "--bytes", options.pull_mb * 1_000_000),
            prefix=inside(namespace),
        )

    load("fill", options.transport[0], LOOPBACK)
    # Unmeasured, so that the first round does not pay for the node's work after the writes.
    load("pull", options.transport[0], LOOPBACK)
    paths = [(transport, link) for transport in options.transport for link in (LOOPBACK, VETH)]
    runs = [
        {"transport": transport, "link": link, **load("pull", transport, link)}
        for index in range(options.rounds)
        for transport, link in turns(paths, index)
    ]
    yield from runs
    print(report.disturbances(runs))


def connect_namespaces(context: Context) -> tuple[str, str]:
    """The node's and the consumer's namespace. Deleting them also deletes the veth pair."""
    near, far = (f"millrace-{os.getpid()}-{side}" for side in ("node", "consumer"))
    for namespace in (near, far):
        run("ip", "netns", "add", namespace)
        context.callback(run, "ip", "netns", "delete", namespace)
    run("ip", "-n", near, "link", "add", "veth0", "type", "veth", "peer", "name", "veth0", "netns", far)
    for namespace, address in ((near, NODE_ADDRESS), (far, CONSUMER_ADDRESS)):
        run("ip", "-n", namespace, "address", "add", f"{address}/30", "dev", "veth0")
        run("ip", "-n", namespace, "link", "set", "veth0", "mtu", MTU, "up")
        run("ip", "-n", namespace, "link", "set", "lo", "up")
    return near, far


def inside(namespace: str) -> list[Argument]:
    return ["ip", "netns", "exec", namespace]
