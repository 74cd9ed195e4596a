"""The API's largest calls, and its most calls at once."""

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection, HTTPResponse

from interop.harness import HANG_SECONDS, Failure, expect, wait_until
from interop.millrace import Millrace

HEADERS = {"Content-Type": "application/json"}


def connect(cluster: Millrace, count: int) -> None:
    """Each connection has a call open before any response is read."""
    call(cluster, "create-stream", {"name": "calls"})
    body = json.dumps({"appends": [{"stream": "calls", "value": "x"}]})
    with ExitStack() as stack:
        connections = [stack.enter_context(open_connection(cluster)) for _ in range(count)]
        for connection in connections:
            connection.request("POST", "/v1/append", body, HEADERS)
        for connection in connections:
            with connection.getresponse() as response:
                expect(response.status == 200, f"append: {response.read()!r}")


def append_items(cluster: Millrace) -> None:
    call(cluster, "append", {"appends": [{"stream": "events", "value": "x" * 190}] * 199_990})


def delete_range(cluster: Millrace) -> None:
    # The longest keys come before it, and would not fit the transaction.
    write = {"table": "rows", "begin": "00000001", "delete": True, "limit": 100_000}
    call(cluster, "transact", {"writes": [write]})


def read_tables(cluster: Millrace) -> None:
    def read(index: int) -> None:
        request = {"tables": ["keys"], "old_rows": True, "shard_index": index, "shard_count": 128}
        wait_until("a table reader", lambda: try_call(cluster, "read-tables", request), 1, 5 * HANG_SECONDS)

    with ThreadPoolExecutor(128) as pool:
        list(pool.map(read, range(128)))


def stall_pulls(cluster: Millrace) -> None:
    """One principal gets half of a node's pulls. Nobody reads their responses."""
    call(cluster, "create-stream", {"name": "unread"})
    with ExitStack() as connections:
        for _ in range(512):
            send(connections, cluster, "pull", {"streams": ["unread"], "follow": True})
        for _ in range(20):
            call(cluster, "append", {"appends": [{"stream": "unread", "value": "x" * 500_000}]})


def try_call(cluster: Millrace, method: str, request: object) -> bool:
    try:
        call(cluster, method, request)
    except Failure as error:
        if "overloaded" not in str(error):
            raise
        return False
    return True


def call(cluster: Millrace, method: str, request: object) -> None:
    with ExitStack() as connections:
        last = send(connections, cluster, method, request).read().splitlines()[-1]
        expect("error" not in json.loads(last), f"{method}: {last[:500]!r}")


def send(connections: ExitStack, cluster: Millrace, method: str, request: object) -> HTTPResponse:
    connection = connections.enter_context(open_connection(cluster))
    connection.request("POST", f"/v1/{method}", json.dumps(request), HEADERS)
    response = connections.enter_context(connection.getresponse())
    if response.status != 200:
        raise Failure(f"{method}: {response.read().decode()}")
    return response


def open_connection(cluster: Millrace) -> closing[HTTPConnection]:
    return closing(HTTPConnection(cluster.api[1], timeout=HANG_SECONDS))
