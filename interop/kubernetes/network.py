"""Network namespaces on a bridge, with no route to anything else, and a hosts file in place of DNS."""

import os
from contextlib import ExitStack

from interop.harness import Context, run

# From the range that is reserved for tests.
SUBNET = "198.18.0"
HUB_ADDRESS = f"{SUBNET}.1"


class Network:
    """The hub has the bridge. Clients, probes and the register run there, with the prefix `in_hub`."""

    def __init__(self, context: Context) -> None:
        self.hosts = context.subdirectory("network") / "hosts"
        self.hosts.touch()
        self.hosts.chmod(0o644)
        self.addresses: dict[str, str] = {}
        self.numbers = iter(range(2, 255))
        self.hub = add_namespace(context, 1)
        run("ip", "-n", self.hub, "link", "add", "name", "hub", "up", "type", "bridge")
        # A bridge otherwise changes its MAC address as pods come and go.
        run("ip", "-n", self.hub, "link", "set", "hub", "address", "02:00:00:00:00:01")
        run("ip", "-n", self.hub, "address", "add", f"{HUB_ADDRESS}/24", "dev", "hub")
        with_hosts = 'mount --bind "$0" /etc/hosts && exec "$@"'
        self.in_hub = [*inside(self.hub), "sh", "-c", with_hosts, str(self.hosts)]

    def attach(self, lifetime: ExitStack) -> tuple[str, str]:
        """A new namespace and its address, which no other has had."""
        number = next(self.numbers)
        namespace, address = add_namespace(lifetime, number), f"{SUBNET}.{number}"
        run(
            *("ip", "-n", self.hub, "link", "add", f"veth{number}", "up", "master", "hub"),
            *("type", "veth", "peer", "name", "eth0", "netns", namespace),
        )
        run("ip", "-n", namespace, "address", "add", f"{address}/24", "dev", "eth0")
        run("ip", "-n", namespace, "link", "set", "eth0", "up")
        return namespace, address

    def publish(self, name: str, address: str) -> None:
        """An empty address removes the name."""
        self.addresses[name] = address
        self.hosts.write_text("".join(f"{ip} {host}\n" for host, ip in self.addresses.items() if ip))


def add_namespace(lifetime: ExitStack, number: int) -> str:
    namespace = f"millrace-{os.getpid()}-{number}"
    run("ip", "netns", "add", namespace)
    lifetime.callback(run, "ip", "netns", "delete", namespace)
    run("ip", "-n", namespace, "link", "set", "lo", "up")
    return namespace


def inside(namespace: str) -> list[str]:
    return ["ip", "netns", "exec", namespace, "unshare", "--mount"]
