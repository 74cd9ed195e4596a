"""Runs a client pattern on three nodes and serves its requests; see src/main.rs."""

import os
from subprocess import PIPE, Popen

from interop.harness import DIE_WITH_PARENT, Context, Failure, tail
from interop.millrace import Millrace
from interop.rust.build import ENVIRONMENT, executables


def run_pattern(context: Context, name: str) -> str:
    program = executables()["client-patterns"]
    cluster = Millrace(context, nodes=3)
    cluster.wait_until_replicated()
    log = context.directory / f"{name}.log"
    client = Popen(
        [*DIE_WITH_PARENT, program, name, cluster.bootstrap],
        stdin=PIPE,
        stdout=PIPE,
        stderr=context.enter_context(log.open("w")),
        text=True,
        env={**os.environ, **ENVIRONMENT, "RUST_LIB_BACKTRACE": "0"},
    )
    context.enter_context(client)
    context.callback(client.kill)
    assert client.stdout
    for line in client.stdout:
        match line.split():
            case ["kill", node]:
                cluster.kill(int(node))
            case ["restart", node]:
                cluster.restart(int(node))
                cluster.wait_until_replicated()
            case ["commit", stream, first, end]:
                script = "".join(f"append {stream} {value}\n" for value in range(int(first), int(end)))
                cluster.cli("txn", stdin=script)
            case ["passed", *figures]:
                return " ".join(figures)
            case _:
                raise Failure(f"unknown request from {name}: {line!r}")
        print("done", file=client.stdin, flush=True)
    raise Failure(f"{name} exited with {client.wait()}:\n{tail(log.read_text())}")
