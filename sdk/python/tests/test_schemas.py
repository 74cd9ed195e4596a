"""Typed tables, and the manual's example that feeds DuckDB."""

import json
import socket
from contextlib import closing
from http.client import HTTPConnection

import pytest

import millrace
from conftest import Node
from test_docs import examples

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


def test_duckdb_sees_only_whole_transactions(node, db, python):
    names = ["credits", "debits"]
    tables = [db.table(name, columns=COLUMNS) for name in names]
    transact(node, 1, names)
    for name in names:
        transact(node, 2, [name], part={"writer": "w", "streams": names, "is_last": name == names[-1]})
    db.run(lambda tx: [tx.delete(table, "[1]") for table in tables])
    lines = (line.strip() for line in python(examples("docs/src/schemas.md")).stdout if line != "[]\n")
    for total in (1, 2, 1):
        assert next(lines) == str([(name, total) for name in names])
