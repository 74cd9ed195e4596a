"""Runs random transactions and DDL on threads, and records the history."""

from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import count
from random import Random
from threading import Event
from time import monotonic

import psycopg

from interop.harness import Context, wait_until
from interop.oracles.order.clients import Client, expect_transient
from interop.oracles.order.ddl import Ddl
from interop.oracles.order.history import Append, Key, Outcome, Read, Transaction
from interop.oracles.order.tables import TABLES
from interop.sql.frontend import Frontend

OPERATIONS_MAX = 4
# Few keys are in use at a time, so that transactions conflict. They change, so that lists stay short.
ACTIVE_KEYS = 8
TRANSACTIONS_PER_KEY = 60
# Keeps the fastest clients from winning every conflict.
PAUSE_SECONDS = 0.01
ERROR_PAUSE_SECONDS = 0.1
DDL_PAUSE_SECONDS = 0.5


class Workload:
    def __init__(
        self, context: Context, clients: list[Client], frontends: list[Frontend], ddl: list[Ddl], seed: int
    ) -> None:
        self.clients = clients
        self.frontends = frontends
        self.interfaces = sorted({client.interface for client in clients})
        self.ddl = ddl
        self.random = Random(seed)
        self.elements = count()
        self.stopping = Event()
        self.pool = ThreadPoolExecutor(len(clients) + 1)
        # After a failure, a blocked client returns only when the context has stopped its server.
        context.callback(self.pool.shutdown, wait=False)
        context.callback(self.stopping.set)

    def start(self, history: list[Transaction], fixed_id: int | None = None) -> None:
        """Appends to `history`, also after `finish`. With `fixed_id`, the active keys stay at that id."""
        self.history = history
        self.fixed_id = fixed_id
        self.ddl_commits = 0
        self.stopping.clear()
        self.tasks = [self.pool.submit(self._run_ddl, Random(self.random.random()))]
        for client in self.clients:
            self.tasks.append(self.pool.submit(self._run_client, client, Random(self.random.random())))

    def commits(self, first: int = 0) -> Counter[str]:
        """The acknowledged transactions with appends, by interface, from an index of the history on."""
        writes = (transaction for transaction in self.history[first:] if transaction.appends)
        return Counter(write.interface for write in writes if write.outcome is Outcome.COMMITTED)

    def wait_for_commits(self, commits_min: int) -> None:
        """Only transactions that start from now on count."""
        first = len(self.history)

        def wait(interface: str) -> None:
            what = f"{commits_min} commits through {interface}"
            wait_until(what, lambda: self._is_running() and self.commits(first)[interface] >= commits_min)

        for interface in self.interfaces:
            wait(interface)

    def wait_for_use(self, keys: set[Key], interfaces: list[str]) -> None:
        """Until each interface has committed a transaction with one of the keys."""

        def users() -> set[str]:
            committed = (each for each in self.history if each.outcome is Outcome.COMMITTED)
            return {each.interface for each in committed if keys & {of.key for of in each.operations}}

        wait_until(f"{interfaces} to use {keys}", lambda: self._is_running() and users() >= set(interfaces))

    def finish(self) -> None:
        wait_until("each schema change", lambda: self._is_running() and self.ddl_commits >= len(self.ddl))
        self.stopping.set()
        wait_until("the clients to stop", lambda: not self._is_running())

    def _is_running(self) -> bool:
        """Raises the error of a thread that has failed."""
        ended = [task for task in self.tasks if task.done()]
        for task in ended:
            task.result()
        return len(ended) < len(self.tasks)

    def _run_client(self, client: Client, random: Random) -> None:
        while not self.stopping.is_set():
            transaction = Transaction(client.interface, self._operations(client, random), monotonic())
            self.history.append(transaction)
            transaction.outcome = client.execute(transaction, random)
            transaction.end = monotonic()
            self.stopping.wait(ERROR_PAUSE_SECONDS if transaction.error else PAUSE_SECONDS)

    def _operations(self, client: Client, random: Random) -> list[Append | Read]:
        first_id = len(self.history) // TRANSACTIONS_PER_KEY if self.fixed_id is None else self.fixed_id
        tables = random.choices(list(TABLES), list(TABLES.values()), k=random.randint(1, OPERATIONS_MAX))
        keys = [Key(table, first_id + random.randrange(ACTIVE_KEYS)) for table in tables]
        fraction = random.choice([0, 0.5, 0.5, 1])
        drawn = [Append(of, next(self.elements)) if random.random() < fraction else Read(of) for of in keys]
        return client.choose(Key(next(iter(TABLES)), first_id), drawn)

    def _run_ddl(self, random: Random) -> None:
        """Repeats each change until it commits."""
        while not self.stopping.wait(ERROR_PAUSE_SECONDS):
            try:
                with closing(random.choice(self.frontends).connect()) as session:
                    self.ddl[self.ddl_commits % len(self.ddl)](session, random)
            except psycopg.Error as error:
                expect_transient(error)
            else:
                self.ddl_commits += 1
                self.stopping.wait(DDL_PAUSE_SECONDS)
