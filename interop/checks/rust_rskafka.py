"""rskafka's own integration tests, on three nodes.

interop/rust/suites.toml explains each exclusion.
"""

import re
import shutil
from pathlib import Path

from interop.harness import TARGET, Context, expect, run, tail
from interop.install import once, slowly
from interop.millrace import Millrace
from interop.rust.build import CARGO_TARGET, ENVIRONMENT, crate, executables
from interop.rust.suites import exclusions, run_test, summarize


def check(context: Context) -> str:
    programs = {
        test: program
        for name, program in executables().items()
        if name != "client-patterns"
        for test in re.findall(r"(\S+): test\n", run(program, "--list", env=ENVIRONMENT))
    }
    excluded = exclusions("rskafka", programs)
    install_jars()

    errors: dict[str, str | None] = {}

    def run_on(cluster: Millrace, *tests: str) -> None:
        errors.update({test: error_of(context, programs[test], test, cluster.bootstrap) for test in tests})
        cluster.stop()

    run_on(Millrace(context, nodes=3, users={"admin": "admin-secret"}), "test_sasl")
    run_on(start_with_mutual_tls(context), "test_tls")
    cluster = Millrace(context, nodes=3, options=["--kafka-no-auto-create"])
    run_on(cluster, *sorted(programs.keys() - excluded - errors.keys()))
    return summarize(errors, len(excluded))


def error_of(context: Context, program: Path, test: str, bootstrap: str) -> str | None:
    # Without one of these variables, tests return early and count as passed.
    env = {
        "TEST_INTEGRATION": "1",
        "TEST_JAVA_INTEROPT": "1",
        "TEST_BROKER_IMPL": "kafka",
        "KAFKA_CONNECT": bootstrap,
        "KAFKA_SASL_CONNECT": bootstrap.split(",")[0],
    }
    command = (program, "--include-ignored", "--nocapture", "--exact", test)
    code, output = run_test(context.directory / f"{test}.log", *command, cwd=context.directory, env=env)
    return None if code == 0 and " 1 passed" in output and "skipping" not in output.lower() else tail(output)


def start_with_mutual_tls(context: Context) -> Millrace:
    cluster = Millrace(context, nodes=3, tls=True, client_certificates=True)
    files = (cluster.authority.certificate, *cluster.authority.issue("client"))
    for name, file in zip(("cluster-ca.crt", "ca.crt", "ca.key"), files, strict=True):
        link = Path("/tmp", name)
        expect(not link.exists(), f"test_tls reads the fixed path {link}, which is in use")
        link.symlink_to(file)
        context.callback(link.unlink)
    return cluster


def install_jars() -> None:
    """Provides the jars that the Java tests name, which they would otherwise download while they run."""
    source = crate("rskafka")

    def download(directory: Path) -> None:
        goal = "org.apache.maven.plugins:maven-dependency-plugin:3.8.1:copy"
        options = ("-q", "-B", f"-Dmaven.repo.local={TARGET}/maven", f"-DoutputDirectory={directory}")
        for jar in re.findall(r'"([\w.]+:[\w-]+:[\d.-]+)"', (source / "tests/java_helper.rs").read_text()):
            slowly("mvn", *options, goal, f"-Dartifact={jar}", cwd=directory)

    for jar in once("rskafka-jars", source.name, download).glob("*.jar"):
        # Keeps the modification time, which the build script of j4rs watches.
        shutil.copy2(jar, CARGO_TARGET / "debug" / "jassets")
