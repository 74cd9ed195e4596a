"""The consumer group protocol (KIP-848).

A broker chooses epochs and partitions freely. So the comparison covers whether an epoch rose and how many
partitions a member has, and no partition may have two owners.
"""

from dataclasses import dataclass, field
from typing import Any

from kafka.protocol.consumer.metadata import ConsumerProtocolAssignment

from interop.harness import expect, wait_until
from interop.scenarios.groups import SESSION_MS, Group
from interop.scenarios.session import Session
from interop.wire import Message, only, succeeded

# Divides evenly among up to four members.
PARTITIONS = 12
LEAVE, LEAVE_FOR_RESTART = -1, -2


def heartbeats(s: Session) -> None:
    group = Consumers(s)
    group.check("unknown consumer group", "a", 1)
    invalid: Message = dict(
        group_id="", member_id="", member_epoch=-3, instance_id="", rebalance_timeout_ms=-1
    )
    invalid |= dict(subscribed_topic_names=None, topic_partitions=None, server_assignor="other")
    for name, value in invalid.items():
        s.case(f"join with invalid {name}")
        group.beat("a", **{name: value})
    s.case("first member")
    group.beat("a")
    group.settle()
    epoch = group.consumers["a"].epoch
    group.check("current epoch", "a", epoch)
    group.check("future epoch", "a", epoch + 1)
    group.check("unknown member", "stranger", epoch)
    s.case("invalid in a stable group")
    group.commit()
    group.commit(version=8, member_id="a", generation_id_or_member_epoch=epoch)
    group.delete_offset(0)
    group.delete()
    for step, name in enumerate("babab"):
        s.case(f"second member, step {step}")
        group.beat(name)
        group.describe()
    s.case("lost response")
    group.beat("a", member_epoch=epoch)
    s.case("commit of a kept partition in the previous epoch")
    kept = dict(partition_index=min(group.consumers["a"].partitions())[1])
    group.commit(kept, member_id="a", generation_id_or_member_epoch=epoch)
    del only(s.transcript[-1].response, "topics", "partitions")["partition_index"]
    s.case("rejoin")
    del group.consumers["b"]
    group.beat("b")
    for name in "aab":
        s.case(f"{name} leaves")
        group.beat(name, member_epoch=LEAVE)
        group.settle()
    s.case("empty group")
    group.commit()
    group.delete()
    group.describe()
    s.case("version 0 generates the member id")
    group.beat("", version=0)


def static_consumers(s: Session) -> None:
    group = Consumers(s)
    for name in "ab":
        group.beat(name, instance_id=name, rack_id="rack", server_assignor="range")
    group.settle()
    s.case("instance in use")
    group.beat("c", instance_id="a")
    s.case("restart")
    before = group.consumers["a"]
    group.beat("a", instance_id="a", member_epoch=LEAVE_FOR_RESTART)
    group.beat("b")
    group.describe()
    group.beat("c", instance_id="a", rack_id="rack", server_assignor="range")
    s.note(same_partitions=group.consumers["c"].partitions() == before.partitions())
    for instance in "ax":
        s.case(f"replaced member as instance {instance}")
        group.beat("a", instance_id=instance, member_epoch=before.epoch)
    s.case("removed by an administrator")
    group.leave("", "a")
    del group.consumers["c"]
    group.settle()


def subscriptions(s: Session) -> None:
    group, other = Consumers(s), f"{s.name}-other"
    group.beat("a", subscribed_topic_names=[s.name, other])
    s.case("topic created").create_topic(other, 2)
    group.settle(PARTITIONS + 2)
    s.case("topic grown").add_partitions(other, 4)
    group.settle(PARTITIONS + 4)
    s.case("invalid pattern")
    group.beat("b", subscribed_topic_regex="(")
    # A pattern must match the whole name.
    for pattern, total in (
        (f"{s.name}-.*", 4),
        (s.name, PARTITIONS),
        ("", 0),
        (f"{s.name}.*", PARTITIONS + 4),
    ):
        s.case(f"pattern {pattern}")
        group.beat("a", recorded=False, subscribed_topic_names=[], subscribed_topic_regex=pattern)
        group.settle(total)
    s.case("topic deleted").delete_topic(other)
    group.settle()


def changeover(s: Session) -> None:
    group = Consumers(s)
    member = group.add()

    def sync(partitions: int = 0) -> None:
        assigned = ConsumerProtocolAssignment(0, [(s.name, list(range(partitions)))], b"").encode()
        assignments = [dict(member_id=member, assignment=bytes(assigned))] if partitions else []
        request = dict(member_id=member, generation_id=group.generation, assignments=assignments)
        response = succeeded(s.call("SyncGroup", version=3, group_id=s.name, **request))
        topics = ConsumerProtocolAssignment.decode(bytes(response["assignment"])).assigned_partitions
        s.note(assignment=sum(len(topic.partitions) for topic in topics))

    def rejoin(leads: bool = False) -> None:
        s.call("Heartbeat", group_id=s.name, member_id=member, generation_id=group.generation)
        before = group.generation
        group.commit(member_id=member, generation_id_or_member_epoch=before)
        rebalances = 1
        if group.rebalance()[0]["leader"] != member and leads:
            s.transcript.pop()
            s.unrecorded.call("SyncGroup", group_id=s.name, member_id=member, generation_id=group.generation)
            group.rebalance()
            rebalances = 2
        s.note(generation_id=group.generation > before, rebalances=rebalances)

    sync(PARTITIONS)
    s.case("classic group")
    group.describe()
    s.case("upgrade")
    group.beat("new")
    group.describe()
    rejoin()
    sync()
    group.settle(PARTITIONS // 2)
    s.case("downgrade")
    group.beat("new", member_epoch=LEAVE)
    rejoin(leads=True)
    sync(PARTITIONS)
    group.describe()
    group.offsets()


def random_consumers(s: Session) -> None:
    group, random = Consumers(s), s.random
    assignor = random.choice(["uniform", "range"])
    for _ in range(s.steps // 20):
        # What a member gets before the group is stable depends on the broker's choice of partitions.
        for name in random.choices("abcd", k=random.randint(1, 6)):
            if name in group.consumers and random.random() < 0.4:
                group.beat(name, member_epoch=LEAVE)
            else:
                group.beat(name, recorded=False, server_assignor=assignor)
        group.settle()
        name = random.choice("abcd")
        epoch = group.consumers[name].epoch if name in group.consumers else 1
        group.check("probe", name, epoch + random.choice([0, 0, 1]))


@dataclass
class Consumer:
    epoch: int = 0
    topics: list[Message] = field(default_factory=list)
    # A revoked partition is owned until the next heartbeat.
    owned: set[tuple[object, int]] = field(default_factory=set)

    def partitions(self) -> set[tuple[object, int]]:
        return {(topic["topic_id"], index) for topic in self.topics for index in topic["partitions"]}


class Consumers(Group):
    def __init__(self, session: Session) -> None:
        super().__init__(session, PARTITIONS)
        self.consumers: dict[str, Consumer] = {}
        session.aliases |= {name: name for name in "abcd"}

    def beat(self, name: str, recorded: bool = True, **fields: Any) -> None:
        """Joins, or acknowledges the last assignment."""
        member = self.consumers.get(name, Consumer())
        request: Message = dict(version=1, group_id=self.name, member_id=name, member_epoch=member.epoch)
        if not member.epoch:
            request |= dict(rebalance_timeout_ms=SESSION_MS, subscribed_topic_names=[self.name])
        request |= dict(topic_partitions=member.topics) | fields
        response = (self.s if recorded else self.s.unrecorded).call("ConsumerGroupHeartbeat", **request)
        if recorded and response["error_code"]:
            return
        self.consumers.pop(name, None)
        if (epoch := succeeded(response)["member_epoch"]) < 0:
            return
        new = Consumer(epoch, (response["assignment"] or request)["topic_partitions"])
        new.owned = member.partitions() | new.partitions()
        expect(
            not any(new.owned & other.owned for other in self.consumers.values()),
            "a partition has two owners",
        )
        self.consumers[name] = new
        if recorded:
            self.s.note(member_epoch=epoch > member.epoch, assignment=len(new.partitions()))

    def settle(self, total: int = PARTITIONS) -> None:
        def stable() -> bool:
            before = dict(self.consumers)
            for name in before:
                self.beat(name, recorded=False)
            return before == self.consumers and sum(len(member.owned) for member in before.values()) == total

        wait_until(f"{total} assigned partitions", lambda: not self.consumers or stable(), pause=0.005)
        self.describe()

    def check(self, label: str, name: str, epoch: int) -> None:
        """Sends each request that checks a member's id and epoch."""
        self.s.case(label)
        self.commit(member_id=name, generation_id_or_member_epoch=epoch)
        self.s.call(
            "OffsetFetch", groups=[dict(group_id=self.name, member_id=name, member_epoch=epoch, topics=None)]
        )
        self.beat(name, member_epoch=epoch)

    def describe(self) -> None:
        super().describe()
        self.s.call("ConsumerGroupDescribe", version=1, group_ids=[self.name])
        for member in only(self.s.transcript[-1].response, "groups")["members"]:
            member["member_epoch"] = min(member["member_epoch"], 1)
            member["subscribed_topic_names"] = sorted(member["subscribed_topic_names"])
            for kind in ("assignment", "target_assignment"):
                member[kind] = sorted(
                    (t["topic_name"], len(t["partitions"])) for t in member[kind]["topic_partitions"]
                )
