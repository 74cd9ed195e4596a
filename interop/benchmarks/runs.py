"""Orders and isolates runs, and collects the figures of programs that measure by themselves."""

import json
import os
import shutil
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from statistics import median
from subprocess import check_call, check_output
from tempfile import NamedTemporaryFile, TemporaryDirectory
from typing import Any

from interop.harness import Context, T
from interop.millrace import binary

Figures = dict[str, Any]


def turns(systems: Sequence[T], round_index: int) -> list[T]:
    """The order within a round. It rotates, so that no system always goes first."""
    first = round_index % len(systems)
    return [*systems[first:], *systems[:first]]


def medians(runs: Sequence[Figures], names: str) -> list[float]:
    """Of each field, over the runs that have it."""
    return [median(run[name] for run in runs if name in run) for name in names.split()]


@contextmanager
def scratch(parent: Context) -> Iterator[Context]:
    """A context whose files are gone afterwards, so that their write-back cannot slow the next run."""
    with Context(parent.subdirectory("servers"), parent.options) as context:
        yield context
    shutil.rmtree(context.directory)
    os.sync()


def millrace_bench(context: Context, *arguments: object) -> list[Figures]:
    """Runs one `millrace bench`, which starts its own node."""
    print("millrace bench", *arguments)
    with TemporaryDirectory(dir=context.directory) as directory:
        command = [str(binary("release")), "bench", *map(str, arguments), "-o", "json"]
        return json_lines(check_output(command, env={**os.environ, "TMPDIR": directory}))


def reported_by(context: Context, *command: str, **env: str) -> list[Figures]:
    """Runs a command, and returns the JSON lines that it appends to the file MILLRACE_FIGURES."""
    print(*command)
    with NamedTemporaryFile(dir=context.directory) as figures:
        check_call(command, env={**os.environ, **env, "MILLRACE_FIGURES": figures.name}, stdout=sys.stderr)
        return json_lines(figures.read())


def json_lines(output: str | bytes) -> list[Figures]:
    return [json.loads(line) for line in output.splitlines()]
