"""Builds the earlier release and the Python SDK."""

import os
import sys
from pathlib import Path

from interop.harness import INSTALL_SECONDS, ROOT, run
from interop.millrace import build


def old_binary(release: str) -> Path:
    """Shares its build directory with scripts/upgrade."""
    if prebuilt := os.environ.get("MILLRACE_OLD_BINARY"):
        return Path(prebuilt).resolve(strict=True)
    tree = release_tree(release)
    options = ("--locked", "-p", "millrace", "--bin", "millrace", "--target-dir", "target")
    run("cargo", "build", *options, cwd=tree, seconds=INSTALL_SECONDS)
    return tree / "target" / "debug" / "millrace"


def release_tree(release: str) -> Path:
    commit = run("bash", "scripts/release-commit", release).strip()
    tree = ROOT / "target" / "upgrade" / commit
    tree.mkdir(parents=True, exist_ok=True)
    run("bash", "-o", "pipefail", "-c", 'git archive "$0" | tar -xf - -C "$1"', commit, tree)
    return tree


def install_sdk() -> None:
    """Makes `millrace` importable. With a prebuilt node, an existing native module counts as prebuilt too."""
    package = ROOT / "sdk" / "python" / "python"
    module = package / "millrace" / "_native.abi3.so"
    if not (os.environ.get("MILLRACE_BINARY") and module.exists()):
        built = build("millrace-python", "dev", "--lib", "--features", "extension")
        run("install", built.with_name("libmillrace_python.so"), module)
    sys.path.insert(0, str(package))
