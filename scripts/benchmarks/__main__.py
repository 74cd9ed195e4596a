"""Runs benchmarks, keeps their JSON under target/bench, and prints their tables."""

import argparse
import json
import os
import shutil
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from subprocess import CalledProcessError, check_call, check_output
from tempfile import TemporaryDirectory

from benchmarks import tables
from benchmarks.catalog import BENCHMARKS, NEEDS, results_directory
from benchmarks.harness import Context, Failure, say

PAGE = Path("docs/src/benchmarks.md")


def main() -> int:
    options = parse()
    if options.list:
        print(f"{'benchmark':20}minutes  needs")
        for name, benchmark in BENCHMARKS.items():
            print(f"{name:20}{benchmark.minutes:7}  {', '.join(benchmark.needs.split())}".rstrip())
        return 0
    named = list(BENCHMARKS) if options.all else options.run
    names = named or ["disk"]
    if missing := [
        f"scripts/bench {f'--run {name} ' if named else ''}needs {need}; {NEEDS[need][1]}"
        for name in names
        for need in BENCHMARKS[name].needs.split()
        if not NEEDS[need][0]()
    ]:
        say("\n".join(missing))
        return 2
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    binary, failed = find_binary(), False
    for name in names:
        try:
            with scratch(options.directory) as directory:
                run(name, Context(binary, directory, options.quick), options)
        except (Failure, CalledProcessError) as error:
            say(f"FAIL {name}: {error}")
            failed = True
    if options.write:
        say(f"Check the text of {PAGE} against the new tables: it names the host and draws conclusions.")
    return int(failed)


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/bench", description=__doc__)
    option, mode = parser.add_argument, parser.add_mutually_exclusive_group().add_argument
    option("directory", nargs="?", default="target", help="on the disk to measure; default: target")
    mode(
        "--list", action="store_true", help="list the benchmarks, their times without builds, and their needs"
    )
    mode("--run", nargs="+", choices=BENCHMARKS, metavar="NAME", help="run these benchmarks")
    mode("--all", action="store_true", help="run every benchmark")
    mode = parser.add_mutually_exclusive_group().add_argument
    mode("--write", action="store_true", help=f"replace their tables in {PAGE}")
    mode("--quick", action="store_true", help="use tiny sizes, to check that the benchmarks work")
    options = parser.parse_args()
    if options.write and not (options.all or options.run):
        parser.error("--write needs --run or --all")
    return options


def find_binary() -> str:
    binary = os.environ.get("MILLRACE") or os.environ.get("MILLRACE_BINARY")
    if not binary:
        check_call(["cargo", "build", "--release", "--quiet", "-p", "millrace"])
        binary = f"{os.environ.get('CARGO_TARGET_DIR') or 'target'}/release/millrace"
    return os.path.abspath(shutil.which(binary) or sys.exit(f"{binary} is not an executable file"))


@contextmanager
def scratch(parent: str) -> Iterator[Path]:
    os.makedirs(parent or "target", exist_ok=True)
    with TemporaryDirectory(prefix="bench-", dir=parent or "target") as directory:
        yield Path(directory).resolve()


def run(name: str, context: Context, options: argparse.Namespace) -> None:
    benchmark, directory = BENCHMARKS[name], results_directory(context.quick)
    if not (results := benchmark.measure(context)):
        raise Failure("it reported no figures")
    if not (options.all or options.run):
        print(json.dumps(results[0], indent=1))
        return
    version = check_output([context.binary, "--version"], text=True).strip()
    directory.mkdir(parents=True, exist_ok=True)
    path = directory / f"{name}.json"
    path.write_text(json.dumps({"version": version, "results": results}, indent=1) + "\n")
    table = tables.markdown(benchmark.table(results)) if benchmark.table else ""
    print(f"## {name} ({path})\n\n{table}", flush=True)
    if options.write and table:
        PAGE.write_text(tables.replace(PAGE.read_text(), name, table))
        if name == "compare":
            shutil.copy(directory / "compare/compare.svg", PAGE.parent)


if __name__ == "__main__":
    sys.exit(main())
