"""The options that change a benchmark's settings."""

import argparse
from pathlib import Path

from interop.benchmarks.comparison.workloads import SYSTEMS, WORKLOADS
from interop.harness import TARGET


def add_options(parser: argparse.ArgumentParser) -> None:
    names = sorted({name for workload in WORKLOADS for name in (workload.name, workload.group)})
    option = parser.add_argument_group("compare").add_argument
    option("--workloads", nargs="+", choices=names, default=names, metavar="NAME", help="any of: %(choices)s")
    option("--systems", nargs="+", choices=SYSTEMS, default=list(SYSTEMS), help="default: all")
    option("--seconds", type=float, default=2, metavar="N", help="per run, also of counter; default: 2")
    option("--warm-up-seconds", type=float, default=0.5, metavar="N", help="per run; default: 0.5")
    option("--jvm-warm-up-seconds", type=float, default=60, metavar="N", help="default: 60")
    option("--kafka-partitions", type=positive, default=1, metavar="N", help="default: 1, for one order")
    option("--client-threads", type=positive, default=1, metavar="N", help="of the generator; default: 1")
    option("--results", type=Path, default=TARGET / "compare", metavar="DIR", help="for table, JSON and plot")
    option = parser.add_argument_group("compare, mtu and replicated").add_argument
    option("--rounds", type=positive, default=3, metavar="N", help="also of counter and queue; default: 3")
    option("--transport", nargs="+", choices=("quic", "tcp"), default=[""], help="Millrace's address schemes")
    option("--serve-arguments", default="", metavar="WORDS", help="as in --serve-arguments='--knob a=1'")
    option("--pull-mb", type=positive, default=1000, metavar="N", help="of mtu's stream; default: 1000")
    option = parser.add_argument_group("the Kafka benchmarks").add_argument
    option("--millrace-only", action="store_true", help="do not run Kafka")
    option("--records", type=int, metavar="N", help="per run; default: 600000, or 20000 in a short run")
    option("--record-bytes", type=int, default=1000, metavar="N", help="default: 1000")
    option("--partitions", type=int, nargs="*", default=[1, 64], metavar="N", help="default: 1 64")
    option("--producer", action="append", default=[], metavar="NAME=VALUE", help="a producer setting")
    option("--knob", action="append", default=[], metavar="NAME=VALUE", help="a knob of Millrace")
    option("--memory-seconds", type=int, metavar="N", help="default: 48, or 8 in a short run; 0 skips it")


def positive(text: str) -> int:
    if int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text} must be at least 1")
    return int(text)
