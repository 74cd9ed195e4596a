"""Runs benchmarks, keeps their JSON under target/bench, and prints their tables."""

import argparse
import json
import os
import shutil
import signal
import sys
from contextlib import redirect_stdout
from pathlib import Path
from subprocess import check_call
from tempfile import TemporaryDirectory

from interop.benchmarks import markdown, settings
from interop.benchmarks.catalog import BENCHMARKS, NEEDS, SETTINGS
from interop.benchmarks.runs import Figures
from interop.harness import TARGET, Context, Failure, print_failure, raise_open_file_limit, run
from interop.millrace import binary, build

VENV = TARGET / "venv"
PAGE = Path("docs/src/benchmarks.md")


def main() -> int:
    options = parse(sys.argv[1:])
    if options.list:
        signal.signal(signal.SIGPIPE, signal.SIG_DFL)
        print(f"{'benchmark':20}minutes  {'needs':33}settings")
        for name, benchmark in BENCHMARKS.items():
            needs = ", ".join(benchmark.needs.split())
            print(f"{name:20}{benchmark.minutes:7}  {needs:33}{SETTINGS.get(name, [''])[0]}".rstrip())
        return 0
    named = list(BENCHMARKS) if options.all else options.run
    names = named or ["disk"]
    if missing := [
        f"scripts/bench {f'--run {name} ' if named else ''}needs {need}; {NEEDS[need][1]}"
        for name in names
        for need in BENCHMARKS[name].needs.split()
        if not NEEDS[need][0]()
    ]:
        print(*missing, sep="\n", file=sys.stderr)
        return 2
    if any("venv" in BENCHMARKS[name].needs for name in names) and Path(sys.prefix) != VENV:
        check_call(["bash", "scripts/interop", "install"])
        os.execl(VENV / "bin/python", VENV / "bin/python", *sys.orig_argv[1:])
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    raise_open_file_limit()
    os.environ["MILLRACE_BINARY"] = find_binary()
    passed = [run_benchmark(name, options_for(name, sys.argv[1:])) for name in names]
    if options.write:
        print(f"Check the host and the conclusions in {PAGE} against the new tables.", file=sys.stderr)
    return 0 if all(passed) else 1


def parse(arguments: list[str], defaults: argparse.Namespace | None = None) -> argparse.Namespace:
    epilog = "The settings that --list shows replace these defaults, and your options replace both."
    parser = argparse.ArgumentParser(prog="scripts/bench", description=__doc__, epilog=epilog)
    option = parser.add_argument
    mode = parser.add_mutually_exclusive_group().add_argument
    option("directory", nargs="?", default="target", help="on the disk to measure; default: target")
    mode("--list", action="store_true", help="list the benchmarks, with their times without builds")
    mode("--run", nargs="+", choices=BENCHMARKS, metavar="NAME", help="run these benchmarks")
    mode("--all", action="store_true", help="run every benchmark")
    mode = parser.add_mutually_exclusive_group().add_argument
    mode("--write", action="store_true", help=f"replace their tables in {PAGE}")
    mode("--quick", action="store_true", dest="short", help="use tiny sizes, to check that they work")
    option("--json", action="store_true", help="print JSON lines instead of tables")
    option("--rows", type=settings.positive, metavar="N", help="of backfill and drain")
    option("--megabytes", type=settings.positive, metavar="N", help="of archive and large-transaction")
    option("--streams", type=settings.positive, metavar="N", help="the larger number, in streams")
    option("--jobs", type=settings.positive, metavar="N", help="the later job number, in queue")
    option("--baseline", type=Path, metavar="BINARY", help="another build, for replicated and delay")
    settings.add_options(parser)
    options = parser.parse_args(arguments, defaults)
    if options.write and not (options.all or options.run):
        parser.error("--write needs --run or --all")
    return options


def options_for(name: str, arguments: list[str]) -> argparse.Namespace:
    """The catalog's settings, overridden by the command line."""
    is_quick = parse(arguments).short
    preset = SETTINGS.get(name, ("", ""))[is_quick]
    return parse(arguments, parse([*preset.split(), f"--results={results_directory(is_quick) / name}"]))


def results_directory(is_quick: bool) -> Path:
    return Path("target/bench/quick" if is_quick else "target/bench")


def find_binary() -> str:
    try:
        path = os.environ.get("MILLRACE") or os.environ.get("MILLRACE_BINARY") or build("millrace", "release")
    except Failure as error:
        sys.exit(str(error))
    return os.path.abspath(shutil.which(path) or sys.exit(f"{path} is not an executable file"))


def run_benchmark(name: str, options: argparse.Namespace) -> bool:
    benchmark = BENCHMARKS[name]
    # Benchmarks with peers work where those are installed.
    parent = TARGET if "venv" in benchmark.needs else options.directory or "target"
    os.makedirs(parent, exist_ok=True)
    json_output = sys.stdout if options.json else sys.stderr
    with TemporaryDirectory(prefix="bench-", dir=parent) as directory, redirect_stdout(sys.stderr):
        try:
            with Context(Path(directory).resolve(), options) as context:
                results = benchmark.run(context, json_output)
            output = publish(name, results, options)
        except Exception as error:
            print_failure(name, error, Path(directory))
            return False
    if not options.json:
        print(output, flush=True)
    return True


def publish(name: str, results: list[Figures], options: argparse.Namespace) -> str:
    """Stores the results, and returns the text for stdout."""
    if not (options.all or options.run):
        return json.dumps(results[0], indent=1)
    version = run(binary("release"), "--version").strip()
    path = results_directory(options.short) / f"{name}.json"
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps({"version": version, "results": results}, indent=1) + "\n")
    table = BENCHMARKS[name].markdown(results)
    if options.write and table and BENCHMARKS[name].is_on_page:
        PAGE.write_text(markdown.replace(PAGE.read_text(), name, table))
        if name == "compare":
            shutil.copy(options.results / "compare.svg", PAGE.parent)
    return f"## {name} ({path})\n\n{table}"


if __name__ == "__main__":
    sys.exit(main())
