"""A real node on loopback, from MILLRACE_BINARY, and connections to it."""

import os
import signal
import subprocess
import sys
import tempfile
import textwrap
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

import millrace

BINARY = os.environ["MILLRACE_BINARY"]
PATIENCE_SECONDS = 120


class Node:
    def __init__(self, *options):
        self._temporary = tempfile.TemporaryDirectory()
        self.dir = Path(self._temporary.name, "data")
        self.address = "127.0.0.1:0"
        self._options = options

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, *exception):
        self.kill()
        self._temporary.cleanup()

    def start(self):
        file = self.dir / "address"
        file.unlink(missing_ok=True)
        command = [BINARY, "serve", "--dir", self.dir, "--listen", self.address, *self._options]
        self._process = subprocess.Popen(command)
        while not (file.exists() and file.read_text()):
            with pytest.raises(subprocess.TimeoutExpired):
                self._process.wait(0.02)
        self.address = file.read_text().strip()

    def kill(self):
        self._process.kill()
        self._process.wait()

    @contextmanager
    def paused(self):
        self._process.send_signal(signal.SIGSTOP)
        os.waitpid(self._process.pid, os.WUNTRACED)
        try:
            yield
        finally:
            self._process.send_signal(signal.SIGCONT)

    def connect(self, api=millrace, timeout=PATIENCE_SECONDS, **options):
        return api.connect(dir=self.dir, timeout=timeout, connect_timeout=PATIENCE_SECONDS, **options)


@pytest.fixture(scope="session")
def node():
    with Node() as node:
        yield node


@pytest.fixture
def db(node, threads):
    """Closes before `threads`, which ends the calls that a failed test has left there."""
    with node.connect() as db:
        yield db


@pytest.fixture
def table(db):
    return db.table(uuid.uuid4().hex)


@pytest.fixture
def stream(db):
    return db.stream(uuid.uuid4().hex)


@pytest.fixture
def threads():
    with ThreadPoolExecutor(16) as threads:
        yield threads


@pytest.fixture
def python(node):
    """Starts a program in a new interpreter, in which "./data" is the node's directory."""
    with ExitStack() as stack:

        def start(source, *arguments):
            command = [sys.executable, "-u", "-c", textwrap.dedent(source), *arguments]
            child = subprocess.Popen(
                command, cwd=node.dir.parent, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
            )
            stack.enter_context(child)
            stack.callback(child.kill)
            return child

        yield start


def output(child):
    text, _ = child.communicate()
    assert child.returncode == 0, text
    return text


def values(batches):
    return [record.value for batch in batches for record in batch.records]


def fails(name):
    return pytest.raises(millrace.Error, check=lambda error: error.name == name)


def increment(tx, table):
    count = int(tx.get(table, "count") or 0) + 1
    tx.put(table, "count", str(count))
    return count
