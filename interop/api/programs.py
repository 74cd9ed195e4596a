"""Builds the programs of this directory, and returns their command lines."""

from pathlib import Path

from interop.apache import SMALL_JVM, java
from interop.harness import ROOT, SOURCE, TARGET, Argument, run
from interop.install import build, slowly
from interop.suites.go import go

PROTO = ROOT / "sdk/proto/millrace/v1/millrace.proto"


def go_program(source: str) -> list[Argument]:
    program = TARGET / "go-programs" / Path(source).name
    go(ROOT / source, "vet")
    go(ROOT / source, "build", "-o", program)
    return [program]


def java_transfers(directory: Path) -> list[Argument]:
    client = slowly("bash", "scripts/java", "classpath").strip()
    run("javac", "-proc:none", "-cp", client, "-d", directory, SOURCE / "api/Transfers.java")
    return java("Transfers", SMALL_JVM, f"{directory}:{client}")


def node_transfers() -> list[Argument]:
    directory = build("api/node", "npm", "install", "--ignore-scripts", "--no-audit")
    return ["node", directory / "transfers.js", PROTO]
