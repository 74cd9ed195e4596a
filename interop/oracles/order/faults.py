"""Kills and pauses. Each method of `Nemesis` injects a fault and heals it."""

import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from random import Random

from interop.harness import paused
from interop.millrace import Millrace
from interop.oracles.order.clients import TIMEOUT_SECONDS
from interop.sql.frontend import Frontend

LONG_ROUNDS = 2


@dataclass
class Nemesis:
    cluster: Millrace
    frontends: list[Frontend]
    random: Random
    # A tolerated fault lasts until every interface has committed, however slow the host is.
    wait_for_commits: Callable[[], None]

    def schedule(self, short: bool, operations: Iterable[Callable[[], None]]) -> list[Callable[[], None]]:
        faults = [self.kill_leader, self.pause_leader, self.kill_frontend]
        if not short:
            faults += [self.kill_follower, self.pause_follower, self.pause_frontend]
            faults += [self.kill_two, self.kill_all, self.pause_all]
            faults *= LONG_ROUNDS
        faults += operations
        return self.random.sample(faults, len(faults))

    def kill_leader(self) -> None:
        self._kill(self.cluster.leader())

    def kill_follower(self) -> None:
        self._kill(self._follower())

    def kill_two(self) -> None:
        self._kill(*self.cluster.servers.keys() - {self._follower()})

    def kill_all(self) -> None:
        self._kill(*self.cluster.servers)

    def kill_frontend(self) -> None:
        frontend = self.random.choice(self.frontends)
        frontend.kill()
        self.wait_for_commits()
        frontend.start()

    def pause_leader(self) -> None:
        with paused([self.cluster.servers[self.cluster.leader()]]):
            self.wait_for_commits()

    def pause_follower(self) -> None:
        with paused([self.cluster.servers[self._follower()]]):
            self.wait_for_commits()

    def pause_frontend(self) -> None:
        with paused([self.random.choice(self.frontends)]):
            self.wait_for_commits()

    def pause_all(self) -> None:
        """Outlasts the timeout, so that requests commit after their clients have given up."""
        with paused(self.cluster.servers.values()):
            time.sleep(TIMEOUT_SECONDS + 1)

    def _kill(self, *nodes: int) -> None:
        for node in nodes:
            self.cluster.kill(node)
        if len(nodes) == 1:
            self.wait_for_commits()
        self.cluster.restart(*nodes)

    def _follower(self) -> int:
        return self.random.choice(sorted(self.cluster.servers.keys() - {self.cluster.leader()}))
