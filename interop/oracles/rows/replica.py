"""A consumer's copy of a table, which it keeps by the manual's rules for records."""

import json
from collections.abc import Iterable, Mapping

import millrace

from interop.api.curl import Json
from interop.oracles.bugs import WrongResult
from interop.oracles.rows.model import Row, canonical


class Replica:
    def __init__(self) -> None:
        self.rows: dict[str, str] = {}
        # Where its reader resumes: a version, a token, or the name of a cursor, group or job.
        self.position = ""

    def apply_sdk(self, records: Iterable[millrace.Record]) -> None:
        for record in records:
            headers = {name.decode(): value.decode(errors="replace") for name, value in record.headers}
            self.apply(record.op, record.key.decode(), record.value.decode(), headers)

    def apply_event(self, event: millrace.Event, *, has_old_rows: bool) -> None:
        if isinstance(event, millrace.Reset):
            self.rows.clear()
        for key, row, old_row in event if isinstance(event, millrace.Changes) else ():
            old = self.rows.pop(str(key), None)
            if has_old_rows and canonical([old]) != canonical([text_of(old_row)]):
                raise WrongResult(f"the old row of {key} is {old_row}, and the copy had {old}")
            if (text := text_of(row)) is not None:
                self.rows[str(key)] = text

    def apply_cli(self, records: Iterable[Json]) -> None:
        for record in records:
            headers = dict(record.get("headers", []))
            self.apply(record["op"], record.get("key", ""), record.get("value", ""), headers)

    def apply_api(self, responses: Iterable[Json]) -> None:
        for response in responses:
            if response.get("deleted_streams"):
                self.rows.clear()
            for record in response["records"]:
                headers = {header["name"]: header.get("value") for header in record["headers"]}
                op = record["op"].lower().removeprefix("op_")
                self.apply(op, record.get("key", ""), record.get("value", ""), headers)

    def apply(self, op: str, key: str, value: str, headers: Mapping[str, object]) -> None:
        if op == "delete":
            self.rows.pop(key, None)
        elif op == "put" and headers.get("partial") == "columns":
            previous = self.rows.get(key, "{}")
            self.rows[key] = json.dumps(json.loads(previous) | json.loads(value))
        elif op == "put":
            self.rows[key] = value
        elif op == "truncate" or headers.get("action") == "T":
            self.rows.clear()


def text_of(row: Row | None) -> str | None:
    """The JSON of a table reader's row."""
    if row is None:
        return None
    value = row.get("value")
    return value.decode() if isinstance(value, bytes) else json.dumps(row, default=str)
