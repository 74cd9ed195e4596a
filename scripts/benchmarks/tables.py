"""Turns each benchmark's results into its table, a header row first, and puts tables into the page."""

import re
from collections.abc import Iterable, Iterator
from itertools import groupby
from operator import itemgetter
from statistics import median

from benchmarks.harness import Failure, Json
from interop.comparison.report import number, spread
from interop.comparison.workloads import SYSTEMS, WORKLOADS

# Each row is its cells joined by " | ".
Rows = Iterator[str]
DATABASES = {"postgres": "PostgreSQL", "on_mysql": "MySQL", "on_mariadb": "MariaDB"}
CONFLICT_WORKLOADS = {
    "P1": "5 point reads and 2 point writes, uniform over 1 M keys",
    "P2": "as P1, Zipfian",
    "P4": "as P1, with 32-byte keys and a common prefix",
    "M1": "as P4, with ranges in 20 % of reads and 1 % of writes",
    "S0": "reads and writes one short range each, at the oldest version of 50 batches of 2,500",
}


def markdown(rows: Rows) -> str:
    """Columns that hold only numbers are aligned right."""
    header, *body = rows
    columns = zip(*(row.split(" | ") for row in body), strict=True)
    numeric = (all(re.fullmatch(r"[\d,.]*( \([\d. to]+\))?", cell) for cell in cells) for cells in columns)
    rule = " | ".join("--:" if is_numeric else "---" for is_numeric in numeric)
    return "".join(f"| {row} |\n" for row in (header, rule, *body))


def replace(page: str, name: str, table: str) -> str:
    begin, end = f"<!-- BEGIN scripts/bench {name} -->\n", "<!-- END -->"
    before, _, rest = page.partition(begin)
    old, found, after = rest.partition(end)
    if not found or "<!--" in old or begin in after:
        raise Failure(f"the page needs exactly one {begin.strip()}, with {end} as the next comment")
    return f"{before}{begin}\n{table}\n{end}{after}"


def compare(results: list[Json]) -> Rows:
    cpu = "server CPU | main thread | client CPU"
    yield f"workload | system | per second | Millrace / this | p50 ms | p99 ms | p99.9 ms | {cpu}"
    fields = ("rate", "p50_ms", "p99_ms", "p999_ms", "server_cpu_us", "main_thread_cpu_us", "client_cpu_us")
    titles = {workload.name: workload.title for workload in WORKLOADS if workload.group != "sweep"}
    for series in (series for series in results[0]["results"] if series["workload"] in titles):
        if series["failure"]:
            raise Failure(f"{series['workload']} on {series['system']}: {series['failure']}")
        rate, *latencies, server, main, client = (number(series["median"][field]) for field in fields)
        title, main = (titles[series["workload"]], main) if series["system"] == "millrace" else ("", "")
        system, ratio = SYSTEMS[series["system"]], spread(series["ratios"])
        yield " | ".join([title, system, rate, ratio, *latencies, server, main, client])


def pauses(results: list[Json]) -> Rows:
    kills = [pause for run in results if run["fault"] == "kill" for pause in run["pauses_ms"]]
    hung = span(run["pause_ms"] for run in results if run["fault"] == "hung")
    slow = span((run["last_slow_ms"] / 1000 for run in results if run["fault"] == "slow"), ".1f")
    yield "fault | result"
    fault = "SIGKILL of the leader, a log server, a proxy or a resolver, five times each"
    yield f"{fault} | a median pause of {median(kills):.0f} ms; {span(kills)} ms"
    yield f"a disk hangs | a pause of {hung} ms"
    yield f"a disk takes 100 ms for each flush | the last wait over 100 ms ends after {slow} s"


def table(results: list[Json]) -> Rows:
    yield "updates | opened 3 s after the last write | opened at once"
    for updates, runs in groupby(results, itemgetter("updates")):
        cells = {
            run["idle_seconds"]: "{open_ms:.0f} ms, {peak_memory_mb:.0f} MB".format(**run) for run in runs
        }
        yield f"{count(updates)} | {cells[3]} | {cells[0]}"


def get(results: list[Json]) -> Rows:
    yield "rows | time | peak memory"
    yield from ("{rows:,} | {ms:.0f} ms | {mb:.0f} MB".format(**run) for run in results)


def api(results: list[Json]) -> Rows:
    titles = {"millrace": "Millrace", "millrace-id": "Millrace, `request_id`", "etcd": "etcd {etcd}"}
    yield "callers | system | per second | times etcd | p50 ms | p99 ms | server CPU, µs | client CPU, µs"
    for callers in sorted({run["callers"] for run in results}):
        level = [run for run in results if run["callers"] == callers]
        peer = [run["rate"] for run in level if run["system"] == "etcd"]
        for system, title in titles.items():
            runs = [run for run in level if run["system"] == system]
            ratios = [run["rate"] / rate for run, rate in zip(runs, peer, strict=True) if system != "etcd"]
            fields = ("rate", "p50_ms", "p99_ms", "cpu_us", "client_cpu_us")
            rate, *rest = (number(median(run[field] for run in runs)) for field in fields)
            yield " | ".join([str(callers), title.format(**runs[0]), rate, spread(ratios), *rest])


def kafka(results: list[Json]) -> Rows:
    settings = {"Kafka flush.messages=1": "`flush.messages=1`", "Kafka without fsync": "no fsync"}
    yield "partitions | Kafka | produce rate | consume rate | peak memory"
    for partitions, (ours, *peers) in groupby(results, itemgetter("partitions")):
        for peer in peers:
            ratios = (
                f"{ours[name] / peer[name]:.2f}" for name in ("produce_rate", "consume_rate", "peak_mib")
            )
            yield " | ".join([str(partitions), settings[peer["broker"]], *ratios])


def kafka_transactions(results: list[Json]) -> Rows:
    yield "producers | commits a second | times Kafka | times Kafka with a 1 ms backoff"
    for producers in sorted({run["producers"] for run in results}):
        ours, default, tuned = (run["rate"] for run in results if run["producers"] == producers)
        yield f"{producers} | {ours:,.0f} | {ours / default:.2f} | {ours / tuned:.2f}"


def kafka_compression(results: list[Json]) -> Rows:
    ours, peer, *batches = results
    titles = {
        "disk_bytes": "disk bytes per record",
        "fetched_bytes": "fetched bytes per record",
        "produce_rate": "records produced a second",
        "consume_rate": "recent records consumed a second",
        "catch_up_rate": "old records consumed a second",
        "produce_cpu_us": "broker CPU per produced record, µs",
        "consume_cpu_us": "broker CPU per recent consumed record, µs",
    }
    yield "measurement | Millrace | Kafka | Millrace / Kafka"
    for name, title in titles.items():
        yield f"{title} | {number(ours[name])} | {number(peer[name])} | {ours[name] / peer[name]:.2f}"
    for run in batches:
        yield "peak MiB above idle, batches of {records:,} records | {peak_mib:,.0f} |  | ".format(**run)


def drain(results: list[Json]) -> Rows:
    rate, cpu = "rate relative to `pg_recvlogical` (range)", "CPU seconds: ingester, `pg_recvlogical`"
    yield f"format | rows per transaction | {rate} | {cpu}"
    for (name, size), (*runs,) in groupby(results, itemgetter("format", "size")):
        own, peer = (median(run[field] for run in runs) for field in ("own_cpu_s", "peer_cpu_s"))
        ratios = spread([run["peer_s"] / run["own_s"] for run in runs])
        yield f"{name} | {size:,} | {ratios} | {own:.2f}, {peer:.2f}"


def large_transaction(results: list[Json]) -> Rows:
    peaks = {run["module"].rpartition("::")[2]: run["peak_mb"] for run in results}
    yield "source | peak resident memory"
    yield from (f"{name} | {peaks[module]} MB" for module, name in DATABASES.items())


def backfill(results: list[Json]) -> Rows:
    run = results[0] | results[1]
    idle, busy = (median(run["live_p99_us"][name]) / 1000 for name in ("without", "with"))
    yield "measurement | result"
    yield (
        "import, including {validation_seconds:.0f} s of validation | {seconds:.0f} s, "
        "{rows_per_second:,} rows/s; {importer_cpu_seconds:.0f} CPU seconds in the importer"
    ).format(**run)
    latency = f"{idle:.1f} ms without the import, {busy:.1f} ms with it: {run['median_p99_ratio']:.2f} times"
    yield f"live commit p99, median of 2 s windows | {latency}"
    yield "one month | all {exact_slice_rows:,} rows, from {percent_read} % of the stream's bytes".format(
        **run
    )


def backup(results: list[Json]) -> Rows:
    rate, ratio, restore = (
        median(run[name] for run in results)
        for name in ("backup_mb_per_s", "backup_ratio", "restore_mb_per_s")
    )
    peak, restore_peak = (max(run[name] for run in results) for name in ("backup_peak_mb", "restore_peak_mb"))
    yield "measurement | result"
    yield f"backup to a directory | {rate:,.0f} MB/s, {ratio:.2f} of catch-up; at most {peak} MB of memory"
    yield f"restore | {restore:,.0f} MB/s; at most {restore_peak} MB"


def archive(results: list[Json]) -> Rows:
    yield "measurement | result"
    for run in (run for run in results if "history_mib" in run):
        result = f"{run['seconds']:.1f} s; {run['copied_bytes'] / 1e6:.0f} MB copied"
        yield f"replacement with {run['history_mib']:,} MiB of history | {result}"
    for run in (run for run in results if "streams" in run):
        result = f"{run['puts_per_minute']:.0f} PUT and {run['others_per_minute']:.0f} others a minute"
        yield f"requests with {run['streams']:,} streams | {result}"
    for _, (*runs,) in groupby((run for run in results if "commits" in run), itemgetter("commits")):
        objects, gets, start_ms, rss = (
            median(run[name] for run in runs) for name in ("objects", "gets", "start_ms", "rss_bytes")
        )
        result = f"{gets:.0f} GETs for a sparse read; a start takes {start_ms:.0f} ms and {rss / 1e6:.0f} MB"
        yield f"{objects:,.0f} objects | {result}"
    raw, pull, idle, busy = (
        median(run[name] for run in results if name in run)
        for name in ("raw_mb_per_s", "pull_mb_per_s", "idle_p99_us", "busy_p99_us")
    )
    yield f"catch-up from the bucket | {pull:,.0f} MB/s, {pull / raw:.2f} of the raw download"
    yield f"commit p99 meanwhile | {busy / 1000:.1f} ms, {busy / idle:.2f} times that without"


def audit(results: list[Json]) -> Rows:
    (run,) = results
    rounds, cpu = span(run["round_ratios"], ".2f"), 100 * (run["node_cpu_on_over_off"] - 1)
    short, long = (
        f"{log['peak_rss_bytes'] / 1e6:.0f} MB for {count(round(log['transactions'], -3))}"
        for log in (run["short_log"], run["long_log"])
    )
    writes = run["long_log"]["window_writes_max"] / run["short_log"]["window_writes_max"]
    yield "measurement | result"
    yield (
        f"throughput with audit | {run['throughput_on_over_off']:.2f} of that without (single rounds: "
        f"{rounds}); {abs(cpu):.0f} % {'less' if cpu < 0 else 'more'} node CPU for a commit"
    )
    yield f"`audit verify` | {short} transactions; {long}, with {writes:.1f} times the writes in a window"


def sim_example(results: list[Json]) -> Rows:
    yield "seeds | seeds a second on one thread"
    yield from (f"{run['seeds']:,} | {run['seeds'] / run['seconds']:.1f}" for run in results)


def resolver(results: list[Json]) -> Rows:
    yield "workload | transaction | time per transaction | longest batch"
    for name, (*runs,) in groupby(results, itemgetter("workload")):
        ns, us = (median(run[field] for run in runs) for field in ("ns_per_txn", "batch_max_us"))
        yield f"{name} | {CONFLICT_WORKLOADS[name]} | {ns:,.0f} ns | {us / 1000:.1f} ms"


def span(values: Iterable[float], form: str = ",.0f") -> str:
    ordered = sorted(values)
    return f"{ordered[0]:{form}} to {ordered[-1]:{form}}"


def count(value: int) -> str:
    return f"{value / 1e6:.3g} million" if value >= 1e6 else f"{value:,}"
