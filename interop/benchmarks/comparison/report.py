"""Summarises the rounds of a comparison as Markdown tables and JSON."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from statistics import median

from interop.benchmarks.comparison.workloads import SYSTEMS, Workload
from interop.benchmarks.markdown import number, spread, table
from interop.benchmarks.runs import Figures, medians

# Above this share of the host's CPU in other processes, a run says little about the system.
OTHER_CPU_SHARE_MAX = 0.2
COST_COLUMNS = "p50 ms | p99 ms | p99.9 ms | server CPU | main thread | client CPU"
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
    rows = [f"workload | system | per second | ratio | {COST_COLUMNS}"]
    sweep_rows = [f"{rows[0]} | MiB once connected | MiB after the run"]
    for workload, group in by_workload(results).items():
        is_sweep = workload.group == "sweep"
        for series in group:
            row = [workload.title if series is group[0] else "", series.label, *cells(series, group[0])]
            if is_sweep and not series.failure:
                row += map(number, medians(series.rounds, "connected_mib loaded_mib"))
            (sweep_rows if is_sweep else rows).append(" | ".join(row))
    runs = [figures for series in results for figures in series.rounds]
    parts = [table(rows).rstrip(), table(sweep_rows).rstrip(), LEGEND, disturbances(runs)]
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
    costs = cost_cells(series.system, series.rounds)
    return [spread(series.values("rate")), spread(ratios(first, series)), *costs]


def cost_cells(system: str, rounds: Sequence[Figures]) -> list[str]:
    names = "p50_ms p99_ms p999_ms server_cpu_us main_thread_cpu_us client_cpu_us"
    *others, main, client = map(number, medians(rounds, names))
    return [*others, main if system == "millrace" else "", client]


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
