"""Runs Apache Kafka's broker and tools."""

from collections.abc import Mapping, Sequence
from pathlib import Path

from interop.harness import Argument, Context, Server, free_address, run
from interop.install import kafka_jars

# Starts quickly, at the cost of peak speed.
SMALL_JVM = ("-Xmx384m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1")
# The heap and collector of Kafka's start script.
BROKER_JVM = ("-Xms1g", "-Xmx1g", "-XX:+UseG1GC", "-XX:MaxGCPauseMillis=20")


class Kafka:
    """One KRaft broker, with Millrace's default of unlimited retention.

    Node 1 is also the only controller. Other nodes join it through its `controller` address.
    """

    def __init__(
        self,
        context: Context,
        jvm: Sequence[str] = SMALL_JVM,
        overrides: Mapping[str, object] | None = None,
        *,
        node: int = 1,
        controller: str = "",
    ) -> None:
        directory = context.subdirectory("kafka")
        self.bootstrap, self.controller = free_address(), controller or free_address()
        controller_listener = "" if controller else f",CONTROLLER://{self.controller}"
        settings = {
            "node.id": node,
            "process.roles": "broker" if controller else "broker,controller",
            "listeners": f"PLAINTEXT://{self.bootstrap}{controller_listener}",
            "controller.listener.names": "CONTROLLER",
            "controller.quorum.voters": f"1@{self.controller}",
            "log.dirs": directory / "data",
            "log.retention.ms": -1,
            "log.cleaner.dedupe.buffer.size": 8 << 20,
            "offsets.topic.replication.factor": 1,
            "offsets.topic.num.partitions": 1,
            "transaction.state.log.replication.factor": 1,
            "transaction.state.log.min.isr": 1,
            "transaction.state.log.num.partitions": 1,
            "transaction.abort.timed.out.transaction.cleanup.interval.ms": 500,
            "group.initial.rebalance.delay.ms": 0,
            **(overrides or {}),
        }
        file = write_properties(directory / "server.properties", settings)
        run(*java("kafka.tools.StorageTool"), "format", "--cluster-id", "interop", "--config", file)
        started = "-Dorg.slf4j.simpleLogger.log.kafka.server.KafkaRaftServer=info"
        self.server = Server(context, directory / "kafka.log", *java("kafka.Kafka", [*jvm, started]), file)
        self.server.wait_until("started", lambda: "Kafka Server started" in self.server.output())


def tool(name: str, bootstrap: str, jvm: Sequence[str] = SMALL_JVM) -> list[Argument]:
    """The command line of a class in org.apache.kafka.tools."""
    return [*java(f"org.apache.kafka.tools.{name}", jvm), "--bootstrap-server", bootstrap]


def java(main_class: str, jvm: Sequence[str] = SMALL_JVM, class_path: str = "") -> list[Argument]:
    output = ("-Dorg.slf4j.simpleLogger.defaultLogLevel=warn", "-Dfile.encoding=UTF-8", "-Duser.language=en")
    return ["java", *jvm, *output, "-cp", class_path or kafka_jars() / "*", main_class]


def write_properties(path: Path, settings: Mapping[str, object]) -> Path:
    path.write_text("".join(f"{name}={value}\n" for name, value in settings.items()))
    return path
