"""Makes transfers, and records them in the format of tests/porcupine."""

import random
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from time import monotonic_ns

from interop.api.curl import Curl, Json
from interop.api.transfers import (
    TABLE,
    CurlClient,
    Outcome,
    Program,
    Transfer,
    balance,
    gets,
    puts,
    ranges_of,
    values_of,
)
from interop.harness import expect

ACCOUNTS = 16
OPENING_BALANCE = 1000
RACED_FRACTION = 0.25


class Round:
    """Transfers between its own accounts, so that Porcupine can check it alone."""

    def __init__(self, number: int, curl: Curl) -> None:
        self.number, self.curl = number, curl
        self.keys = [f"{number}-{account}" for account in range(ACCOUNTS)]
        self.history: list[Json] = []
        # Each with the operation of its write, which `finish` describes.
        self.transfers: list[tuple[Transfer, Json]] = []
        opening = dict.fromkeys(self.keys, f"{OPENING_BALANCE}:opened")
        with self._operation() as operation:
            curl.call("transact", {"request_id": f"open-{number}", "writes": puts(opening)})
        operation |= steps([], [], opening)
        self.ranges = ranges_of(self._audit())

    def transfer(self, client: CurlClient | Program, method: str, name: str) -> Transfer:
        transfer = Transfer(
            f"{self.number}-{name}", method, random.sample(self.keys, 2), random.randint(1, 9)
        )
        if method == "run":
            assert isinstance(client, Program)
            with self._operation() as write:
                transfer.before = client.run(transfer)
        else:
            with self._operation() as read:
                transfer.read_version, *transfer.before = client.read(transfer.keys)
            read |= steps(transfer.keys, transfer.before, {})
            nodes = range(len(self.curl.addresses) if random.random() < RACED_FRACTION else 0)
            with ThreadPoolExecutor() as pool, self._operation() as write:
                copies = [pool.submit(self._resend, transfer, node) for node in nodes]
                transfer.outcomes.append(client.write(transfer))
            transfer.outcomes += [Outcome.of(copy.result()) for copy in copies]
        self.transfers.append((transfer, write))
        return transfer

    def finish(self) -> None:
        """Sends every request once more, compares the outcomes of each id, and completes the history."""
        for index, (transfer, write) in enumerate(self.transfers):
            seen = transfer.before
            if transfer.method != "run":
                response = self._resend(transfer, index)
                expect_one_outcome(transfer, Outcome.of(response))
                if transfer.method == "transact":
                    seen = values_of(response)
                    expect(transfer.committed == (seen == transfer.before), f"{transfer} saw {seen}")
            write |= steps(transfer.keys, seen, transfer.after() if transfer.committed else {})
            if transfer.method == "commit" and not transfer.committed:
                write["response"] = "retry: conflict"
        self._audit()

    def _resend(self, transfer: Transfer, node: int) -> Json:
        return self.curl.starting_at(node).call(transfer.method, transfer.request(self.ranges))

    def _audit(self) -> Json:
        with self._operation() as operation:
            response = self.curl.call("read", {"reads": gets(self.keys)})
        values = values_of(response)
        operation |= steps(self.keys, values, {})
        expect(sum(map(balance, values)) == ACCOUNTS * OPENING_BALANCE, f"the total has changed: {values}")
        return response

    @contextmanager
    def _operation(self) -> Iterator[Json]:
        operation = {"round": self.number, "call_ns": monotonic_ns()}
        yield operation
        operation["return_ns"] = monotonic_ns()
        self.history.append(operation)


def expect_one_outcome(transfer: Transfer, last: Outcome) -> None:
    expect(last.is_repeat, f"the id of {transfer} was forgotten")
    for outcome in transfer.outcomes:
        expect(outcome._replace(is_repeat=True) == last, f"{transfer} also has {last}")
    expect(sum(not outcome.is_repeat for outcome in transfer.outcomes) <= 1, f"{transfer} was decided twice")


def steps(keys: list[str], values: list[str], writes: dict[str, str]) -> Json:
    request = [f"get {TABLE} {key}" for key in keys]
    request += [f"put {TABLE} {key} {value}" for key, value in writes.items()]
    return {"request": "; ".join(request), "response": "; ".join(values + ["ok"] * len(writes))}
