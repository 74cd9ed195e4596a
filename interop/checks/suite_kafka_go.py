"""kafka-go's own broker tests, on one node of Apache Kafka and of Millrace.

interop/suites/suites.toml explains each test that passes only on Kafka. --tests REGEX selects tests. Needs
the ports 9092, 9093 and 9999.
"""

from interop.harness import Context
from interop.suites.brokers import PASSWORD, Brokers, expect_free
from interop.suites.compare import compare
from interop.suites.go import broker_tests

MODULE = "github.com/segmentio/kafka-go@v0.4.51"
EDITS = [
    ("sasl/sasl_test.go", r"admin-secret-\d+", PASSWORD),
    # Millrace's SASL port is another cluster, so the plain port has no such topic to delete.
    ("writer_test.go", r"(func testWriterSasl.*\n.*\n)\tdefer deleteTopic.*", r"\1"),
    # This helper panics on any broker, because it does not set the defaults of its configuration.
    ("reader_test.go", r".*cg.coordinator", r'cg.config.Topics = []string{""}; cg.config.Validate();\g<0>'),
]
PORT, SASL_PORT, CLOSED_PORT = 9092, 9093, 9999


def check(context: Context) -> str:
    uses_broker = r'(localhost|127.0.0.1):909|TCP\("localhost"|saslTestConnect'
    tests = broker_tests(MODULE, [".", "compress", "sasl", "topics"], uses_broker, EDITS)
    expect_free(PORT, SASL_PORT, CLOSED_PORT)
    # As in its own CI. With a version from 3.0 on, it would skip its tests of transactions.
    env = {"KAFKA_VERSION": "2.8.1", "KAFKA_SKIP_NETTEST": "1"}
    brokers = Brokers([PORT], sasl_port=SASL_PORT, rebalance_delay_ms=3000)
    return compare(context, "kafka-go", tests, brokers, env)
