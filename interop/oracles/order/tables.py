"""The tables, and how their rows hold lists: as text, so that SQL can append without a read by its client."""

import json

import millrace

from interop.oracles.order.history import Key, Lists

RELOADED = "reloaded"
# Each table's weight among the operations. A reload conflicts with every write, and must sometimes win.
TABLES = {"red": 8, "blue": 8, RELOADED: 1}
COLUMNS = "id int primary key, list text"


def read_all(database: millrace.Database) -> Lists:
    """All lists, as of one version."""
    tables = [database.table(name, create=False) for name in TABLES]
    return database.run(
        lambda attempt: {
            Key(table.name, json.loads(key)[0]): decode_row(row)
            for table in tables
            for key, row in attempt.scan(table)
        }
    )


def encode_key(key: Key) -> str:
    return json.dumps([key.id])


def encode_row(key: Key, elements: list[int]) -> str:
    return json.dumps({"id": key.id, "list": " ".join(map(str, elements))})


def decode_row(row: str | bytes | None) -> list[int]:
    return [] if row is None else decode_list(json.loads(row)["list"])


def decode_list(text: str) -> list[int]:
    return [int(word) for word in text.split()]
