"""Compiles the Java programs of this directory."""

from pathlib import Path

from interop.apache import SMALL_JVM, java
from interop.harness import SOURCE, Argument, run

LOGGER = "org.slf4j:slf4j-simple:1.7.36"


def compiled(name: str, jars: Path, directory: Path, *jvm: str) -> list[Argument]:
    """The command line of NAME.java. Its classes and temporary files go into `directory`.

    Any jars in `directory`/lib are on its class path too.
    """
    source = SOURCE / "engines" / f"{name}.java"
    run(
        "javac",
        *(f"-J{flag}" for flag in SMALL_JVM),
        "-proc:none",
        "-cp",
        jars / "*",
        "-d",
        directory,
        source,
    )
    class_path = f"{directory}:{directory}/lib/*:{jars}/*"
    return java(name, [*SMALL_JVM, "-Xmx1g", f"-Djava.io.tmpdir={directory}", *jvm], class_path)
