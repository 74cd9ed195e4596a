"""The API's JSON form, through curl."""

import json
import subprocess
from collections.abc import Sequence
from itertools import cycle
from typing import Any

from interop.harness import expect, wait_until

Json = dict[str, Any]
COMMAND = ("curl", "--silent", "--noproxy", "*", "--max-time", "40", "--json", "@-")


class Curl:
    """Sends the same request to one node after another, until one responds."""

    def __init__(self, addresses: Sequence[str]) -> None:
        self.addresses = addresses

    def call(self, method: str, request: Json) -> Json:
        (response,) = self.lines(method, request)
        return response

    def lines(self, method: str, request: Json) -> list[Json]:
        addresses = cycle(self.addresses)
        return wait_until(f"a response to {method}", lambda: attempt(next(addresses), method, request))

    def starting_at(self, index: int) -> "Curl":
        index %= len(self.addresses)
        return Curl([*self.addresses[index:], *self.addresses[:index]])


def attempt(address: str, method: str, request: Json) -> list[Json] | None:
    url = f"http://{address}/v1/{method}"
    done = subprocess.run([*COMMAND, url], input=json.dumps(request), capture_output=True, text=True)
    expect(done.returncode != 2, f"curl 7.82 or later is needed: {done.stderr}")
    if done.returncode:
        return None
    responses = [json.loads(line) for line in done.stdout.splitlines()]
    if error := responses[-1].get("error"):
        expect(error["retryable"] or error["outcome_unknown"], f"{method} {request!s:.500}: {error}")
        return None
    return responses
