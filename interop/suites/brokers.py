"""Starts Apache Kafka or Millrace at the addresses that a suite expects."""

from collections.abc import Sequence
from dataclasses import dataclass

from interop.apache import SMALL_JVM, Kafka, java
from interop.harness import HOST, Context, expect, free_address, listens, run
from interop.millrace import Millrace

PLAIN_USER, SCRAM_USER, PASSWORD = "adminplain", "adminscram", "admin-secret"


@dataclass(frozen=True)
class Brokers:
    ports: Sequence[int]
    # The ports to advertise instead.
    proxies: Sequence[int] = ()
    sasl_port: int | None = None
    auto_create: bool = True
    rebalance_delay_ms: int = 0

    def start_kafka(self, context: Context) -> None:
        controller = free_address()
        security = "org.apache.kafka.common.security"
        scram = f"{security}.scram.ScramLoginModule required;"
        plain = f'{security}.plain.PlainLoginModule required user_{PLAIN_USER}="{PASSWORD}";'
        settings = {
            "controller.quorum.voters": f"1@{controller}",
            "inter.broker.listener.name": "PEER",
            "listener.security.protocol.map": (
                "CLIENT:PLAINTEXT,PEER:PLAINTEXT,CONTROLLER:PLAINTEXT,SASL:SASL_PLAINTEXT"
            ),
            "sasl.enabled.mechanisms": "PLAIN,SCRAM-SHA-256,SCRAM-SHA-512",
            "listener.name.sasl.plain.sasl.jaas.config": plain,
            "listener.name.sasl.scram-sha-256.sasl.jaas.config": scram,
            "listener.name.sasl.scram-sha-512.sasl.jaas.config": scram,
            "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
            "allow.everyone.if.no.acl.found": True,
            "auto.create.topics.enable": self.auto_create,
            "group.initial.rebalance.delay.ms": self.rebalance_delay_ms,
            "share.coordinator.state.topic.num.partitions": 1,
            "share.coordinator.state.topic.replication.factor": 1,
            "share.coordinator.state.topic.min.isr": 1,
        }
        for node, (port, proxy) in enumerate(zip(self.ports, self.proxies or self.ports, strict=True), 1):
            others = f"PEER://{free_address()}"
            if node == 1:
                others += f",CONTROLLER://{controller}"
                others += f",SASL://{HOST}:{self.sasl_port}" if self.sasl_port else ""
            settings["listeners"] = f"CLIENT://{HOST}:{port},{others}"
            settings["advertised.listeners"] = f"CLIENT://localhost:{proxy},{others}"
            joined = controller if node > 1 else ""
            Kafka(context, [*SMALL_JVM, "-Xmx1g"], settings, node=node, controller=joined)
        for bits in (256, 512) if self.sasl_port else ():
            run(
                *(*java("kafka.admin.ConfigCommand"), "--bootstrap-server", f"{HOST}:{self.ports[0]}"),
                *("--alter", "--user", SCRAM_USER, "--add-config", f"SCRAM-SHA-{bits}=[password={PASSWORD}]"),
            )

    def start_millrace(self, context: Context) -> None:
        options = [f"--kafka-rebalance-delay-ms={self.rebalance_delay_ms}"]
        options += [] if self.auto_create else ["--kafka-no-auto-create"]
        nodes = len(self.ports)
        move(Millrace(context, nodes, options=options, replication=nodes), self.ports, self.proxies)
        if self.sasl_port:
            # A gateway has one listener, so this is another cluster.
            move(Millrace(context, users={PLAIN_USER: PASSWORD, SCRAM_USER: PASSWORD}), [self.sasl_port])


def move(cluster: Millrace, ports: Sequence[int], proxies: Sequence[int] = ()) -> None:
    """Restarts the nodes with their gateways on other ports."""
    cluster.stop()
    for (node, server), port, proxy in zip(cluster.servers.items(), ports, proxies or ports, strict=True):
        cluster.ports[node] = port
        server.command[server.command.index("--kafka") + 1] = f"{HOST}:{port}"
        server.command += ["--kafka-advertise", f"localhost:{proxy}"]
    cluster.restart(*cluster.servers)


def expect_free(*ports: int) -> None:
    for port in ports:
        expect(not listens(port), f"the suite dials the fixed port {port}, which is in use")
