"""The events of one stream or table. To add one, decorate a function with `@event`, and update the model."""

import json
from collections.abc import Callable
from datetime import timedelta
from itertools import islice

import millrace

from interop.harness import expect, wait_until
from interop.oracles.bugs import WrongResult
from interop.oracles.rows.interfaces import COMMIT_BYTES_MAX
from interop.oracles.rows.model import canonical, key_of
from interop.oracles.rows.registry import Registry
from interop.oracles.rows.replica import Replica
from interop.oracles.rows.subject import IDS, Kind, Subject
from interop.oracles.rows.threads import concurrently
from interop.oracles.rows.writers import WRITERS, encode, produce_in_transaction

Event = Callable[[Subject], None]
EVENTS = Registry[Event]()
event = EVENTS.register
RANGE_IDS = 6
TTL_MS = 100
DRAFT_COUNT = 10
HOT_SESSIONS = 8
HOT_UPDATES = 4
# PostgreSQL stores such a value out of line, and omits it from an update that does not change it.
TOAST_BYTES = 4000


def events_of(subject: Subject) -> list[Event]:
    events = EVENTS.of(subject)
    return subject.random.sample(events, len(events))


@event(lambda subject: subject.accepts_keys and subject.is_table)
def race(subject: Subject) -> None:
    """All writers put one key at once. Any may win, but the same one for every reader."""
    id = next(subject.unique_ids)
    rows = {write: subject.new_row(id) for write in WRITERS.of(subject)}
    concurrently(rows, lambda write: write(subject, {id: rows[write]}))
    winner = json.loads(get(subject, id) or "null")
    if winner not in rows.values():
        raise WrongResult(f"no writer has written {winner}")
    subject.model.apply({id: winner})


@event(lambda subject: subject.accepts_keys and subject.is_table)
def delete_range(subject: Subject) -> None:
    via = subject.via
    table = subject.table()
    deletes: list[Callable[[str, str], object]] = [
        lambda begin, end: via.sdk.run(lambda transaction: transaction.delete_range(table, begin, end)),
        lambda begin, end: via.transact(writes=[dict(table=table.name, begin=begin, end=end, delete=True)]),
        lambda begin, end: via.cluster.cli("table", "delete-range", table.name, "--from", begin, "--to", end),
    ]
    for delete in deletes:
        ids = random_range(subject)
        delete(key_of(ids.start), key_of(ids.stop))
        subject.model.apply(dict.fromkeys(ids))


@event(lambda subject: subject.accepts_keys and subject.is_table)
def expire(subject: Subject) -> None:
    via = subject.via
    table = subject.table()
    ttl = timedelta(milliseconds=TTL_MS)
    puts: list[Callable[[str, str], object]] = [
        lambda key, value: via.sdk.run(lambda transaction: transaction.put(table, key, value, ttl=ttl)),
        lambda key, value: via.transact(writes=[dict(table=table.name, key=key, value=value, ttl_ms=TTL_MS)]),
        lambda key, value: via.cluster.cli("table", "put", table.name, key, value, "--ttl", f"{TTL_MS}ms"),
    ]
    ids = subject.random.sample(IDS, len(puts))
    for put, id in zip(puts, ids, strict=True):
        put(key_of(id), json.dumps(subject.new_row(id)))
    wait_until("the rows to expire", lambda: not any(get(subject, id) for id in ids), pause=0.2)
    subject.model.apply(dict.fromkeys(ids))


@event(lambda subject: subject.kind is Kind.UNTYPED_TABLE)
def add(subject: Subject) -> None:
    via = subject.via
    id = next(subject.unique_ids)
    adds: list[Callable[[int], object]] = [
        lambda amount: via.sdk.add(subject.table(), key_of(id), amount),
        lambda amount: via.transact(writes=[dict(table=subject.name, key=key_of(id), add=amount)]),
        lambda amount: via.cluster.cli("table", "add", subject.name, key_of(id), amount),
    ]
    amounts = {call: subject.random.randrange(1, 1000) for call in adds}
    concurrently(adds, lambda call: call(amounts[call]))
    subject.model.by_id[id] = sum(amounts.values())


@event(lambda subject: not subject.is_typed)
def import_file(subject: Subject) -> None:
    rows = {id: subject.new_row(id) | {"key": key_of(id)} for id in random_range(subject)}
    file = subject.via.context.subdirectory("import") / "rows.jsonl"
    file.write_text("".join(f"{json.dumps(row)}\n" for row in rows.values()))
    subject.via.cluster.cli("import", file, "--stream", subject.name, "--key", "key", "--put", "--overwrite")
    subject.model.apply(rows)


@event(lambda subject: subject.is_typed and not subject.is_captured)
def import_csv(subject: Subject) -> None:
    """The ids are new, because a table without a key would get a second row."""
    rows = {id: subject.new_row(id) for id in islice(subject.unique_ids, RANGE_IDS)}
    lines = [["id", *subject.columns], *(row.values() for row in rows.values())]
    text = "".join(",".join(map(str, line)) + "\n" for line in lines)
    subject.via.cluster.cli("import", "-", "--stream", subject.name, "--overwrite", stdin=text)
    subject.model.apply(rows)


@event(lambda subject: subject.is_typed)
def update(subject: Subject) -> None:
    """Changes a column in several rows, and then one row's key."""
    rows = subject.model.select(IDS)
    first = subject.random.choice(list(rows))
    text = subject.new_text()
    subject.execute(f"UPDATE {subject.name} SET v = '{text}' WHERE id >= {first} AND id < {IDS.stop}")
    subject.model.apply({id: row | {"v": text} for id, row in rows.items() if id >= first})
    change_id(subject, first)


@event(lambda subject: subject.kind in (Kind.TYPED_TABLE, Kind.SQL_TABLE))
def hot_row(subject: Subject) -> None:
    """Sessions update one row until some of them have committed in one version."""
    via, id = subject.via, next(subject.unique_ids)
    row = {"id": id, "v": subject.new_text()}
    subject.execute(f"INSERT INTO {subject.name} (id, v) VALUES ({id}, '{row['v']}')")

    def update(_: int) -> None:
        via.sql(f"UPDATE {subject.name} SET v = v || '+' WHERE id = {id}", times=HOT_UPDATES)

    def shares_a_version() -> bool:
        before = via.sdk.latest_version()
        concurrently(range(HOT_SESSIONS), update)
        row["v"] = f"{row['v']}{'+' * HOT_SESSIONS * HOT_UPDATES}"
        with via.sdk.pull(subject.table(), after=before) as pull:
            return any(len({record.transaction for record in batch.records}) > 1 for batch in pull)

    wait_until("transactions to commit together", shares_a_version)
    subject.model.apply({id: row})


@event(lambda subject: subject.is_typed and subject.accepts_keys)
def large_kafka_transaction(subject: Subject) -> None:
    """It overwrites one row until it takes several commits. A table reader must join them."""
    sdk, id = subject.via.sdk, next(subject.unique_ids)
    drafts = encode({id: {"id": id, "v": "x" * (COMMIT_BYTES_MAX // DRAFT_COUNT)}}) * DRAFT_COUNT
    writes = {id: subject.new_row(id)}
    before = sdk.latest_version()
    produce_in_transaction(subject, drafts + encode(writes))
    subject.model.apply(writes)
    with sdk.pull(subject.table(), after=before) as pull:
        expect(len(list(pull)) > 1, "the transaction has taken only one commit")
    copy, committed = Replica(), []
    for read in sdk.read_tables(subject.name, after=before, once=True):
        copy.apply_event(read, has_old_rows=False)
        if isinstance(read, millrace.Commit) and copy.rows:
            committed.append(canonical(copy.rows.values()))
    if not committed or any(rows != canonical(writes.values()) for rows in committed):
        raise WrongResult(f"a table reader has not committed the whole transaction: {committed!s:.200}")


@event(lambda subject: subject.is_captured)
def partial_put(subject: Subject) -> None:
    id = next(subject.unique_ids)
    text = subject.random.randbytes(TOAST_BYTES).hex()
    subject.execute(f"INSERT INTO {subject.name} (id, v) VALUES ({id}, '{text}')")
    subject.execute(f"UPDATE {subject.name} SET id = id WHERE id = {id}")
    subject.model.apply({id: {"id": id, "v": text}})


@event(lambda subject: subject.is_typed)
def truncate(subject: Subject) -> None:
    subject.execute(f"TRUNCATE {subject.name}")
    subject.model.by_id.clear()


@event(lambda subject: subject.is_typed)
def add_column(subject: Subject) -> None:
    subject.columns.append(f"c{len(subject.columns)}")
    subject.execute(f"ALTER TABLE {subject.name} ADD COLUMN {subject.columns[-1]} text")


@event(lambda subject: subject.kind is Kind.KEYLESS_TABLE)
def add_primary_key(subject: Subject) -> None:
    subject.execute(f"ALTER TABLE {subject.name} ADD PRIMARY KEY (id)")
    subject.accepts_keys = True


@event(lambda subject: not subject.is_captured)
def recreate(subject: Subject) -> None:
    if subject.is_typed:
        subject.execute(f"DROP TABLE {subject.name}")
    else:
        subject.via.cluster.cli("stream", "delete", subject.name, "--force", "--yes")
    subject.create()


@event(lambda subject: subject.kind is not Kind.STREAM)
def compact(subject: Subject) -> None:
    subject.via.cluster.cli("stream", "compact", subject.name, "--yes")
    wait_until("the trim", lambda: subject.via.sdk.offsets(subject.handle()).start, pause=0.2)


def change_id(subject: Subject, old: int) -> None:
    new = next(subject.unique_ids)
    subject.execute(f"UPDATE {subject.name} SET id = {new} WHERE id = {old}")
    subject.model.apply({old: None, new: subject.model.select([old])[old] | {"id": new}})


def random_range(subject: Subject) -> range:
    start = subject.random.choice(IDS[:-RANGE_IDS])
    return range(start, start + RANGE_IDS)


def get(subject: Subject, id: int) -> bytes | None:
    table = subject.table()
    return subject.via.sdk.run(lambda transaction: transaction.get(table, key_of(id)))
