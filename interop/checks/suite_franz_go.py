"""franz-go's own broker tests, on three nodes of Apache Kafka and of Millrace.

interop/suites/suites.toml explains each test that passes only on Kafka. --tests REGEX selects tests.
"""

import argparse

from interop.harness import HOST, Context, free_port
from interop.suites.brokers import PASSWORD, SCRAM_USER, Brokers
from interop.suites.compare import compare
from interop.suites.go import broker_tests

# Its admin client, kadm, has only unit tests.
MODULE = "github.com/twmb/franz-go@v1.22.4"
# Run alone, TestGroupSimple would skip KIP-848 before adm() has asked the broker for its versions.
EDITS = [("pkg/kgo/consumer_test.go", "if tc.enable848 &&", "if adm(); tc.enable848 &&")]


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--tests", default="", metavar="REGEX", help="suite_*: run only the matching tests")


def check(context: Context) -> str:
    tests = broker_tests(MODULE, ["pkg/kgo"], "getSeedBrokers|scramSeeds", EDITS)
    brokers = Brokers([free_port() for _ in range(3)], sasl_port=free_port())
    env = {
        "KGO_SEEDS": ",".join(f"{HOST}:{port}" for port in brokers.ports),
        "KGO_TEST_SCRAM_SEEDS": f"{HOST}:{brokers.sasl_port}",
        "KGO_TEST_SCRAM": f"{SCRAM_USER}:{PASSWORD}",
        "KGO_TEST_RECORDS": "10000",
        "KGO_TEST_MAX_TOPIC_PARTS": "11",
    }
    return compare(context, "franz-go", tests, brokers, env)
