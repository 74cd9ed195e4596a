"""A stream job on three nodes, and the kills that it must survive.

The checks flink, spark, streams and debezium run their engine as one process. While input flows, each sends
SIGKILL to each node in turn, then to the engine, then to all at once, and last to the coordinator of an open
transaction (except for Spark). Before a kill of the engine or the coordinator, it pauses the engine and
confirms that a transaction or batch is unfinished.
"""

import signal
import time
from abc import ABC, abstractmethod
from collections.abc import Callable

from interop.engines.topics import connect
from interop.harness import Context, Failure, Server, wait_until
from interop.millrace import Millrace
from interop.wire import succeeded

# A step feeds input for a second, so that requests are in flight at its end.
CHUNKS_PER_STEP = 20
# A job has this much input. Most of it is a reserve for kills that miss their moment.
CHUNKS_MAX = 1000
# Lets the requests that a stopped engine has already sent take effect.
DRAIN_SECONDS = 0.5
POLL_SECONDS = 0.1
# Includes the engine's start, which takes minutes on a loaded host.
WAIT_SECONDS = 600


class Job(ABC):
    engine: Server

    def __init__(self, context: Context, api: bool = False) -> None:
        self.cluster = Millrace(context, 3, api=api)
        self.chunks = self.engine_kills = self.node_kills = 0

    @abstractmethod
    def feed(self, chunk: int) -> None:
        """Adds a small chunk of input, without waiting for the cluster."""

    @abstractmethod
    def caught_up(self) -> bool:
        """Whether the committed results cover all input so far."""

    def unfinished(self) -> list[str]:
        """Work that the engine has begun and not committed: by default, the ids of open transactions."""
        found = []
        for node in self.cluster.ports:
            with connect(self.cluster, node) as connection:
                response = connection.call("ListTransactions", version=1, state_filters=["Ongoing"])
            found += [state["transactional_id"] for state in response["transaction_states"]]
        return found

    def restart_engine(self) -> None:
        self.engine.start()

    def survive_kills(self) -> None:
        """Kills each node, then the engine, then everything at once, always with work unfinished."""
        self.advance()
        for node in self.cluster.ports:
            self.feed_until(self._begins_work)
            self._run_without(node)
        self.pause_at_work()
        self.crash()
        self.pause_at_work()
        self.crash(*self.cluster.ports)

    def survive_coordinator_kill(self) -> None:
        transactional_id = self.pause_at_work()[0]
        with connect(self.cluster) as connection:
            found = succeeded(connection.call("FindCoordinator", key=transactional_id, key_type=1))
        self._run_without(found["node_id"])

    def kills(self) -> str:
        return f"{self.engine_kills} engine kills and {self.node_kills} node kills"

    def crash(self, *nodes: int) -> None:
        """Kills the engine and the nodes, restarts them, and waits for new results."""
        self.engine.kill()
        for node in nodes:
            self.cluster.kill(node)
        self.engine_kills += 1
        self.node_kills += len(nodes)
        self.cluster.restart(*nodes)
        self.restart_engine()
        self.advance()

    def advance(self) -> None:
        self._feed_step()
        self.wait("all results", self.caught_up)

    def pause_at_work(self) -> list[str]:
        return self.feed_until(lambda: self._begins_work() and self.pause_if(self.unfinished))

    def pause_if(self, unfinished: Callable[[], list[str]]) -> list[str]:
        """Leaves the engine in SIGSTOP if it has such work, which it then cannot finish before a kill."""
        self.engine.process.send_signal(signal.SIGSTOP)
        time.sleep(DRAIN_SECONDS)
        if (work := unfinished()) and not self.caught_up():
            return work
        self.engine.process.send_signal(signal.SIGCONT)
        return []

    def feed_until(self, attempt: Callable[[], list[str]]) -> list[str]:
        self.cluster.wait_until_replicated()
        while True:
            self._feed_step()
            if work := attempt():
                return work

    def wait(self, what: str, probe: Callable[[], object], pause: float = POLL_SECONDS) -> None:
        def probe_running() -> object:
            self.expect_healthy()
            return probe()

        wait_until(f"{what}, after {self.kills()}", probe_running, pause, WAIT_SECONDS)

    def expect_healthy(self) -> None:
        self.engine.expect_running()

    def _begins_work(self) -> list[str]:
        self.wait("the engine to begin work", lambda: self.unfinished() or self.caught_up())
        return self.unfinished()

    def _run_without(self, node: int) -> None:
        self.cluster.kill(node)
        self.node_kills += 1
        self.engine.process.send_signal(signal.SIGCONT)
        self.advance()
        self.cluster.restart(node)

    def _feed_step(self) -> None:
        if self.chunks >= CHUNKS_MAX:
            raise Failure(f"the input ran out after {self.kills()}: the engine was not caught at work")
        for _ in range(CHUNKS_PER_STEP):
            time.sleep(1 / CHUNKS_PER_STEP)
            self.feed(self.chunks)
            self.chunks += 1
