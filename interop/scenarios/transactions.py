"""Transactions. Kafka's log is compared without its markers and aborted records, in the order of commits."""

from collections import Counter, defaultdict
from collections.abc import Iterator
from copy import copy
from itertools import product
from typing import Any

from kafka.record.memory_records import MemoryRecords

from interop.harness import wait_until
from interop.scenarios.groups import Group
from interop.scenarios.records import BATCH, RECORD, random_record
from interop.scenarios.session import Exchange, Session
from interop.wire import CODECS, LATEST, Message, Record, encode, only, succeeded

TIMEOUT_MS = 600_000
CONCURRENT_TRANSACTIONS = 51
PARTITIONS = 2
FEATURE = "transaction.version"


def lifecycle(s: Session) -> None:
    s.create_topic(s.name, PARTITIONS)
    s.call("FindCoordinator", key=s.name, coordinator_keys=[s.name], key_type=1)
    for timeout in (0, -1, 3_600_000, 2**31 - 1):
        s.case(f"timeout of {timeout} ms").call(
            "InitProducerId", transactional_id=f"{s.name}-any", transaction_timeout_ms=timeout
        )
    # Only one broker has given out an id for these.
    s.aliases.clear()
    s.case("empty id").call("InitProducerId", transactional_id="", transaction_timeout_ms=TIMEOUT_MS)
    producer = Producer(s.case("unknown id"), s.name)
    producer.probe()
    producer.init()
    s.case("nothing is open")
    producer.end(True)
    producer.end(False)
    producer.add(0, 9)
    producer.produce(0)
    s.case("first transaction")
    producer.add(0)
    for partition in (0, 1, 0):
        producer.produce(partition)
    producer.describe()
    s.call("DescribeProducers", version=0, topics=[dict(name=s.name, partition_indexes=[0, 1, 9])])
    for state in ("Ongoing", "Empty", "Unheard"):
        s.call("ListTransactions", version=1, state_filters=[state], producer_id_filters=[producer.id])
    s.case("end during a transaction").list_offset(s.name, 0, LATEST)
    for commits in (True, False):
        s.case(f"end, repeat and contradict {commits}")
        for decision in (commits, commits, not commits):
            producer.end(decision)
        producer.produce(0)
        producer.add(1)
        s.case("produce among transactions")
        producer.produce(1)
    record_committed(s)


def fencing(s: Session) -> None:
    s.create_topic(s.name, PARTITIONS)
    producer = Producer(s, s.name)
    producer.init()
    producer.add(0)
    producer.produce(0)
    zombie = copy(producer)
    s.case("old epoch")
    producer.init()
    zombie.probe()
    for version in (3, 4):
        zombie.init(version=version, producer_id=zombie.id, producer_epoch=zombie.epoch)
    s.case("bump and its retry")
    for epoch in [producer.epoch] * 2:
        producer.init(version=4, producer_id=producer.id, producer_epoch=epoch)
    s.case("timeout")
    producer.init(transaction_timeout_ms=1)
    producer.add(0)
    wait_until("the timeout", lambda: producer.status() == "CompleteAbort")
    producer.probe()
    record_committed(s)


def pending_offsets(s: Session) -> None:
    group, producer = Group(s), Producer(s, s.name)
    producer.init()
    s.case("group not added")
    producer.commit_offset(0)
    producer.add_group()
    s.case("unknown group")
    producer.commit_offset(0, version=3, member_id="stranger", generation_id=1)
    member = group.add()
    group.assign()
    for name, generation in (("stranger", 1), (member, 2), (member, 1), ("", -1)):
        for commits in (False, True):
            s.case(f"generation {generation}, commits: {commits}")
            producer.add_group()
            producer.commit_offset(0, version=3, member_id=name, generation_id=generation)
            record_committed(s)
            producer.end(commits)
            record_committed(s)
    s.case("unknown partition")
    producer.add_group()
    producer.commit_offset(9)


def version_2(s: Session) -> None:
    s.create_topic(s.name, PARTITIONS)
    features = s.unrecorded.call(
        "ApiVersions", version=4, client_software_name="a", client_software_version="1"
    )
    s.note(levels=[f["max_version_level"] for f in features["finalized_features"] if f["name"] == FEATURE])
    for state, age, commits in product(("empty", "open", "committed", "aborted"), range(3), (True, False)):
        producer = ProducerV2(
            s.case(f"{state}, {age} epochs old, commits: {commits}"), f"{s.name}: {s.label}"
        )
        for _ in range(3):
            producer.init()
        if state != "empty":
            producer.commit_offset(0)
        if state in ("committed", "aborted"):
            producer.end(state == "committed")
        late = copy(producer)
        late.epoch -= age
        late.end(commits)
        producer.init()
    producer = ProducerV2(s.case("unknown id"), s.name)
    producer.probe()
    s.case("partitions are added by Produce")
    producer.init()
    producer.produce(0)
    producer.describe()
    late = copy(producer)
    producer.end(True)
    s.case("requests of the last transaction")
    copy(late).probe()
    producer.produce(1)
    copy(late).probe()
    producer.end(False)
    s.case("version 2 timeout")
    producer.init(transaction_timeout_ms=1000)
    producer.commit_offset(1)
    wait_until("the timeout", lambda: producer.status() == "CompleteAbort")
    producer.probe()
    producer.end(False)
    record_committed(s)


def random_transactions(s: Session) -> None:
    s.vary_versions = True
    s.create_topic(s.name, PARTITIONS)
    producers, random = [Producer(s, f"{s.name}-1"), ProducerV2(s, f"{s.name}-2")], s.random
    for producer in producers:
        producer.init()
    weights = dict(produce=10, plain=1, offset=3, commit=4, abort=2, restart=1, read=3)
    for operation in random.choices(list(weights), list(weights.values()), k=s.steps // 5):
        s.case("produce among transactions" if operation in ("produce", "plain") else operation)
        producer, partition = random.choice(producers), random.randrange(PARTITIONS)
        match operation:
            case "produce":
                if random.random() < 0.8:
                    producer.add(partition)
                producer.produce(partition, random.randint(1, 5))
            case "plain":
                s.produce(s.name, partition, BATCH)
            case "offset":
                producer.add_group()
                producer.commit_offset(producers.index(producer))
            case "commit" | "abort":
                producer.end(operation == "commit")
            case "restart":
                zombie = copy(producer)
                producer.init()
                zombie.end(True)
            case "read":
                record_committed(s)
    record_committed(s)


def record_committed(s: Session) -> None:
    topics = [dict(name=s.name, partition_indexes=list(range(PARTITIONS)))]
    for stable in (False, True):
        s.call("OffsetFetch", version=7, group_id=s.name, topics=topics, require_stable=stable)
    for partition in range(PARTITIONS):
        records = resolve_markers(s, partition) if s.is_kafka else s.unrecorded.read(s.name, partition)
        s.transcript.append(Exchange(s.label, "Fetch", 11, {"partition": partition}, {"records": records}))


def resolve_markers(s: Session, partition: int) -> list[Record]:
    committed: list[Record] = []
    pending: defaultdict[int, list[Record]] = defaultdict(list)
    for batch in batches(s, partition):
        if batch.is_control_batch:
            records = pending.pop(batch.producer_id, [])
            committed += records if next(iter(batch)).commit else []
        else:
            target = pending[batch.producer_id] if batch.is_transactional else committed
            target += [Record(r.key, r.value, r.headers, r.timestamp) for r in batch]
    return [record._replace(offset=offset) for offset, record in enumerate(committed)]


def batches(s: Session, partition: int) -> Iterator[Any]:
    offset = 0
    while fetched := succeeded(s.unrecorded.fetch(s.name, partition, offset))["records"]:
        for batch in MemoryRecords(bytes(fetched)):
            offset = batch.next_offset
            yield batch


class Producer:
    """Writes to the topic and the group that are named after the session."""

    def __init__(self, session: Session, name: str) -> None:
        self.s, self.name, self.id, self.epoch = session, name, 1 << 40, 0
        self.sequences: Counter[int] = Counter()

    def init(self, **fields: Any) -> None:
        fields = dict(transactional_id=self.name, transaction_timeout_ms=TIMEOUT_MS) | fields
        fields.setdefault("version", self.s.version_of("InitProducerId"))
        # Kafka aborts an open transaction in the background, and has the client ask again.
        while (response := self.s.call("InitProducerId", **fields))["error_code"] == CONCURRENT_TRANSACTIONS:
            self.s.transcript.pop()
            self._await_markers()
        self._adopt(response)

    def add(self, *partitions: int) -> None:
        fields = self._identity() | dict(topics=[dict(name=self.s.name, partitions=list(partitions))])
        self.s.call("AddPartitionsToTxn", **{f"v3_and_below_{name}": value for name, value in fields.items()})

    def produce(self, partition: int, count: int = 1, **fields: Any) -> None:
        records = [random_record(self.s.random, RECORD.timestamp) for _ in range(count)]
        codec = self.s.random.choice(CODECS[:-1])
        batch = encode(records, codec, self.id, self.epoch, self.sequences[partition], transactional=True)
        result = self.s.produce(self.s.name, partition, batch, transactional_id=self.name, **fields)
        if not result["error_code"]:
            self.sequences[partition] += count

    def add_group(self) -> None:
        self.s.call("AddOffsetsToTxn", **self._identity(), group_id=self.s.name)

    def commit_offset(self, partition: int, **fields: Any) -> None:
        entry = dict(partition_index=partition, committed_offset=self.s.random.randrange(1000))
        topics = [dict(name=self.s.name, partitions=[entry])]
        self.s.call("TxnOffsetCommit", **self._identity(), group_id=self.s.name, topics=topics, **fields)

    def end(self, commits: bool, **fields: Any) -> None:
        self._adopt(self.s.call("EndTxn", **self._identity(), committed=commits, **fields))
        self._await_markers()
        self.describe()

    def probe(self) -> None:
        """Sends each request that checks the producer's id and epoch."""
        self.add(0)
        self.produce(0)
        self.add_group()
        self.commit_offset(0)
        self.end(True)

    def describe(self) -> None:
        self.s.call("DescribeTransactions", version=0, transactional_ids=[self.name])
        # Only Kafka keeps offsets in a topic.
        state = only(self.s.transcript[-1].response, "transaction_states")
        state["topics"] = [topic for topic in state["topics"] if topic["topic"] != "__consumer_offsets"]

    def status(self) -> str:
        response = self.s.unrecorded.call("DescribeTransactions", version=0, transactional_ids=[self.name])
        return str(only(response, "transaction_states")["transaction_state"])

    def _adopt(self, response: Message) -> None:
        if not response["error_code"] and "producer_id" in response:
            self.id, self.epoch = response["producer_id"], response["producer_epoch"]
            self.sequences = Counter()

    def _await_markers(self) -> None:
        if self.s.is_kafka:
            wait_until("the markers", lambda: not self.status().startswith("Prepare"), pause=0.002)

    def _identity(self) -> Message:
        return dict(transactional_id=self.name, producer_id=self.id, producer_epoch=self.epoch)


class ProducerV2(Producer):
    """Transactions version 2: a write adds its partition or group, and each end raises the epoch."""

    def add(self, *partitions: int) -> None:
        pass

    def add_group(self) -> None:
        pass

    def produce(self, partition: int, count: int = 1, **fields: Any) -> None:
        super().produce(partition, count, version=12)

    def commit_offset(self, partition: int, **fields: Any) -> None:
        super().commit_offset(partition, version=5, **fields)

    def end(self, commits: bool, **fields: Any) -> None:
        super().end(commits, version=5)
