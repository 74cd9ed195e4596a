"""librdkafka's own tests that need a broker, on three nodes.

A case is one test file, named by its number, or one subtest of a file that suites.toml splits. Each has its
own process, because a failed assertion can abort the test runner.

interop/rust/suites.toml explains each exclusion. Needs the headers of OpenSSL, zlib, zstd and RapidJSON.
"""

import argparse
import re
import shlex
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from interop.apache import java, write_properties
from interop.harness import Context
from interop.millrace import Millrace
from interop.rust.build import librdkafka
from interop.rust.suites import SETTINGS, exclusions, run_test, summarize

SUITE = SETTINGS["librdkafka"]
# The tests mostly sleep.
PARALLEL_CASES = 8
# From 4.0 on, the tests do not expect message formats 0 and 1.
BROKER_VERSION = "4.0.0"
# The suite's scenarios/default.json.
NODE_OPTIONS = ("--kafka-partitions", 4, "--kafka-rebalance-delay-ms", 3000)
USER, PASSWORD = "tester", "tester-secret"
SASL = {
    "security.protocol": "sasl_plaintext",
    "sasl.mechanism": "SCRAM-SHA-256",
    "sasl.username": USER,
    "sasl.password": PASSWORD,
}


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--librdkafka-cases", default="", metavar="REGEX", help="run only matching cases")


def check(context: Context) -> str:
    cases = list_cases()
    excluded = exclusions("librdkafka", cases)
    chosen = {case for case in cases - excluded if re.search(context.options.librdkafka_cases, case)}
    with_sasl = {case for case in chosen if case[:4] in SUITE["sasl"]}
    without_creation = chosen & set(SUITE["no_auto_create"])

    errors: dict[str, str | None] = {}
    for group, users, options in (
        (chosen - with_sasl - without_creation, None, NODE_OPTIONS),
        (with_sasl, {USER: PASSWORD}, NODE_OPTIONS),
        (without_creation, None, (*NODE_OPTIONS, "--kafka-no-auto-create")),
    ):
        if group:
            cluster = Millrace(context, nodes=3, users=users, options=options)
            errors |= run_cases(context, group, cluster.bootstrap, SASL if users else {})
            cluster.stop()
    return summarize(errors, len(excluded))


def list_cases() -> set[str]:
    """Omits the tests that the suite itself flags as needing no broker."""
    table = re.findall(r"\b_TEST\(\s*(\d{4})_\w+,([^,)]+)", (librdkafka() / "tests/test.c").read_text())
    files = {number for number, flags in table if "TEST_F_LOCAL" not in flags}
    subtests = {f"{number} {name}" for number, names in SUITE["subtests"].items() for name in names}
    return files.difference(SUITE["subtests"]) | subtests


def run_cases(
    context: Context, cases: set[str], bootstrap: str, security: Mapping[str, str]
) -> dict[str, str | None]:
    directory = context.subdirectory("librdkafka")
    settings = {"bootstrap.servers": bootstrap, "test.topic.random": "true", **security}
    env = {
        "RDKAFKA_TEST_CONF": str(write_properties(directory / "test.conf", settings)),
        "TEST_KAFKA_VERSION": BROKER_VERSION,
        "BROKERS": bootstrap,
        "KAFKA_PATH": str(directory),
    }
    script = directory / "bin" / "kafka-topics.sh"
    script.parent.mkdir()
    command = shlex.join(map(str, java("org.apache.kafka.tools.TopicCommand")))
    script.write_text(f'#!/bin/sh\nexec {command} "$@"\n')
    script.chmod(0o755)

    # The longest tests have high numbers.
    order = sorted(cases, reverse=True)
    with ThreadPoolExecutor(PARALLEL_CASES) as pool:
        return dict(pool.map(lambda case: (case, error_of(case, directory, env)), order))


def error_of(case: str, directory: Path, env: Mapping[str, str]) -> str | None:
    number, _, subtest = case.partition(" ")
    tests = librdkafka() / "tests"
    # Quick mode silently omits every SUB_TEST, and a file of only those would pass without testing anything.
    source = next(tests.glob(f"{number}-*.c*")).read_text()
    quick = [] if "SUB_TEST(" in source or number in SUITE["not_quick"] else ["-Q"]
    # The runner looks for this text in "FUNCTION:LINE: DESCRIPTION".
    selector = f"{subtest}:" if subtest.isidentifier() else subtest
    scenario = "noautocreate" if case in SUITE["no_auto_create"] else "default"
    code, output = run_test(
        directory / f"{case}.log",
        *("./test-runner", "-L", f"-p{PARALLEL_CASES}", *quick),
        cwd=tests,
        env={**env, "TESTS": number, "SUBTESTS": selector, "TEST_SCENARIO": scenario},
    )
    if code != 0:
        failure = re.search(r"### Test .* failed at (\S+) .*\n(.*)", output)
        return " ".join(failure.groups()) if failure else f"exited with {code}"
    passed = rf"{re.escape(selector)}.*: PASS" if subtest else rf"\| {number}_\w+ +\| +PASSED"
    return None if re.search(passed, output) else "skipped itself"
