"""Typed tables, and the table reader."""

import asyncio
import json
import socket
from contextlib import closing
from datetime import date, datetime, time, timezone
from decimal import Decimal
from http.client import HTTPConnection
from uuid import UUID

import duckdb
import pytest

import millrace
from conftest import Node, fails

COLUMNS = "k int primary key, n int"


@pytest.fixture(scope="module")
def node():
    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = "{}:{}".format(*probe.getsockname())
    with Node("--api", address) as node:
        node.api = address
        yield node


def transact(node, key, tables, **more):
    writes = [{"table": it, "key": f"[{key}]", "value": json.dumps({"k": key, "n": 1})} for it in tables]
    status = 503
    while status == 503:
        with closing(HTTPConnection(node.api)) as http:
            body = json.dumps({"writes": writes, **more})
            http.request("POST", "/v1/transact", body, {"content-type": "application/json"})
            status = http.getresponse().status
    assert status == 200


def test_a_row_must_fit_the_latest_schema(db):
    table = db.table("grown", columns=COLUMNS)
    with pytest.raises(millrace.Error, match='column "m" does not exist'):
        db.run(lambda tx: tx.put(table, "[1]", '{"k": 1, "m": ""}'))
    db.set_schema(table, f"{COLUMNS}, m text")
    db.run(lambda tx: tx.put(table, "[1]", '{"k": 1, "m": ""}'))
    assert [column.name for column in db.schema(table).columns] == ["k", "n", "m"]


def test_a_split_transaction_has_one_commit(node, db):
    names = ["credits", "debits"]
    tables = [db.table(name, columns=COLUMNS) for name in names]
    transact(node, 1, names)
    with db.read_tables(names, old_rows=True) as reader:
        assert next_commit(reader) == [(name, (1,), {"k": 1, "n": 1}, None) for name in names]
        transact(node, 2, names[:1], part={"writer": "w", "streams": names})
        inside = db.latest_version()
        with fails("timed_out"):
            reader.next_event(0.3)
        transact(node, 2, names[1:], part={"writer": "w", "streams": names, "is_last": True})
        db.run(lambda tx: tx.delete(tables[0], "[1]"))
        assert next_commit(reader) == [(name, (2,), {"k": 2, "n": 1}, None) for name in names]
        assert next_commit(reader) == [("credits", (1,), None, {"k": 1, "n": 1})]
    assert len(next_commit(db.read_tables(names, at=inside))) == 4


@pytest.mark.parametrize(
    ("kind", "stored", "value", "in_duckdb"),
    [
        ("boolean", "true", True, "true"),
        ("smallint", "-7", -7, "-7"),
        ("integer", '"70"', 70, "70"),
        ("bigint", "9223372036854775807", 2**63 - 1, "9223372036854775807"),
        ("decimal(38,2)", "-1200.50", Decimal("-1200.50"), "-1200.50"),
        ("decimal(5,3)", "0.00", Decimal(0), "0.000"),
        ("decimal(9,0)", "12e5", Decimal(1200000), "1200000"),
        ("decimal", "0.10", Decimal("0.10"), "0.10"),
        ("text", r'"\u00e9\"\n"', 'é"\n', 'é"\n'),
        ("bytes", r'"\\x00ff"', b"\0\xff", r"\x00\xFF"),
        ("date", '"0001-01-02"', date(1, 1, 2), "0001-01-02"),
        ("date", '"-infinity"', "-infinity", "-infinity"),
        ("time", '"23:59:59.000001"', time(23, 59, 59, 1), "23:59:59.000001"),
        ("timestamp", '"1969-12-31 01:02:03.5"', datetime(1969, 12, 31, 1, 2, 3, 500000), None),
        ("timestamptz", '"2026-03-01T01:00:00+01:00"', datetime(2026, 3, 1, tzinfo=timezone.utc), None),
        ("uuid", f'"{str(UUID(int=10)).upper()}"', UUID(int=10), str(UUID(int=10)).upper()),
        ("real", "0.5", 0.5, "0.5"),
        ("double", '"-Infinity"', float("-inf"), "-inf"),
        ("json", r'"{\"a\": 1}"', '{"a": 1}', '{"a": 1}'),
    ],
)
def test_values_and_keys_are_decoded(db, table, kind, stored, value, in_duckdb):
    is_key = kind not in ("real", "double", "json")
    key = f"k {kind}" if is_key else "k int"
    typed = db.table(f"typed-{table.name}", columns=f"{key} primary key, v {kind}, missing {kind}")
    key = stored if is_key else "1"
    db.run(lambda tx: tx.put(typed, f"[{key}]", f'{{"v": {stored}, "k": {key}}}'))
    reset, changes, _ = db.read_tables(typed, once=True)
    assert reset.columns.columns == ("k", "v", "missing") and not reset.columns
    (change,) = changes
    assert change.row == {"k": change.key[0], "v": value, "missing": None}
    assert type(change.row["v"]) is type(value)

    duck = duckdb.connect()
    duck.register("ks", changes.keys).register("rs", changes.rows)
    shown = "epoch_us(v)" if in_duckdb is None else "v::TEXT"
    expected = in_duckdb or int(value.replace(tzinfo=timezone.utc).timestamp() * 1e6)
    assert duck.sql(f"SELECT {shown}, missing FROM rs NATURAL JOIN ks").fetchall() == [(expected, None)]


def test_a_table_without_types_has_bytes_also_in_asyncio(node, db, table):
    db.run(lambda tx: tx.put(table, b"\xff", ""))

    async def read():
        async with await node.connect(millrace.aio) as db:
            return [event async for event in await db.read_tables(table.name, once=True)]

    _, changes, _ = asyncio.run(read())
    assert list(changes.rows) == [{"key": b"\xff", "value": b""}]
    assert duckdb.from_arrow(changes.rows).fetchall() == [(b"\xff", b"")]


def next_commit(reader):
    changes = []
    while not isinstance(event := next(reader), millrace.Commit):
        if isinstance(event, millrace.Changes):
            changes += [(event.table, *change) for change in event]
    return changes
