"""Runs a private etcd cluster with default settings."""

import shutil
from functools import partial

from interop.harness import Context, Server, expect, free_address, run


class Etcd:
    def __init__(self, context: Context, members: int = 1) -> None:
        expect(shutil.which("etcd"), "etcd is not on PATH: run scripts/setup --install")
        self.version = run("etcd", "--version").split()[2]
        directory = context.subdirectory("etcd")
        peers = {f"member-{number}": f"http://{free_address()}" for number in range(members)}
        cluster = ",".join(f"{name}={peer}" for name, peer in peers.items())
        self.addresses = [free_address() for _ in peers]
        self.servers = [
            Server(
                context,
                directory / f"{name}.log",
                *("etcd", "--name", name, "--data-dir", directory / name, "--initial-cluster", cluster),
                *(f"--{use}-client-urls=http://{address}" for use in ("listen", "advertise")),
                *("--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer),
            )
            for (name, peer), address in zip(peers.items(), self.addresses, strict=True)
        ]
        for server in self.servers:
            server.wait_until("serving", partial(is_serving, server))


def is_serving(server: Server) -> bool:
    return "ready to serve client requests" in server.output()
