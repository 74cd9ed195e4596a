"""Topics, partitions and their configuration."""

from interop.harness import wait_until
from interop.scenarios.session import APPEND, DELETE, SUBTRACT, Session
from interop.wire import LATEST, Record, encode


def topics(s: Session) -> None:
    topic = s.name
    s.case("unknown topic").metadata(topic)
    s.delete_topic(topic)
    s.add_partitions(topic, 2)
    s.configs(topic, "cleanup.policy")
    s.alter(topic, {"retention.ms": 1000})
    for name in ("", ".", "..", "a/b", "a b", "é", "x" * 250):
        s.case(f"topic name {name:.5}").create_topic(name)
        s.metadata(name)
        s.metadata(name, create=True)
    for length in (195, 196):
        s.case(f"topic name of {length} characters").create_topic(topic.ljust(length, "x"))
    for count in (0, -2):
        s.case(f"{count} partitions").create_topic(topic, count)
    for factor in (0, -2, 3):
        s.case(f"replication factor {factor}").create_topic(f"{topic}{factor}", replication_factor=factor)
    s.case("default counts").create_topic(f"{topic}-default", -1, replication_factor=-1)
    s.metadata(f"{topic}-default")
    assignments = [dict(partition_index=index, broker_ids=[1]) for index in range(2)]
    s.case("assignments and counts").create_topic(f"{topic}-both", 2, assignments=assignments)
    s.case("assignments").create_topic(f"{topic}-manual", -1, replication_factor=-1, assignments=assignments)
    s.metadata(f"{topic}-manual")
    entry = dict(name=topic, num_partitions=1, replication_factor=1)
    s.case("topic named twice").call("CreateTopics", topics=[entry | dict(name=f"{topic}-twice")] * 2)
    s.case("validate only").call("CreateTopics", topics=[entry], validate_only=True)
    # Only one broker has given out an id for it.
    s.aliases.clear()
    s.metadata(topic)
    s.case("create").create_topic(topic, 2)
    s.case("create again").create_topic(topic, 3)
    for count in (1, 2, 4):
        s.case(f"grow to {count}").add_partitions(topic, count)
    s.case("grow, validate only").add_partitions(topic, 9, validate_only=True)
    s.metadata(topic)
    s.produce(topic, 3, encode([Record(b"k", b"old")]))
    s.case("delete").delete_topic(topic)
    s.metadata(topic)
    s.fetch(topic, 3, 0)
    s.case("recreate").create_topic(topic, 1)
    s.fetch(topic, 3, 0)
    s.add_partitions(topic, 4)
    s.produce(topic, 3, encode([Record(b"k", b"new")]))
    s.fetch(topic, 3, 0)
    s.case("topic id").call("Metadata", version=12, topics=[dict(name=topic)])
    s.case("no topics").call("Metadata", topics=[])
    s.case("create on first use").metadata(f"{topic}-auto", create=True)
    wait_until("the topic", lambda: s.unrecorded.list_offset(f"{topic}-auto", 0, LATEST)["error_code"] == 0)
    s.case("created on first use").metadata(f"{topic}-auto")


def configs(s: Session) -> None:
    topic, names = s.name, ("cleanup.policy", "max.message.bytes", "retention.bytes", "delete.retention.ms")
    s.create_topic(topic, 1, {"max.message.bytes": 5000})
    s.configs(topic, *names, "no.such.config")
    invalid = [("no.such.config", 1), ("retention.ms", "soon"), ("retention.ms", -2)]
    invalid += [("cleanup.policy", "never"), ("max.message.bytes", -1), ("min.cleanable.dirty.ratio", 2)]
    invalid += [("compression.type", "zip"), ("message.timestamp.type", "Now")]
    for name, value in invalid:
        s.case(f"{name}={value}").create_topic(f"{topic}-{name}{value}", 1, {name: value})
        s.alter(topic, {name: value})
    s.case("set").alter(topic, {"retention.bytes": 1 << 30, "delete.retention.ms": 5})
    s.case("set, validate only").alter(topic, {"retention.bytes": 1}, validate_only=True)
    s.configs(topic, *names)
    for label, change, operation in (
        ("delete", {"retention.bytes": ""}, DELETE),
        ("append", {"cleanup.policy": "compact"}, APPEND),
        ("subtract", {"cleanup.policy": "delete"}, SUBTRACT),
        ("append to a number", {"retention.bytes": "1"}, APPEND),
        ("replace", {"cleanup.policy": "compact"}, None),
    ):
        s.case(label).alter(topic, change, operation)
        s.configs(topic, *names)
    s.case("null key in a compacted topic").produce(topic, 0, encode([Record(None, b"v")]))
    s.case("tombstone in a compacted topic").produce(topic, 0, encode([Record(b"k", None)]))
    s.case("DeleteRecords in a compacted topic").delete_records(topic, 0, 1)
    s.case("recreate").delete_topic(topic)
    s.create_topic(topic)
    s.configs(topic, *names)
