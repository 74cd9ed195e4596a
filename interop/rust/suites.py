"""Runs and counts the tests of third-party suites. suites.toml lists the exclusions."""

import os
import re
import subprocess
import tomllib
from collections.abc import Iterable, Mapping
from pathlib import Path

from interop.harness import DIE_WITH_PARENT, SOURCE, Argument, expect
from interop.rust.build import ENVIRONMENT

SETTINGS = tomllib.loads((SOURCE / "rust" / "suites.toml").read_text())
# Only detects hangs.
TEST_SECONDS_MAX = 600


def exclusions(suite: str, tests: Iterable[str]) -> set[str]:
    excluded = {name for group in SETTINGS[suite]["excluded"] for name in group["tests"]}
    unknown = excluded.difference(tests)
    expect(not unknown, f"suites.toml excludes tests that {suite} does not have: {sorted(unknown)}")
    return excluded


def run_test(log: Path, *command: Argument, cwd: Path, env: Mapping[str, str]) -> tuple[int, str]:
    """Returns the exit code and the output without colours."""
    # The suites read broker addresses and test filters from many variables, so few are inherited.
    inherited = {name: os.environ[name] for name in ("PATH", "JAVA_HOME") if name in os.environ}
    words = [*DIE_WITH_PARENT, "timeout", "--signal=KILL", TEST_SECONDS_MAX, *DIE_WITH_PARENT, *command]
    with log.open("w") as output:
        code = subprocess.call(
            [str(word) for word in words],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            cwd=cwd,
            env={**inherited, **ENVIRONMENT, **env},
        )
    return code, re.sub(r"\x1b\[[\d;]*m", "", log.read_text(errors="replace"))


def summarize(errors: Mapping[str, str | None], excluded: int) -> str:
    """`errors` has None for each test that passed. Fails unless all did."""
    failures = [f"\n  {name}: {error}" for name, error in sorted(errors.items()) if error is not None]
    counts = f"{len(errors) - len(failures)} passed, {len(failures)} failed, {excluded} excluded"
    expect(errors and not failures, counts + "".join(failures))
    return counts
