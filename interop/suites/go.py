"""Downloads Go modules and builds their tests."""

import hashlib
import json
import re
from collections.abc import Sequence
from pathlib import Path

from interop.harness import TARGET, Argument, expect, run
from interop.install import once, slowly

PROGRAM = "suite.test"


def go(directory: Path, *arguments: Argument) -> str:
    env = {
        "GOMODCACHE": f"{TARGET}/go-modules",
        "GOCACHE": f"{TARGET}/go-cache",
        "GOFLAGS": "-modcacherw -buildvcs=false",
        "GOBIN": str(directory),
    }
    return slowly("go", *arguments, cwd=directory, env=env)


def broker_tests(
    module: str, packages: Sequence[str], uses_broker: str, edits: Sequence[tuple[str, str, str]] = ()
) -> dict[str, Path]:
    """Maps each test that reaches the pattern `uses_broker` to its program.

    An edit is a file of the module, a pattern and its replacement.
    """

    def build(directory: Path) -> None:
        source = json.loads(go(directory, "mod", "download", "-json", module))["Dir"]
        run("cp", "-r", "--no-preserve=mode", f"{source}/.", directory)
        for file, pattern, replacement in edits:
            text, count = re.subn(pattern, replacement, (directory / file).read_text())
            expect(count, f"{file} of {module} has no {pattern}")
            (directory / file).write_text(text)
        for package in packages:
            go(directory / package, "test", "-c", "-mod=mod", "-vet=off", "-tags=functional", "-o", PROGRAM)

    version = hashlib.sha256(repr((packages, edits)).encode()).hexdigest()
    root = once(Path(module).name, version, build)
    tests = {}
    for directory in (root / package for package in packages):
        for name in functions_reaching(directory, uses_broker):
            if name.startswith("Test") and name != "TestMain":
                expect(name not in tests, f"two packages of {module} have {name}")
                tests[name] = directory / PROGRAM
    return tests


def functions_reaching(package: Path, pattern: str) -> set[str]:
    """The functions of the test files that contain the pattern or name another such function."""
    source = "".join(re.sub(r"// .*", "", file.read_text()) for file in package.glob("*_test.go"))
    bodies = dict(re.findall(r"^func (\w+)(.*?)(?=^func |^package |\Z)", source, re.MULTILINE | re.DOTALL))
    found: set[str] = set()
    while added := {name for name in bodies.keys() - found if re.search(pattern, bodies[name])}:
        found |= added
        pattern = rf"\b({'|'.join(added)})\b"
    return found
