"""Runs a list-append transaction through each interface. A new one needs a `Client` in `connect_all`."""

import json
from abc import ABC, abstractmethod
from contextlib import closing
from http.client import HTTPConnection, HTTPException
from random import Random
from uuid import uuid4

import millrace
import psycopg

from interop.api.curl import Json
from interop.harness import expect
from interop.millrace import Millrace
from interop.oracles.bugs import OrderBug
from interop.oracles.order.history import Append, Key, Lists, Outcome, Read, Transaction
from interop.oracles.order.tables import TABLES, decode_list, decode_row, encode_key, encode_row
from interop.oracles.sdk import Sdk
from interop.sql.frontend import RETRYABLE_STATES, Connection, Frontend

# Short, so that faults cause unknown outcomes. A timeout fails no check.
TIMEOUT_SECONDS = 5
SAVEPOINT_FRACTION = 0.1
HOT_ROW_SESSIONS = 4
READER = "table reader"
# A lost connection has no SQLSTATE.
UNKNOWN_STATES = ("08007", None)


def connect_all(
    cluster: Millrace, frontends: list[Frontend], sdks: list[Sdk], bug: OrderBug | None
) -> list["Client"]:
    """Frontends and SDK connections have two clients each, which share their caches."""
    return [
        *(SqlClient(frontend) for frontend in frontends * 2),
        *(HotRowClient(frontends[0]) for _ in range(HOT_ROW_SESSIONS)),
        *(ApiClient(cluster, index, bug) for index in range(len(cluster.api))),
        ReaderClient(cluster, 0, bug),
        *(SdkClient(sdk, bug) for sdk in sdks * 2),
    ]


class Client(ABC):
    interface: str

    def choose(self, first_key: Key, operations: list[Append | Read]) -> list[Append | Read]:
        """Its next transaction, from random operations and the first of the active keys."""
        return operations

    @abstractmethod
    def execute(self, transaction: Transaction, random: Random) -> Outcome:
        """Fills in the reads and any error. ABORTED needs the manual's promise that nothing is stored."""


class SqlClient(Client):
    interface = "SQL"

    def __init__(self, frontend: Frontend) -> None:
        self.frontend = frontend
        self.session: Connection | None = None

    def execute(self, transaction: Transaction, random: Random) -> Outcome:
        may_commit = False
        try:
            self.session = self.session or self.frontend.connect()
            if len(transaction.operations) == 1:
                may_commit = True
                self._apply(self.session, transaction.operations[0], random)
                return Outcome.COMMITTED
            self.session.execute("BEGIN")
            for operation in transaction.operations:
                if random.random() < SAVEPOINT_FRACTION:
                    self.session.execute("SAVEPOINT undone")
                    self._apply(self.session, Append(operation.key, -1), random)
                    self.session.execute("ROLLBACK TO undone")
                self._apply(self.session, operation, random)
            may_commit = True
            self.session.execute("COMMIT")
            return Outcome.COMMITTED
        except psycopg.Error as error:
            expect_transient(error)
            transaction.error = error.sqlstate or "disconnected"
            if self.session:
                self.session.close()
            self.session = None
            return Outcome.UNKNOWN if may_commit and error.sqlstate in UNKNOWN_STATES else Outcome.ABORTED

    def _apply(self, session: Connection, operation: Append | Read, random: Random) -> None:
        table, id = operation.key
        if isinstance(operation, Append):
            conflict = f"ON CONFLICT (id) DO UPDATE SET list = {table}.list || excluded.list"
            insert = f"INSERT INTO {table} (id, list) VALUES (%s, %s) {conflict}"
            session.execute(insert, (id, f" {operation.element}"))
        else:
            condition = random.choice([f"id = {id}", f"id BETWEEN {id} AND {id + 1}"])
            rows = session.execute(f"SELECT id, list FROM {table} WHERE {condition}")
            operation.elements = decode_list(" ".join(text for found, text in rows if found == id))


class HotRowClient(SqlClient):
    """Several on one frontend append to the same row, so they wait for each other and commit together."""

    def choose(self, first_key: Key, operations: list[Append | Read]) -> list[Append | Read]:
        appends = [Append(first_key, each.element) for each in operations if isinstance(each, Append)]
        return [*appends] or [Read(first_key)]


class ApiClient(Client):
    interface = "API"

    def __init__(self, cluster: Millrace, index: int, bug: OrderBug | None) -> None:
        self.cluster = cluster
        self.index = index
        self.bug = bug
        self.snapshot: Json = {}

    @property
    def address(self) -> str:
        """It can change when a host is replaced, and a restore leaves one node."""
        addresses = list(self.cluster.api.values())
        return addresses[self.index % len(addresses)]

    def execute(self, transaction: Transaction, random: Random) -> Outcome:
        if self.bug is not OrderBug.STALE_READ or transaction.appends:
            self.snapshot = {}
        keys = sorted({operation.key for operation in transaction.operations})
        results: list[Json] = []
        for group in random.choice([[keys], [[key] for key in keys]]):
            response = post(self.address, "read", {"reads": list(map(selector, group)), **self.snapshot})
            if "error" in response:
                transaction.error = response["error"]["code"]
                return Outcome.ABORTED
            results += response["results"]
            self.snapshot = {"version": response["version"]}
        rows = {key: row for key, result in zip(keys, results, strict=True) for row in result["rows"]}
        writes = self._apply(transaction, {key: decode_row(row["value"]) for key, row in rows.items()})
        if not writes:
            return Outcome.COMMITTED
        if random.getrandbits(1):
            ranges = [each for result in results for each in result["ranges"]]
            request = {"read_version": self.snapshot["version"], "ranges": ranges, "writes": writes}
            return self._write(transaction, "commit", request, random)
        conditions = [
            selector(key) | ({"position": rows[key]["position"]} if key in rows else {"exists": False})
            for key in keys
        ]
        return self._write(transaction, "transact", {"conditions": conditions, "writes": writes}, random)

    def _apply(self, transaction: Transaction, lists: Lists) -> list[Json]:
        for operation in transaction.operations:
            elements = lists.get(operation.key, [])
            if isinstance(operation, Append):
                lists[operation.key] = [*elements, operation.element]
            else:
                operation.elements = elements
        written = sorted({append.key for append in transaction.appends})
        return [selector(key) | {"value": encode_row(key, lists[key])} for key in written]

    def _write(self, transaction: Transaction, method: str, request: Json, random: Random) -> Outcome:
        """Half of the requests have an id, and are repeated on each node until one responds."""
        addresses = [self.address]
        if random.getrandbits(1):
            request["request_id"] = str(uuid4())
            addresses += self.cluster.api.values()
        outcome = Outcome.ABORTED
        for address in addresses:
            response = post(address, method, request)
            if "error" not in response:
                return Outcome.COMMITTED if response["committed"] else Outcome.ABORTED
            transaction.error = response["error"]["code"]
            # A later error says nothing about this attempt.
            if response["error"]["outcome_unknown"]:
                outcome = Outcome.UNKNOWN
        return outcome


class ReaderClient(ApiClient):
    """Answers a transaction without appends from its copy, once a table reader has updated that."""

    def __init__(self, cluster: Millrace, index: int, bug: OrderBug | None) -> None:
        super().__init__(cluster, index, bug)
        self.position = ""
        self.copy: dict[str, dict[str, str | None]] = {}

    def execute(self, transaction: Transaction, random: Random) -> Outcome:
        if transaction.appends:
            return super().execute(transaction, random)
        request = {"tables": list(TABLES), "resume": self.position, "merge": bool(random.getrandbits(1))}
        events = post_lines(self.address, "read-tables", request)
        last = events[-1] if events else {}
        if not last.get("commit", {}).get("done"):
            transaction.error = last.get("error", {}).get("code", "interrupted")
            self.position = ""
            return Outcome.ABORTED
        for event in events:
            if reset := event.get("reset_table"):
                self.copy[reset["table"]] = {}
            if changes := event.get("changes"):
                self.copy[changes["table"]].update((row["key"], row.get("row")) for row in changes["rows"])
        self.position = last["commit"]["position"]
        transaction.interface = READER
        keys = {operation.key for operation in transaction.operations}
        self._apply(transaction, {key: decode_row(self.copy[key.table].get(encode_key(key))) for key in keys})
        return Outcome.COMMITTED


class SdkClient(Client):
    interface = "SDK"

    def __init__(self, sdk: Sdk, bug: OrderBug | None) -> None:
        self.sdk = sdk
        self.database = sdk.database
        self.bug = bug
        self.tables: dict[str, millrace.Table] = {}

    def execute(self, transaction: Transaction, random: Random) -> Outcome:
        try:
            for name in {operation.key.table for operation in transaction.operations} - self.tables.keys():
                self.tables[name] = self.database.table(name, create=False)
            self.database.run(lambda attempt: self._apply(attempt, transaction))
        except millrace.Error as error:
            transaction.error = error.name
            # A table or the connection may have been replaced.
            self.database = self.sdk.database
            self.tables.clear()
            return Outcome.UNKNOWN if isinstance(error, millrace.OutcomeUnknownError) else Outcome.ABORTED
        return Outcome.COMMITTED

    def _apply(self, attempt: millrace.Transaction, transaction: Transaction) -> None:
        for operation in transaction.operations:
            table = self.tables[operation.key.table]
            key = encode_key(operation.key)
            if isinstance(operation, Append):
                row = attempt.get(table, key, snapshot=self.bug is OrderBug.LOST_UPDATE)
                attempt.put(table, key, encode_row(operation.key, [*decode_row(row), operation.element]))
            else:
                row = attempt.get(table, key, snapshot=self.bug is OrderBug.WRITE_SKEW)
                operation.elements = decode_row(row)


def expect_transient(error: psycopg.Error) -> None:
    expect(
        error.sqlstate in RETRYABLE_STATES + UNKNOWN_STATES, f"SQL has failed with {error.sqlstate}: {error}"
    )


def selector(key: Key) -> Json:
    return {"table": key.table, "key": encode_key(key)}


def post(address: str, method: str, request: Json) -> Json:
    (response,) = post_lines(address, method, request)
    return response


def post_lines(address: str, method: str, request: Json) -> list[Json]:
    """One attempt. Starting curl would take long enough to hide a stale read."""
    try:
        with closing(HTTPConnection(address, timeout=TIMEOUT_SECONDS)) as http:
            http.request("POST", f"/v1/{method}", json.dumps(request), {"Content-Type": "application/json"})
            return [json.loads(line) for line in http.getresponse().read().splitlines()]
    except (OSError, HTTPException) as error:
        is_sent = not isinstance(error, ConnectionRefusedError)
        return [{"error": {"code": type(error).__name__, "outcome_unknown": is_sent}}]
