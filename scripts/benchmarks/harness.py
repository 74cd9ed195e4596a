"""Starts nodes, and calls the binary and the scripts that measure."""

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from subprocess import PIPE, Popen
from typing import Any

Json = dict[str, Any]


class Failure(Exception):
    """A benchmark that cannot give figures, reported without a traceback."""


@dataclass
class Context:
    binary: str
    directory: Path
    quick: bool = False

    def bench(self, *args: object) -> list[Json]:
        """Runs one `millrace bench`, which starts its own node."""
        say("millrace bench", *args)
        with tempfile.TemporaryDirectory(dir=self.directory) as scratch:
            command = [self.binary, "bench", *map(str, args), "-o", "json"]
            return json_lines(subprocess.check_output(command, env={**os.environ, "TMPDIR": scratch}))

    def script(self, name: str, *args: object) -> list[Json]:
        """Runs a script, and returns the JSON lines that it appends to the file MILLRACE_FIGURES."""
        say(f"scripts/{name}", *args)
        with tempfile.NamedTemporaryFile(dir=self.directory) as figures:
            env = {**os.environ, "MILLRACE_BINARY": self.binary, "MILLRACE_FIGURES": figures.name}
            subprocess.check_call(["bash", f"scripts/{name}", *map(str, args)], env=env, stdout=sys.stderr)
            return json_lines(figures.read())


class Node:
    def __init__(self, context: Context) -> None:
        self.binary, self.directory = context.binary, context.directory / "node"

    def command(self, *args: str) -> list[str]:
        return [self.binary, *args, "-o", "json", "--dir", str(self.directory)]

    def call(self, *args: str) -> list[Json]:
        return json_lines(subprocess.check_output(self.command(*args)))

    @contextmanager
    def running(self, *args: str, stdout: int = PIPE) -> Iterator[Popen[bytes]]:
        with Popen(self.command(*args), stdin=PIPE, stdout=stdout, bufsize=0) as process:
            try:
                yield process
            finally:
                process.kill()

    @contextmanager
    def serving(self) -> Iterator[int]:
        with self.running("serve", "--listen", "127.0.0.1:0") as process:
            if not (process.stdout and process.stdout.readline()):
                raise Failure("the node did not start")
            yield process.pid


def json_lines(output: bytes) -> list[Json]:
    return [json.loads(line) for line in output.splitlines()]


def say(*words: object) -> None:
    print(*words, file=sys.stderr, flush=True)
