"""Builds librdkafka, rskafka's tests and the client patterns from the crates pinned in Cargo.lock."""

import json
import os
import shutil
from functools import cache
from pathlib import Path

from interop.harness import SOURCE, TARGET, expect, run
from interop.install import once, slowly

CARGO_TARGET = TARGET / "cargo"
PREFIX = TARGET / "librdkafka" / "install"
ENVIRONMENT = {
    "CARGO_TARGET_DIR": str(CARGO_TARGET),
    "PKG_CONFIG_PATH": str(PREFIX / "lib" / "pkgconfig"),
    "LD_LIBRARY_PATH": str(PREFIX / "lib"),
}
# From pkg-config's name to Debian's. Without RapidJSON, the tests of statistics would skip themselves.
LIBRARIES = {
    "libssl": "libssl-dev",
    "zlib": "zlib1g-dev",
    "libzstd": "libzstd-dev",
    "RapidJSON": "rapidjson-dev",
}


@cache
def executables() -> dict[str, Path]:
    """`client-patterns` and rskafka's test programs, by name. They need ENVIRONMENT."""
    librdkafka()
    source = crate("rskafka")

    def copy_tests(directory: Path) -> None:
        shutil.copytree(source / "tests", directory / "tests")

    once("rskafka", source.name, copy_tests)
    output = cargo("build", "--workspace", "--bins", "--test=*", "--message-format=json-render-diagnostics")
    built = (message for message in map(json.loads, output.splitlines()) if message.get("executable"))
    return {message["target"]["name"]: Path(message["executable"]) for message in built}


@cache
def librdkafka() -> Path:
    """The source tree, with the library and tests/test-runner built."""
    source = crate("rdkafka-sys")

    def make(directory: Path) -> None:
        installed = run("pkg-config", "--list-package-names").split()
        missing = [package for name, package in LIBRARIES.items() if name not in installed]
        expect(not missing, f"librdkafka needs libraries; on Debian: apt-get install {' '.join(missing)}")
        shutil.copytree(source / "librdkafka", directory, dirs_exist_ok=True)
        unused = [f"--disable-{name}" for name in ("optimization", "debug-symbols", "curl", "gssapi")]
        slowly("./configure", f"--prefix={PREFIX}", "--no-download", *unused, cwd=directory)
        jobs = os.environ.get("CARGO_BUILD_JOBS", os.cpu_count() or 1)
        for goal in (["libs"], ["install-subdirs"], ["-C", "tests", "build"]):
            slowly("make", f"-j{jobs}", *goal, cwd=directory)

    return once("librdkafka", source.name, make)


def crate(name: str) -> Path:
    """The directory where Cargo has unpacked a dependency."""
    packages = json.loads(cargo("metadata", "--format-version=1"))["packages"]
    return next(Path(package["manifest_path"]).parent for package in packages if package["name"] == name)


def cargo(*arguments: str) -> str:
    return slowly("cargo", *arguments, "--locked", cwd=SOURCE / "rust", env=ENVIRONMENT)
