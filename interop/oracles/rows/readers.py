"""Reads all rows through each interface. To add one, decorate a function with `@reader`.

A reader that sets its replica's position gets that replica again, and resumes. Others get an empty one.
"""

import json
from collections.abc import Callable, Iterable, Mapping
from contextlib import closing
from typing import Any
from urllib.parse import urlencode
from uuid import uuid4

import millrace
from confluent_kafka import OFFSET_BEGINNING, OFFSET_STORED, KafkaError, TopicPartition

from interop.api.curl import Json
from interop.engines.flink_cluster import BATCH
from interop.harness import HANG_SECONDS, expect, wait_until
from interop.monitoring.web import fetch_json
from interop.oracles.bugs import RowsBug
from interop.oracles.rows.interfaces import CHECKPOINTS
from interop.oracles.rows.registry import Registry
from interop.oracles.rows.replica import Replica
from interop.oracles.rows.subject import Kind, Subject

# Rows, or their JSON.
Result = Iterable[object]
Reader = Callable[[Subject, Replica], Result]
READERS = Registry[Reader]()
reader = READERS.register
KAFKA_SETTINGS = {
    "auto.offset.reset": "error",
    "enable.auto.commit": False,
    "enable.partition.eof": True,
    "fetch.wait.max.ms": 10,
}


@reader(lambda subject: subject.is_typed)
def sql_select(subject: Subject, _: Replica) -> Result:
    return subject.via.sql(f'SELECT * FROM "{subject.name}"')


@reader(lambda subject: subject.is_table)
def sdk_scan(subject: Subject, _: Replica) -> Result:
    return scan(subject.via.sdk, subject.name)


@reader(lambda subject: subject.is_table)
def sdk_uncached_scan(subject: Subject, _: Replica) -> Result:
    return scan(subject.via.uncached_sdk, subject.name)


@reader()
def sdk_pull(subject: Subject, replica: Replica) -> Result:
    with subject.via.sdk.pull(subject.handle()) as pull:
        expect(not pull.trimmed_streams, "the stream is trimmed")
        while batch := pull.next_batch(HANG_SECONDS):
            replica.apply_sdk(batch.records)
    return replica.rows.values()


@reader()
def sdk_subscription(subject: Subject, replica: Replica) -> Result:
    skips_record = subject.via.bug is RowsBug.SKIPPED_RECORD and bool(replica.position)
    if not replica.position:
        replica.position = f"copy-of-{subject.name}"
        # A salvage loses even an old cursor if compaction has moved its record to a lost segment.
        if subject.via.is_salvaged and not subject.via.has_cursor(replica.position):
            subject.via.admit(replica.position)
        subject.via.sdk.unsubscribe(replica.position, subject.handle())
    return subscribe(subject, replica, skips_record=skips_record)


def has_late_consumer(subject: Subject) -> bool:
    return subject.is_table and bool(subject.late_consumer)


@reader(has_late_consumer)
def sdk_late_subscription(subject: Subject, replica: Replica) -> Result:
    start_late(subject, replica, f"copy-of-{subject.late_consumer}")
    return subscribe(subject, replica)


@reader(lambda subject: subject.is_table)
def sdk_subscription_with_resets(subject: Subject, replica: Replica) -> Result:
    sdk = subject.via.sdk
    replica.position = f"resetting-copy-of-{subject.name}"
    end = sdk.latest_version()
    with sdk.subscribe(replica.position, subject.table(), watermarks=0.05, deliver_resets=True) as feed:
        while batch := feed.next_batch(HANG_SECONDS):
            if batch.reset:
                replica.rows.clear()
            replica.apply_sdk(batch.records)
            if batch.version >= end and not batch.may_be_partial:
                feed.checkpoint(batch.version)
                break
    return replica.rows.values()


@reader(lambda subject: subject.is_table)
def table_reader(subject: Subject, replica: Replica) -> Result:
    """It stores its position, and checks the old rows against its copy."""
    consumer, position = f"reader-of-{subject.name}", replica.position or ""
    sdk = subject.via.sdk
    with sdk.read_tables(
        subject.name, consumer=consumer, resume=position, old_rows=True, once=True
    ) as events:
        for event in events:
            replica.apply_event(event, has_old_rows=True)
            if isinstance(event, millrace.Commit):
                replica.position = event.position
                events.checkpoint(event.position)
    return replica.rows.values()


@reader(lambda subject: subject.is_table)
def table_reader_in_shards(subject: Subject, _: Replica) -> Result:
    version = subject.via.sdk.latest_version()
    for index in range(2):
        shard = Replica()
        for event in subject.via.sdk.read_tables(subject.name, at=version, shard=(index, 2), once=True):
            shard.apply_event(event, has_old_rows=False)
        yield from shard.rows.values()


@reader(lambda subject: subject.is_table)
def api_table_reader(subject: Subject, replica: Replica) -> Result:
    api, tables = subject.via.api(), [subject.name]
    request = {"tables": tables, "consumer": f"api-reader-of-{subject.name}", "resume": replica.position}
    events = api.lines("read-tables", request)
    for event in events:
        if "reset_table" in event:
            replica.rows.clear()
        for row in event.get("changes", {}).get("rows", []):
            replica.apply("put" if "row" in row else "delete", row["key"], row.get("row", ""), {})
    commit = events[-1]["commit"]
    replica.position = commit["position"]
    api.call(
        "advance-cursor", {"consumer": commit["cursor"], "streams": tables, "version": commit["version"]}
    )
    return replica.rows.values()


@reader(lambda subject: subject.is_table)
def cli_table_reader(subject: Subject, replica: Replica) -> Result:
    for event in subject.via.cli_json("table", "read", subject.name):
        if event["event"] == "put":
            replica.apply("put", event["key"], event["row"], {})
    return replica.rows.values()


@reader(lambda subject: subject.is_table)
def api_scan(subject: Subject, _: Replica) -> Result:
    (result,) = subject.via.api().call("read", {"reads": [{"table": subject.name}]})["results"]
    return [row["value"] for row in result["rows"]]


@reader()
def api_pull(subject: Subject, replica: Replica) -> Result:
    pull_api(subject, replica, {})
    return replica.rows.values()


@reader()
def api_watch(subject: Subject, replica: Replica) -> Result:
    pull_api(subject, replica, {"key_prefix": "[]" if subject.is_typed else "["})
    return replica.rows.values()


@reader()
def api_resume_token(subject: Subject, replica: Replica) -> Result:
    replica.position = pull_api(subject, replica, {"resume_token": replica.position})["resume_token"]
    return replica.rows.values()


@reader()
def api_after_version(subject: Subject, replica: Replica) -> Result:
    start = {"after": replica.position} if replica.position else {}
    replica.position = pull_api(subject, replica, start)["version"]
    return replica.rows.values()


@reader(lambda subject: subject.is_table)
def cli_scan(subject: Subject, _: Replica) -> Result:
    return [row["value"] for row in subject.via.cli_json("table", "scan", subject.name)]


@reader()
def cli_pull(subject: Subject, replica: Replica) -> Result:
    replica.apply_cli(subject.via.cli_json("pull", subject.name))
    return replica.rows.values()


@reader()
def cli_new_cursor(subject: Subject, replica: Replica) -> Result:
    subject.via.admit("once")
    try:
        subject.via.cli_json("cursor", "create", subject.name, "once")
        replica.apply_cli(subject.via.cli_json("pull", subject.name, "--cursor", "once", "--yes"))
    finally:
        subject.via.sdk.unsubscribe("once", subject.handle())
    return replica.rows.values()


@reader()
def cli_after_version(subject: Subject, replica: Replica) -> Result:
    start = ["--from", replica.position] if replica.position else []
    replica.apply_cli(subject.via.cli_json("pull", subject.name, *start))
    replica.position = str(subject.via.sdk.latest_version())
    return replica.rows.values()


# The page shortens the long values of the captured table.
@reader(lambda subject: subject.is_table and not subject.is_captured)
def web_page(subject: Subject, _: Replica) -> Result:
    address = next(iter(subject.via.cluster.http.values()))
    query = {"stream": subject.name}
    while True:
        page = fetch_json(f"http://{address}/api/rows?{urlencode(query)}")
        yield from (row["value"] for row in page["rows"])
        if not page["next"]:
            return
        query["next"] = page["next"]


@reader()
def kafka_from_start(subject: Subject, replica: Replica) -> Result:
    return consume(subject, replica, OFFSET_BEGINNING)


@reader()
def kafka_group(subject: Subject, replica: Replica) -> Result:
    offset = OFFSET_STORED if replica.position else OFFSET_BEGINNING
    replica.position = subject.name
    return consume(subject, replica, offset)


@reader(has_late_consumer)
def kafka_late_group(subject: Subject, replica: Replica) -> Result:
    start_late(subject, replica, subject.late_consumer)
    return consume(subject, replica, OFFSET_STORED, {"auto.offset.reset": "earliest"})


@reader(
    lambda subject: subject.kind in (Kind.SQL_TABLE, Kind.CAPTURED_TABLE) and subject.via.flink is not None
)
def flink_query(subject: Subject, _: Replica) -> Result:
    table = ".".join(f"`{part}`" for part in subject.name.split("."))
    rows = subject.via.flink_sql(f"SELECT id, {', '.join(subject.columns)} FROM {table}", BATCH)
    return [{"id": int(id), **dict(zip(subject.columns, cells, strict=True))} for id, *cells in rows]


def has_flink_jobs(subject: Subject) -> bool:
    return subject.kind is Kind.SQL_TABLE and subject.via.flink is not None


@reader(has_flink_jobs)
def flink_job(subject: Subject, replica: Replica) -> Result:
    return copy_with_flink(subject, replica, "copy", f"SELECT * FROM {subject.name}")


@reader(has_flink_jobs)
def flink_lookup_join(subject: Subject, replica: Replica) -> Result:
    """Each row matches itself, so its match changes with it."""
    halves = " UNION ALL ".join(f"SELECT id FROM {subject.name} WHERE MOD(id, 2) = {rest}" for rest in (0, 1))
    query = f"""SELECT p.* FROM (SELECT id, PROCTIME() t FROM ({halves})) o
        JOIN {subject.name} FOR SYSTEM_TIME AS OF o.t p ON o.id = p.id"""
    return copy_with_flink(subject, replica, "lookup", query)


@reader(has_flink_jobs)
def flink_keyless_lookup_join(subject: Subject, replica: Replica) -> Result:
    """After a multi-way join, a lookup has no key to store its matches under."""
    table = subject.name
    ids = f"""SELECT a.id, PROCTIME() t FROM {table} a
        JOIN {table} b ON a.id = b.id JOIN {table} c ON a.id = c.id"""
    query = f"SELECT p.* FROM ({ids}) o JOIN {table} FOR SYSTEM_TIME AS OF o.t p ON o.id = p.id"
    settings = {**CHECKPOINTS, "table.optimizer.multi-join.enabled": "true"}
    return copy_with_flink(subject, replica, "multi_join", query, settings=settings)


@reader(has_flink_jobs)
def flink_temporal_join(subject: Subject, replica: Replica) -> Result:
    timed = f"""CREATE TEMPORARY TABLE timed (
            t TIMESTAMP_LTZ(3) METADATA FROM 'change_time', WATERMARK FOR t AS SOURCE_WATERMARK())
        WITH ('scan.idle-watermark-lag' = '100 ms') LIKE {subject.name};\n"""
    columns = ", ".join(f"p.{column}" for column in subject.columns)
    query = f"SELECT o.id, {columns} FROM timed o JOIN timed FOR SYSTEM_TIME AS OF o.t p ON o.id = p.id"
    return copy_with_flink(subject, replica, "temporal", query, timed)


def copy_with_flink(
    subject: Subject,
    replica: Replica,
    name: str,
    query: str,
    setup: str = "",
    settings: Mapping[str, object] = CHECKPOINTS,
) -> Result:
    """The job keeps running, in one of Flink's slots. It ignores new columns, so those need a new job."""
    via = subject.via
    flink = via.flink
    assert flink
    columns = ", ".join(f"{column} STRING" for column in subject.columns)
    job, target, job_columns = json.loads(replica.position) if replica.position else ("", "", "")
    if job_columns != columns:
        for running in flink.rest("jobs/overview")["jobs"]:
            if running["state"] == "RUNNING" and f"{name}_" in running["name"]:
                flink.cancel(running["jid"])
        target = f"{name}_{uuid4().hex}"
        create = f"CREATE TABLE {target} (id INT PRIMARY KEY NOT ENFORCED, {columns});\n"
        job = via.flink_sql(f"{setup}{create}INSERT INTO {target} {query}", settings)
        replica.position = json.dumps([job, target, columns])

    def has_last_write() -> bool:
        flink.state(job)
        return bool(via.sql(f"SELECT id FROM {target} WHERE id = {max(subject.model.by_id)}"))

    wait_until(f"Flink's {name} job", has_last_write, pause=0.3)
    return scan(via.sdk, target)


def start_late(subject: Subject, replica: Replica, consumer: str) -> None:
    """Its cursor or offset is lost together with the writes, so it then looks like a new consumer."""
    if replica.position != consumer:
        subject.via.admit(consumer)
        replica.position = consumer
        replica.rows.clear()


def subscribe(subject: Subject, replica: Replica, *, skips_record: bool = False) -> Result:
    sdk = subject.via.sdk
    end = sdk.latest_version()
    with sdk.subscribe(replica.position, subject.handle(), watermarks=0.05) as subscription:
        expect(not subscription.trimmed_streams, "the stream is trimmed")
        while batch := subscription.next_batch(HANG_SECONDS):
            if batch.deleted:
                replica.rows.clear()
            if skips_record and batch.records:
                del batch.records[0]
                skips_record = False
            replica.apply_sdk(batch.records)
            if batch.version >= end and not batch.may_be_partial:
                subscription.checkpoint(batch.version)
                break
    return replica.rows.values()


def scan(database: millrace.Database, name: str) -> Result:
    table = database.table(name, create=False)
    return [value for _, value in database.run(lambda transaction: transaction.scan(table))]


def pull_api(subject: Subject, replica: Replica, options: Json) -> Json:
    """Returns the last response."""
    responses = subject.via.api().lines("pull", {"streams": [subject.name], **options})
    expect(responses[-1]["done"], "the pull was interrupted")
    replica.apply_api(responses)
    return responses[-1]


def consume(subject: Subject, replica: Replica, offset: int, settings: Json | None = None) -> Result:
    """As any consumer of a compacted topic: a key has its last value, and null deletes it."""
    settings = {**KAFKA_SETTINGS, "group.id": replica.position or subject.name, **(settings or {})}
    with closing(subject.via.kafka(subject.name).consumer(settings)) as consumer:
        # Otherwise librdkafka waits for its next metadata refresh.
        consumer.list_topics(subject.name, HANG_SECONDS)
        consumer.assign([TopicPartition(subject.name, 0, offset)])
        while True:
            message: Any = consumer.poll(HANG_SECONDS)
            expect(message is not None, "timed out before the end of the topic")
            if message.error():
                break
            if message.key() is not None:
                op = "delete" if message.value() is None else "put"
                replica.apply(op, message.key().decode(), (message.value() or b"").decode(), {})
        expect(message.error().code() == KafkaError._PARTITION_EOF, str(message.error()))
        if replica.position:
            consumer.commit(offsets=[TopicPartition(subject.name, 0, message.offset())], asynchronous=False)
    return replica.rows.values()
