"""The benchmark `replicated`, with a round trip of 1 ms between all processes.

A private network namespace routes its loopback traffic into a TUN device. This module, as a program, writes
each packet back after a delay. Not every kernel has netem.
"""

import ctypes
import fcntl
import os
import select
import struct
import sys
import time
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from interop.benchmarks import replicated
from interop.benchmarks.runs import Figures
from interop.harness import Context, Server, run

ONE_WAY_SECONDS = 0.0005
DEVICE, MTU = "delay", 65535
CLONE_NEWNET, TUNSETIFF, IFF_TUN_NO_PI = 0x40000000, 0x400454CA, 0x1001
# Packets from the device are delivered, and all others go into it.
ROUTING = f"""link set lo up
tuntap add {DEVICE} mode tun
link set {DEVICE} mtu {MTU} txqueuelen 10000 up
rule add pref 1 iif {DEVICE} lookup local
rule add pref 2 lookup main
rule add pref 3 lookup local
rule delete pref 0
route add 127.0.0.0/8 dev {DEVICE} src 127.0.0.1
"""


def measure(context: Context) -> Iterator[Figures]:
    delay_loopback(context)
    yield from replicated.measure(context, DEVICE)


def delay_loopback(context: Context) -> None:
    """For this thread and its children, until the context ends."""
    original = context.enter_context(open("/proc/thread-self/ns/net"))  # noqa: SIM115
    call_libc("unshare", CLONE_NEWNET)
    context.callback(call_libc, "setns", original.fileno(), CLONE_NEWNET)
    run("ip", "-batch", "-", stdin=ROUTING)
    for setting in ("route_localnet", "accept_local"):
        Path(f"/proc/sys/net/ipv4/conf/{DEVICE}/{setting}").write_text("1")
    # With priority, so that busy nodes do not lengthen the delay.
    command = ("nice", "-n", "-20", sys.executable, "-B", "-m", __name__)
    relay = Server(context, context.directory / "delay.log", *command)
    relay.wait_until("ready", lambda: "ready" in relay.output().splitlines())


def call_libc(name: str, *arguments: int) -> None:
    if getattr(ctypes.CDLL(None, use_errno=True), name)(*arguments) != 0:
        raise OSError(ctypes.get_errno(), f"{name} failed")


def relay_packets() -> None:
    device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH", DEVICE.encode(), IFF_TUN_NO_PI))
    print("ready", flush=True)
    packets = deque[tuple[float, bytes]]()
    while True:
        select.select([device], [], [], max(0, packets[0][0] - time.monotonic()) if packets else None)
        with suppress(BlockingIOError):
            while True:
                packet = os.read(device, MTU)
                packets.append((time.monotonic() + ONE_WAY_SECONDS, packet))
        while packets and packets[0][0] <= time.monotonic():
            os.write(device, packets.popleft()[1])


if __name__ == "__main__":
    relay_packets()
