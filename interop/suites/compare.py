"""Finds the tests that pass only on Apache Kafka. suites.toml lists those that may."""

import json
import re
import tomllib
from collections.abc import Mapping
from pathlib import Path

from interop.harness import SOURCE, Context, expect
from interop.install import kafka_jars
from interop.rust.suites import run_test
from interop.suites.brokers import Brokers

SETTINGS = tomllib.loads((SOURCE / "suites" / "suites.toml").read_text())
# The timeout only detects hangs. Some subtests expect to run together, however few cores the host has.
OPTIONS = ("-test.v", "-test.timeout=300s", "-test.parallel=16")


def compare(
    context: Context, suite: str, programs: Mapping[str, Path], brokers: Brokers, env: Mapping[str, str]
) -> str:
    excluded, accepted = listed(suite, "excluded"), listed(suite, "accepted")
    unknown = {name.split("/")[0] for name in excluded | accepted} - programs.keys()
    expect(not unknown, f"suites.toml lists tests that {suite} does not have: {sorted(unknown)}")
    tests = sorted(test for test in programs.keys() - excluded if re.search(context.options.tests, test))

    def passes(test: str, broker: str) -> set[str]:
        """The names that pass, of the test and its subtests. A panic ends only this test's process."""
        log = context.directory / f"{test}.{broker}.log"
        command = (programs[test], f"-test.run=^{test}$", *OPTIONS)
        _, output = run_test(log, *command, cwd=programs[test].parent, env=env)
        return set(re.findall(r"--- PASS: (\S+)", output))

    # Beside the programs, so that building them again discards it.
    version = next(kafka_jars().glob("kafka_*.jar")).stem
    cache = {test: programs[test].with_name(f"{test}.{version}.json") for test in tests}
    if missing := [test for test in tests if not cache[test].exists()]:
        with Context(context.directory, context.options) as baseline:
            brokers.start_kafka(baseline)
            for test in missing:
                passed = passes(test, "kafka")
                if test not in passed:
                    # A chance failure would excuse Millrace for as long as it is cached.
                    passed |= passes(test, "kafka")
                cache[test].write_text(json.dumps(sorted(passed)))
    kafka = {name for file in cache.values() for name in json.loads(file.read_text())}

    brokers.start_millrace(context)
    millrace = {name for test in tests for name in passes(test, "millrace")}

    # A listed test covers its subtests, and fails its parents.
    faults = {name for name in kafka - millrace if not any(nested(name, other) for other in accepted)}
    counts = (
        f"of {len(tests)} tests, {len(kafka.intersection(tests))} pass on Kafka and "
        f"{len(millrace.intersection(tests))} on Millrace; with subtests, {len(kafka)} and {len(millrace)}; "
        f"{len(accepted & kafka - millrace)} accepted differences, {len(excluded)} excluded"
    )
    errors = [f"\n  passes only on Kafka: {name}" for name in sorted(faults)]
    errors += [f"\n  passes, but suites.toml lists it: {name}" for name in sorted(accepted & millrace)]
    expect(kafka and not errors, counts + "".join(errors))
    return counts


def listed(suite: str, kind: str) -> set[str]:
    return {name for group in SETTINGS[suite].get(kind, []) for name in group["tests"]}


def nested(one: str, other: str) -> bool:
    return all(a == b for a, b in zip(one.split("/"), other.split("/"), strict=False))
