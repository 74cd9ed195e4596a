"""Sarama's own functional tests, through Toxiproxy, on three nodes of Apache Kafka and of Millrace.

interop/suites/suites.toml explains each test that passes only on Kafka. --tests REGEX selects tests.
"""

from pathlib import Path

from interop.harness import HOST, Context, Server, free_port, listens
from interop.install import once
from interop.monitoring.web import fetch
from interop.suites.brokers import Brokers
from interop.suites.compare import compare
from interop.suites.go import broker_tests, go

MODULE = "github.com/IBM/sarama@v1.62.0"
TOXIPROXY, TOXIPROXY_VERSION = "github.com/Shopify/toxiproxy/v2/cmd/server", "v2.11.0"
NODES = 3
EDITS = [
    ("functional_test.go", "i <= 5", f"i <= {NODES}"),
    ("functional_test.go", r'fmt.Sprintf\("127.0.0.1:%d", 29090\+i\)', "proxy.ListenAddr"),
    # Kafka's brokers learn of the new topics a moment after the one that the suite asks.
    ("functional_test.go", "return m.Run", "time.Sleep(time.Second); return m.Run"),
]


def check(context: Context) -> str:
    tests = broker_tests(MODULE, ["."], "FunctionalTestEnv", EDITS)
    ports, proxies = ([free_port() for _ in range(NODES)] for _ in range(2))
    brokers = Brokers(ports, proxies, auto_create=False)
    env = {"KAFKA_VERSION": "4.3.0", "TOXIPROXY_ADDR": start_toxiproxy(context, brokers)}
    return compare(context, "sarama", tests, brokers, env)


def start_toxiproxy(context: Context, brokers: Brokers) -> str:
    def install(directory: Path) -> None:
        go(directory, "install", f"{TOXIPROXY}@{TOXIPROXY_VERSION}")

    program, api = once("toxiproxy", TOXIPROXY_VERSION, install) / "server", free_port()
    server = Server(context, context.directory / "toxiproxy.log", program, "-host", HOST, "-port", api)
    server.wait_until("listening", lambda: listens(api))
    url = f"http://{HOST}:{api}"
    for node, (port, proxy) in enumerate(zip(brokers.ports, brokers.proxies, strict=True), 1):
        route = {"name": f"kafka{node}", "listen": f"{HOST}:{proxy}", "upstream": f"{HOST}:{port}"}
        fetch(f"{url}/proxies", route)
    return url
