"""64 callers on all protocols. Each protocol has a stream with numbered records, and one reader."""

import json
import random
import ssl
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from http.client import HTTPException, HTTPSConnection
from threading import Event
from typing import Any

import millrace

from interop.drill.deployment import ADDRESSES, Deployment
from interop.drill.records import (
    API,
    COUNTERS,
    KAFKA,
    NATIVE,
    VALUE_BYTES,
    WRITERS,
    Log,
    count_by_writer,
    read_log,
    value_of,
)
from interop.drivers import Confluent
from interop.harness import HANG_SECONDS, Failure, expect, expect_same, wait_until

MEAN_PAUSE_SECONDS = 0.7


class Load:
    def __init__(self, cluster: Deployment) -> None:
        self.cluster = cluster
        with millrace.connect(dir=cluster.admin) as admin:
            admin.table(COUNTERS)
            for stream in WRITERS:
                admin.stream(stream)
        # One connection for the whole drill: it must find new hosts and certificates by itself.
        self.db = cluster.context.enter_context(millrace.connect(dir=cluster.application))
        self.acknowledged = {stream: [0] * writers for stream, writers in WRITERS.items()}
        self.consumed: dict[str, list[tuple[int, str]]] = {stream: [] for stream in WRITERS}
        self.slowest = dict.fromkeys(WRITERS, 0.0)
        self.generation = 0
        self.stop_writing, self.done = Event(), Event()
        pool = cluster.context.enter_context(ThreadPoolExecutor(sum(WRITERS.values()) + len(WRITERS)))
        cluster.context.callback(self.done.set)
        cluster.context.callback(self.stop_writing.set)
        write = {NATIVE: self._write_native, KAFKA: self._write_kafka, API: self._write_api}
        self.writers = [pool.submit(write[name], n) for name in WRITERS for n in range(WRITERS[name])]
        self.readers = [pool.submit(read) for read in (self._read_native, self._read_kafka, self._read_api)]

    def counts(self) -> dict[str, int]:
        return {stream: sum(counts) for stream, counts in self.acknowledged.items()}

    def written_bytes(self) -> int:
        return sum(self.counts().values()) * VALUE_BYTES

    def expect_progress(self) -> None:
        """Waits until each writer has begun and finished a write, and the readers have caught up."""
        goals = [(counts, n, c + 2) for counts in self.acknowledged.values() for n, c in enumerate(counts)]
        self._wait("every writer", lambda: all(counts[n] >= goal for counts, n, goal in goals))
        self._wait_for_readers()

    def reopen(self) -> None:
        """Recreates the Kafka and API clients, since OpenSSL reads certificate files only once."""
        self.generation += 1
        self.expect_progress()

    def finish(self) -> Log:
        """Stops the load, and compares the log with what the callers saw."""
        self.stop_writing.set()
        self._wait("the last writes", lambda: all(task.done() for task in self.writers))
        self._wait_for_readers()
        self.done.set()
        for task in self.readers:
            task.result()
        log = read_log(self.db)
        for stream, records in log.items():
            expect_same(f"{stream}, by writer", count_by_writer(stream, records), self.acknowledged[stream])
            expect_same(f"{stream}, consumed", self.consumed[stream], [(r.offset, r.key) for r in records])
        return log

    def _wait_for_readers(self) -> None:
        goals = self.counts()
        self._wait("the readers", lambda: all(len(self.consumed[name]) >= goals[name] for name in goals))

    def _wait(self, what: str, condition: Callable[[], bool]) -> None:
        def probe() -> bool:
            self.cluster.expect_running()
            for task in (*self.writers, *self.readers):
                if task.done():
                    task.result()
            return condition()

        try:
            wait_until(what, probe)
        except Failure as failure:
            consumed = {stream: len(records) for stream, records in self.consumed.items()}
            raise Failure(f"{failure}\nacknowledged: {self.acknowledged}\nconsumed: {consumed}") from None

    def _keys(self, stream: str, writer: int) -> Iterator[str]:
        """Asking for the next key records the previous one as acknowledged."""
        while not self.stop_writing.wait(random.uniform(0.5, 1.5) * MEAN_PAUSE_SECONDS):
            started = time.monotonic()
            yield f"{writer}/{self.acknowledged[stream][writer]}"
            self.acknowledged[stream][writer] += 1
            self.slowest[stream] = max(self.slowest[stream], time.monotonic() - started)

    def _consume(self, stream: str, offset: int, key: str, value: str) -> None:
        position = len(self.consumed[stream])
        expect(offset == position, f"{stream}: consumed offset {offset}, expected {position}")
        expect(value == value_of(key), f"{stream}: wrong value at offset {offset}")
        self.consumed[stream].append((offset, key))

    def _write_native(self, writer: int) -> None:
        stream, counters = self.db.stream(NATIVE), self.db.table(COUNTERS, create=False)

        def write(key: str, tx: millrace.Transaction) -> None:
            tx.put(counters, str(writer), str(int(tx.get(counters, str(writer)) or 0) + 1))
            tx.append(stream, value_of(key), key=key)

        for key in self._keys(NATIVE, writer):
            self.db.run(partial(write, key))

    def _read_native(self) -> None:
        with self.db.pull(self.db.stream(NATIVE), follow=True) as pull:
            while not self.done.is_set():
                with suppress(millrace.TimedOutError):
                    batch = pull.next_batch(0.5)
                    for record in batch.records if batch else ():
                        self._consume(NATIVE, record.offset, record.key.decode(), record.value.decode())

    def _kafka(self) -> Confluent:
        files = {"ca": "ca.pem", "certificate": "client.pem", "key": "client.key"}
        tls = {f"ssl.{name}.location": str(self.cluster.application / file) for name, file in files.items()}
        # In place of a name that always leads to a live node.
        bootstrap = ",".join(f"{ip}:{self.cluster.kafka_port}" for ip in ADDRESSES)
        return Confluent(bootstrap, {"security.protocol": "SSL", **tls}, KAFKA)

    def _write_kafka(self, writer: int) -> None:
        generation = None
        errors: list[object] = []
        for key in self._keys(KAFKA, writer):
            if generation != self.generation:
                generation, producer = self.generation, self._kafka().producer({})
            producer.produce(KAFKA, value_of(key), key, on_delivery=lambda error, _: errors.append(error))
            while not errors:
                expect(not self.done.is_set(), "the load has stopped")
                producer.poll(0.5)
            error = errors.pop()
            expect(not error, f"Kafka producer: {error}")

    def _read_kafka(self) -> None:
        def resume(consumer: Any, partitions: list[Any]) -> None:
            # A group alone delivers at least once.
            for partition in partitions:
                partition.offset = len(self.consumed[KAFKA])
            consumer.assign(partitions)

        while not self.done.is_set():
            generation = self.generation
            with closing(self._kafka().consumer({})) as consumer:
                consumer.subscribe([KAFKA], on_assign=resume)
                while generation == self.generation and not self.done.is_set():
                    record: Any = consumer.poll(0.5)
                    if record is not None:
                        expect(not record.error(), f"Kafka consumer: {record.error()}")
                        self._consume(KAFKA, record.offset(), record.key().decode(), record.value().decode())

    def _write_api(self, writer: int) -> None:
        with closing(ApiClient(self)) as client:
            for key in self._keys(API, writer):
                event = {"stream": API, "key": key, "value": value_of(key)}
                client.call("transact", {"request_id": key, "appends": [event]})

    def _read_api(self) -> None:
        request: dict[str, object] = {"streams": [API]}
        with closing(ApiClient(self)) as client:
            while not self.done.wait(0.5):
                for response in client.call("pull", request):
                    for record in response.get("records", ()):
                        self._consume(API, int(record["offset"]), record["key"], record["value"])
                    request["resume_token"] = response.get("resume_token")


class ApiClient:
    """Keeps its connection until a call fails, and then repeats the call on any node."""

    def __init__(self, load: Load) -> None:
        self.load = load
        self._connect()

    def call(self, name: str, request: object) -> list[Any]:
        """Returns the lines of the response."""
        if self.generation != self.load.generation:
            self.close()
            self._connect()
        deadline = time.monotonic() + HANG_SECONDS
        while True:
            try:
                headers = {"Content-Type": "application/json"}
                self.connection.request("POST", f"/v1/{name}", json.dumps(request), headers)
                lines = [json.loads(line) for line in self.connection.getresponse().read().splitlines()]
                if not (error := lines[-1].get("error")):
                    return lines
                expect(error["retryable"] or error["outcome_unknown"], f"API {name}: {error}")
            except (OSError, HTTPException) as broken:
                error = broken
            expect(time.monotonic() < deadline and not self.load.done.wait(0.2), f"API {name}: {error}")
            self.close()
            self._connect()

    def close(self) -> None:
        self.connection.close()

    def _connect(self) -> None:
        self.generation: int = self.load.generation
        cluster = self.load.cluster
        tls = ssl.create_default_context(cafile=cluster.application / "ca.pem")
        tls.load_cert_chain(cluster.application / "client.pem", cluster.application / "client.key")
        ip = random.choice(cluster.hosts).ip
        self.connection = HTTPSConnection(ip, cluster.api_port, timeout=40, context=tls)
