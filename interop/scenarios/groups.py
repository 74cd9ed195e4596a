"""The classic group protocol and committed offsets."""

from contextlib import ExitStack
from typing import Any

from interop.harness import wait_until
from interop.scenarios.session import Session
from interop.wire import Connection, Message, only

# No member expires during a scenario.
SESSION_MS = 600_000


def membership(s: Session) -> None:
    group = Group(s)
    s.call("FindCoordinator", key=s.name, coordinator_keys=[s.name, "other"])
    group.probe("unknown group", "stranger")
    group.leave("stranger")
    group.join("stranger")
    group.delete()
    invalid: Message = dict(group_id="", session_timeout_ms=1, protocols=[], protocol_type="")
    for name, value in invalid.items():
        s.case(f"join with invalid {name}")
        group.join("", **{"group_id": f"{s.name}-{name}", name: value})
    s.case("first member")
    first = group.add()
    group.probe("awaiting assignment", first, sync=False)
    group.assign()
    group.probe("stable", first)
    group.probe("unknown member", "stranger")
    group.probe("wrong generation", first, skew=1)
    s.case("invalid in a stable group")
    group.join("stranger")
    group.join("", protocol_type="connect")
    group.join("", protocols=[dict(name="other", metadata=b"")])
    group.leave("stranger")
    group.commit()
    group.delete()
    s.case("second member")
    second = group.add()
    group.assign()
    s.case("follower rejoins unchanged")
    group.join(second)
    s.case("leader leaves")
    group.leave(first)
    group.probe("rebalancing", second)
    group.rebalance()
    group.assign()
    group.leave(second)
    group.probe("empty", second)
    s.case("deleted group")
    group.delete()
    group.describe()
    group.offsets()
    s.case("join before version 4")
    group.join("", version=3)


def static_members(s: Session) -> None:
    group = Group(s)
    first = group.add("a")
    group.assign()
    second = group.add("b")
    group.assign()
    for role, old, instance in (("follower", second, "b"), ("leader", first, "a")):
        s.case(f"{role} restarts")
        new = group.join("", group_instance_id=instance)["member_id"]
        group.probe(f"restarted {role}", new, group_instance_id=instance)
        group.probe(f"fenced {role}", old, group_instance_id=instance)
        group.join(old, group_instance_id=instance)
        group.leave(old, instance)
    group.probe("unknown instance", new, group_instance_id="c")
    for instance in "cba":
        s.case(f"remove instance {instance}")
        group.leave("", instance)
        group.describe()


def offsets(s: Session) -> None:
    group = Group(s)
    s.case("unknown group")
    group.offsets()
    group.delete_offset(0)
    for metadata in (None, "", "é", "x" * 4096, "x" * 4097):
        s.case(f"metadata of {metadata and len(metadata)} characters")
        group.commit(entry=dict(committed_metadata=metadata))
        group.offsets()
    entries = dict(partition_index=9, committed_offset=-1, committed_leader_epoch=3)
    for name, value in entries.items():
        s.case(f"commit with {name}={value}")
        group.commit(entry={name: value})
        group.offsets()
    s.case("group without members")
    group.describe()
    group.commit(entry=dict(partition_index=1))
    for partition in (0, 0, 9):
        s.case(f"delete offset of partition {partition}")
        group.delete_offset(partition)
        group.offsets()
    s.case("delete offset of a subscribed topic")
    member = group.add()
    group.assign()
    group.delete_offset(1)
    group.leave(member)
    s.case("deleted topic").delete_topic(s.name)
    group.commit()
    group.offsets()
    s.case("recreated topic").create_topic(s.name, 2)
    group.offsets()


def random_groups(s: Session) -> None:
    s.vary_versions = True
    group, random = Group(s), s.random
    group.commit()
    for _ in range(s.steps // 10):
        members = list(group.members)
        operation = random.choice(["join", "leave", "probe", "probe", "commit", "delete offset", "delete"])
        s.case(operation)
        match operation:
            case "join" if len(members) < 4:
                group.add()
                group.assign()
            case "leave" if members:
                # The choice of a new leader among several members is unspecified.
                group.leave(random.choice(members[1:] if len(members) > 2 else members))
                if group.members:
                    group.probe("rebalancing", random.choice(members))
                    group.rebalance()
                    group.assign()
            case "probe":
                group.probe(operation, random.choice([*members, "stranger"]), random.choice([0, 0, 1, -1]))
            case "commit":
                group.commit(entry=dict(partition_index=random.randrange(3)))
            case "delete offset":
                group.delete_offset(random.randrange(2))
            case "delete":
                group.delete()
        group.offsets()


class Group:
    """A consumer group and its topic, both named after the session."""

    def __init__(self, session: Session, partitions: int = 2) -> None:
        self.s, self.name = session, session.name
        self.generation = 1
        # Instance ids by member id, the leader first.
        self.members: dict[str, str | None] = {}
        session.create_topic(self.name, partitions)

    def add(self, instance: str | None = None) -> str:
        """Adds a member, up to the end of the join phase."""
        member = "" if instance else self.join("", version=5)["member_id"]
        request = self._join_request(member, group_instance_id=instance)
        with Connection(self.s.bootstrap) as connection:
            connection.send("JoinGroup", max(5, self.s.version_of("JoinGroup")), **request)
            wait_until("the join to arrive", lambda: self._size() > len(self.members), pause=0.005)
            # Its response comes first, so that its id is numbered before a member list shows it.
            member = self.rebalance((connection, request))[0]["member_id"]
        self.members[member] = instance
        return str(member)

    def rebalance(self, *pending: tuple[Connection, Message]) -> list[Message]:
        joins = list(pending)
        with ExitStack() as stack:
            for member, instance in self.members.items():
                connection = stack.enter_context(Connection(self.s.bootstrap))
                request = self._join_request(member, group_instance_id=instance)
                connection.send("JoinGroup", max(5, self.s.version_of("JoinGroup")), **request)
                joins.append((connection, request))
            responses = [self.s.record(*join) for join in joins]
        self.generation = responses[0]["generation_id"]
        return responses

    def assign(self) -> None:
        assignments = [dict(member_id=m, assignment=self.s.random.randbytes(4)) for m in self.members]
        for member in self.members:
            self._call("SyncGroup", member_id=member, generation_id=self.generation, assignments=assignments)
            assignments = []

    def probe(self, label: str, member: str, skew: int = 0, sync: bool = True, **fields: Any) -> None:
        """Sends each request that checks a member's id and generation."""
        self.s.case(label)
        for api in ("Heartbeat", "SyncGroup") if sync else ("Heartbeat",):
            self._call(api, member_id=member, generation_id=self.generation + skew, **fields)
        self.commit(member_id=member, generation_id_or_member_epoch=self.generation + skew, **fields)
        self.describe()

    def join(self, member: str, **fields: Any) -> Message:
        return self.s.call("JoinGroup", **self._join_request(member, **fields))

    def leave(self, member: str, instance: str | None = None) -> None:
        self._call(
            "LeaveGroup", member_id=member, members=[dict(member_id=member, group_instance_id=instance)]
        )
        self.members.pop(member, None)

    def commit(self, entry: Message | None = None, **fields: Any) -> None:
        partition = dict(partition_index=0, committed_offset=self.s.random.randrange(1000)) | (entry or {})
        self._call("OffsetCommit", topics=[dict(name=self.name, partitions=[partition])], **fields)

    def offsets(self) -> None:
        self.s.offsets(self.name, [dict(name=self.name, partition_indexes=[0, 1, 9])])
        self.s.offsets(self.name, None, version=max(2, self.s.version_of("OffsetFetch")))

    def delete_offset(self, partition: int) -> None:
        self._call(
            "OffsetDelete", topics=[dict(name=self.name, partitions=[dict(partition_index=partition)])]
        )

    def describe(self) -> None:
        self.s.call("DescribeGroups", groups=[self.name])
        self.s.call("ListGroups")

    def delete(self) -> None:
        self.s.call("DeleteGroups", groups_names=[self.name])

    def _call(self, api: str, **fields: Any) -> None:
        if api == "SyncGroup":
            fields |= dict(protocol_type="consumer", protocol_name="range")
        self.s.call(api, group_id=self.name, **fields)

    def _size(self) -> int:
        return len(only(self.s.unrecorded.call("DescribeGroups", groups=[self.name]), "groups")["members"])

    def _join_request(self, member: str, **fields: Any) -> Message:
        # Version 0 of the consumer protocol: one topic, and empty user data.
        subscription = bytes(2) + (1).to_bytes(4) + len(self.name).to_bytes(2) + self.name.encode() + bytes(4)
        request = dict(
            group_id=self.name,
            member_id=member,
            session_timeout_ms=SESSION_MS,
            rebalance_timeout_ms=SESSION_MS,
            protocol_type="consumer",
            protocols=[dict(name=name, metadata=subscription) for name in ("range", "roundrobin")],
        )
        return request | fields
