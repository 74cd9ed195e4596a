"""Builds and runs the load generator in bench/load."""

import json
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path

from interop.benchmarks.runs import Figures
from interop.harness import Argument, run
from interop.millrace import build


@cache
def program() -> Path:
    return build("interop-load", "release", "--features=kafka,etcd")


def generate(
    *arguments: Argument, prefix: Sequence[Argument] = (), env: Mapping[str, str] | None = None
) -> Figures:
    figures: Figures = json.loads(run(*prefix, program(), *arguments, env=env))
    return figures


def with_scheme(transport: str, address: str) -> str:
    return f"{transport}://{address}" if transport else address
