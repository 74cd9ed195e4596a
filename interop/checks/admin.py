"""The Java admin client and Kafka's command-line tools show the same on Apache Kafka and Millrace."""

import re
from collections.abc import Iterator

from interop.apache import Kafka, java
from interop.engines.jvm import compiled
from interop.harness import Context, Failure, expect, run
from interop.install import kafka_jars
from interop.millrace import Millrace
from interop.wire import Connection, Record, encode, succeeded

KAFKA_SETTINGS = {
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "super.users": "User:ANONYMOUS",
    "share.coordinator.state.topic.replication.factor": 1,
    "share.coordinator.state.topic.min.isr": 1,
    "share.coordinator.state.topic.num.partitions": 1,
}
# A pattern for Millrace's result, where it is meant to differ.
DIFFERENCES = {
    **dict.fromkeys(["createAcls", "deleteAcls", "alterClientQuotas"], "PolicyViolation.*--policy"),
    **dict.fromkeys(["describeMetadataQuorum", "describeUserScramCredentials"], "UnsupportedVersion"),
    "alterPartitionReassignments": "PolicyViolation.*millrace cluster",
    "alter broker config": "InvalidRequest",
    "describeAcls": "principal=User:anonymous",
    "usable disk space": "false",
    "flush.messages": "LONG 1$",
    "flush.ms": "LONG 0$",
    "message.timestamp.after.max.ms": f"LONG {2**63 - 1}$",
    "share consumer": "does not support the share group protocol",
}
GROUPS = "consumer.group.ConsumerGroupCommand @"
# A pattern for each command's output on both brokers. @ stands for the address.
COMMANDS = {
    "AclCommand @ --list --principal User:ada": "ACLs for principal `User:ada`",
    "BrokerApiVersionsCommand @": r"ConsumerGroupHeartbeat\(68\): 0 to 1",
    "ClusterTool list-endpoints @": r"1 +127.0.0.1 ",
    "ConfigCommand @ --describe --group tuned": "consumer.session.timeout.ms=50000",
    "ConfigCommand @ --describe --entity-type brokers --all": "num.partitions=1",
    "FeatureCommand @ describe": r"transaction.version.*FinalizedVersionLevel: 2",
    "GetOffsetShell @ --topic orders --time max-timestamp": r"\Aorders:0:1\n\Z",
    "GroupsCommand @ --list": "consumer +Consumer +consumer",
    f"{GROUPS} --describe --group consumer --verbose": r"orders +0 +- +2 +3 +1 ",
    f"{GROUPS} --delete --group consumer": "was successful",
    "LogDirsCommand @ --describe --topic-list orders": '"partition":"orders-0","size":[1-9]',
    "reassign.ReassignPartitionsCommand @ --list": "No partition reassignments",
    "TopicCommand @ --describe --topic orders": r"Partition: 2\s+Leader: 1\s+Replicas: 1\s+Isr: 1",
    "TopicCommand @ --describe --under-min-isr-partitions": r"\A\Z",
    "TransactionsCommand @ list": r"payer\s+1\s+\d+\s+Empty",
    "TransactionsCommand @ find-hanging --broker-id 1": r"\ATopic.*\n\Z",
}


def check(context: Context) -> str:
    program = compiled("AdminCalls", kafka_jars(), context.directory)
    policy = context.directory / "policy.toml"
    policy.write_text("[principals.anonymous]\ncluster_admin = true\n")
    results, problems = [], []
    for broker in (Kafka(context, overrides=KAFKA_SETTINGS), Millrace(context, options=["--policy", policy])):
        name = type(broker).__name__
        fill(broker.bootstrap)
        output = run(*program, broker.bootstrap)
        (context.directory / f"{name}.txt").write_text(output)
        results.append(dict(line.split("\t") for line in output.splitlines()))
        if not context.short:
            problems += [f"on {name}: {problem}" for problem in run_commands(broker.bootstrap)]
    kafka, millrace = results
    for call, expected in kafka.items():
        actual, pattern = millrace.get(call, "absent"), DIFFERENCES.get(call)
        # Millrace's first leader epoch stands for Kafka's.
        actual = re.sub(r"(leaderEpoch=(?:Optional\[)?)1000000000\b", r"\g<1>0", actual)
        right = actual != expected and re.search(pattern, actual) if pattern else actual == expected
        if not right or "Exception:" in expected:
            problems.append(f"{call}: Kafka {expected}, Millrace {actual}")
    expect(not problems, "\n".join([f"{len(problems)} mismatches", *problems]))
    commands = "" if context.short else f"; {len(COMMANDS)} commands work on both"
    return f"{len(kafka)} results match Kafka's, apart from {len(DIFFERENCES)} listed differences{commands}"


def fill(bootstrap: str) -> None:
    with Connection(bootstrap) as connection:
        connection.create_ready_topic("orders", 3)
        succeeded(connection.produce("orders", 0, encode(Record(b"k", b"v", timestamp=t) for t in (5, 9, 7))))


def run_commands(bootstrap: str) -> Iterator[str]:
    for command, pattern in COMMANDS.items():
        name, *arguments = command.replace("@", f"--bootstrap-server {bootstrap}").split()
        package = "kafka.admin" if name == "ConfigCommand" else "org.apache.kafka.tools"
        try:
            output = run(*java(f"{package}.{name}"), *arguments)
            expect(re.search(pattern, output), f"{command}: expected {pattern!r} in {output!r:.1000}")
        except Failure as failure:
            yield str(failure)
