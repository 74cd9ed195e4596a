"""Finds and runs the checks."""

import argparse
import importlib
import pkgutil
import shutil
import signal
import sys
import tempfile
import time
import traceback
from pathlib import Path
from types import ModuleType

from interop import checks
from interop.harness import TARGET, Context, Failure, tail


def main() -> int:
    names = [module.name for module in pkgutil.iter_modules(checks.__path__)]
    modules = {name: importlib.import_module(f"interop.checks.{name}") for name in names}
    summaries = [f"  {name:18}{str(module.__doc__).splitlines()[0]}" for name, module in modules.items()]
    parser = argparse.ArgumentParser(
        prog="scripts/interop",
        epilog="\n".join(["checks:", *summaries]),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("checks", nargs="*", default=["quick"], help="quick (default), all, lint, or checks")
    parser.add_argument("--short", action="store_true", help="run the checks' short forms, as quick does")
    for module in modules.values():
        if hasattr(module, "add_options"):
            module.add_options(parser)
    options = parser.parse_args()
    options.short |= "quick" in options.checks
    if unknown := set(options.checks) - {"quick", "all", *names}:
        parser.error(f"no such check: {', '.join(sorted(unknown))}")

    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    passed = [
        run_check(name, module, options)
        for name, module in modules.items()
        if {name, *getattr(module, "SUITES", {"all"})} & set(options.checks)
    ]
    return 0 if all(passed) else 1


def run_check(name: str, module: ModuleType, options: argparse.Namespace) -> bool:
    directory = Path(tempfile.mkdtemp(prefix=f"run-{name}-", dir=TARGET))
    started = time.monotonic()
    try:
        with Context(directory, options) as context:
            figures = module.check(context)
    except Exception as error:
        reason = error if isinstance(error, Failure) else traceback.format_exc()
        print(f"FAIL {name}: {reason}\n     logs and data: {directory}", flush=True)
        for log in sorted(directory.glob("*/node-*.log")):
            print(f"--- {log.relative_to(directory)}\n{tail(log.read_text(errors='replace'))}", flush=True)
        return False
    shutil.rmtree(directory)
    print(f"ok   {name}: {figures} ({time.monotonic() - started:.0f} s)", flush=True)
    return True


if __name__ == "__main__":
    sys.exit(main())
