"""Summarises the rounds of a comparison as Markdown tables and JSON."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from statistics import median

from interop.comparison.generator import Figures
from interop.comparison.workloads import SYSTEMS, Workload

# Above this share of the host's CPU in other processes, a run says little about the system.
OTHER_CPU_SHARE_MAX = 0.2
LEGEND = (
    "Medians of the rounds, with ranges in parentheses. The ratio is the rate of the workload's first row "
    "divided by this row's, round by round. CPU is in µs per record or transaction, and latency is per "
    "request. The main thread is that of the busiest node."
)


@dataclass
class Series:
    """The rounds of one system under one workload. A failure ends the series."""

    workload: Workload
    system: str
    transport: str = ""
    rounds: list[Figures] = field(default_factory=list)
    failure: str = ""

    @property
    def label(self) -> str:
        return SYSTEMS[self.system] + (f" ({self.transport})" if self.transport else "")

    def values(self, name: str) -> list[float]:
        return [figures[name] for figures in self.rounds]


def by_workload(results: Iterable[Series]) -> dict[Workload, list[Series]]:
    groups: dict[Workload, list[Series]] = {}
    for series in results:
        groups.setdefault(series.workload, []).append(series)
    return groups


def markdown(results: Sequence[Series]) -> str:
    header = ["workload", "system", "per second", "ratio", "p50 ms", "p99 ms", "p99.9 ms"]
    header += ["server CPU", "main thread", "client CPU"]
    rows: list[list[str]] = []
    sweep_rows: list[list[str]] = []
    for workload, group in by_workload(results).items():
        for series in group:
            row = [workload.title if series is group[0] else "", series.label, *cells(series, group[0])]
            if workload.group != "sweep":
                rows.append(row)
            elif series.failure:
                sweep_rows.append(row)
            else:
                memory = (number(median(series.values(name))) for name in ("connected_mib", "loaded_mib"))
                sweep_rows.append([*row, *memory])
    parts = [
        table(header, rows),
        table([*header, "MiB once connected", "MiB after the run"], sweep_rows),
        LEGEND,
        disturbances([figures for series in results for figures in series.rounds]),
    ]
    return "\n\n".join(filter(None, parts)) + "\n"


def as_json(results: Sequence[Series]) -> list[dict[str, object]]:
    return [
        {
            "workload": workload.name,
            "system": series.system,
            "transport": series.transport or None,
            **workload.load_for(series.system)._asdict(),
            "failure": series.failure or None,
            "median": {name: median(series.values(name)) for name in next(iter(series.rounds), ())},
            "ratios": ratios(group[0], series),
            "rounds": series.rounds,
        }
        for workload, group in by_workload(results).items()
        for series in group
    ]


def cells(series: Series, first: Series) -> list[str]:
    if series.failure:
        return [series.failure]
    names = ("p50_ms", "p99_ms", "p999_ms", "server_cpu_us", "main_thread_cpu_us", "client_cpu_us")
    *latencies, server, main, client = (number(median(series.values(name))) for name in names)
    main = main if series.system == "millrace" else ""
    return [spread(series.values("rate")), spread(ratios(first, series)), *latencies, server, main, client]


def ratios(first: Series, other: Series) -> list[float]:
    if first is other or first.failure or other.failure:
        return []
    return [a / b for a, b in zip(first.values("rate"), other.values("rate"), strict=True)]


def disturbances(runs: Sequence[Figures]) -> str:
    count = sum(figures["other_cpu_share"] > OTHER_CPU_SHARE_MAX for figures in runs)
    text = (
        f"In {count} of {len(runs)} runs, other work took over {OTHER_CPU_SHARE_MAX:.0%} of the host's CPU."
    )
    return text if count else ""


def table(header: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """The first two columns are text, and the others numbers."""
    rule = ["---", "---", *["--:"] * (len(header) - 2)]
    padded = ([*row, *[""] * (len(header) - len(row))] for row in (header, rule, *rows))
    return "\n".join(f"| {' | '.join(row)} |" for row in padded) if rows else ""


def spread(values: Sequence[float]) -> str:
    if len(values) < 2:
        return "".join(map(number, values))
    return f"{number(median(values))} ({number(min(values))} to {number(max(values))})"


def number(value: float) -> str:
    return f"{value:,.{0 if value >= 100 else 1 if value >= 10 else 2}f}"
