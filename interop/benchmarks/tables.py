"""Turns each benchmark's results into its table, a header row first."""

from collections.abc import Iterator
from itertools import groupby
from operator import itemgetter
from statistics import median, mode

from interop.benchmarks.comparison.report import COST_COLUMNS, cost_cells
from interop.benchmarks.comparison.workloads import SYSTEMS, WORKLOADS
from interop.benchmarks.markdown import count, number, span, spread
from interop.benchmarks.runs import Figures, medians
from interop.harness import Failure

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


def compare(results: list[Figures]) -> Rows:
    yield f"workload | system | per second | Millrace / this | {COST_COLUMNS}"
    titles = {workload.name: workload.title for workload in WORKLOADS if workload.group != "sweep"}
    for series in (series for series in results[0]["results"] if series["workload"] in titles):
        if series["failure"]:
            raise Failure(f"{series['workload']} on {series['system']}: {series['failure']}")
        system = series["system"]
        title = titles[series["workload"]] if system == "millrace" else ""
        label = SYSTEMS[system] + (f" ({series['transport']})" if series["transport"] else "")
        rates = [number(series["median"]["rate"]), spread(series["ratios"])]
        yield " | ".join([title, label, *rates, *cost_cells(system, series["rounds"])])


def mtu(results: list[Figures]) -> Rows:
    yield "transport | link | server CPU s per GB | times loopback | main thread | client | MB/s"
    path = itemgetter("transport", "link")
    loopback_cpu: dict[str, list[float]] = {}
    for transport, link in dict.fromkeys(map(path, results)):
        runs = [run for run in results if path(run) == (transport, link)]
        cpu = [run["server_cpu_s_per_gb"] for run in runs]
        # Each transport's first run is on loopback.
        base = loopback_cpu.setdefault(transport, cpu)
        ratios = [a / b for a, b in zip(cpu, base, strict=True) if b and cpu is not base]
        others = map(number, medians(runs, "main_thread_cpu_s_per_gb client_cpu_s_per_gb mb_per_s"))
        yield " | ".join([transport or "default", link, spread(cpu), spread(ratios), *others])


def pauses(results: list[Figures]) -> Rows:
    kills = [pause for run in results if run["fault"] == "kill" for pause in run["pauses_ms"]]
    hung = span(run["pause_ms"] for run in results if run["fault"] == "hung")
    slow = span((run["last_slow_ms"] / 1000 for run in results if run["fault"] == "slow"), ".1f")
    yield "fault | result"
    fault = "SIGKILL of the leader, a log server, a proxy or a resolver, five times each"
    yield f"{fault} | a median pause of {median(kills):.0f} ms; {span(kills)} ms"
    yield f"a disk hangs | a pause of {hung} ms"
    yield f"a disk takes 100 ms for each flush | the last wait over 100 ms ends after {slow} s"


def table(results: list[Figures]) -> Rows:
    yield "updates | opened 3 s after the last write | opened at once"
    for updates, runs in groupby(results, itemgetter("updates")):
        cells = {
            run["idle_seconds"]: "{open_ms:.0f} ms, {peak_memory_mb:.0f} MB".format(**run) for run in runs
        }
        yield f"{count(updates)} | {cells[3]} | {cells[0]}"


def get(results: list[Figures]) -> Rows:
    yield "rows | time | peak memory"
    yield from ("{rows:,} | {ms:.0f} ms | {mb:.0f} MB".format(**run) for run in results)


def api(results: list[Figures]) -> Rows:
    titles = {"millrace": "Millrace", "millrace-id": "Millrace, `request_id`", "etcd": "etcd {etcd}"}
    yield "callers | system | per second | times etcd | p50 ms | p99 ms | server CPU, µs | client CPU, µs"
    for callers in sorted({run["callers"] for run in results}):
        level = [run for run in results if run["callers"] == callers]
        peer = [run["rate"] for run in level if run["system"] == "etcd"]
        for system, title in titles.items():
            runs = [run for run in level if run["system"] == system]
            ratios = [run["rate"] / rate for run, rate in zip(runs, peer, strict=True) if system != "etcd"]
            rate, *rest = map(number, medians(runs, "rate p50_ms p99_ms cpu_us client_cpu_us"))
            yield " | ".join([str(callers), title.format(**runs[0]), rate, spread(ratios), *rest])


def ratios_by_round(runs: list[Figures], base: list[Figures], name: str) -> str:
    """Empty if the runs are their own base."""
    return "" if runs is base else spread([a[name] / b[name] for a, b in zip(runs, base, strict=True)])


def counter(results: list[Figures]) -> Rows:
    titles = {**SYSTEMS, "millrace-id": "Millrace, `request_id`"}
    beside = "times a lone writer | times etcd | times PostgreSQL"
    yield f"system | writers | nodes called | adds a second | p50 ms | p99 ms | {beside}"
    case = itemgetter("system", "writers", "nodes_called")
    cases = {key: [run for run in results if case(run) == key] for key in map(case, results)}
    for (system, writers, nodes), runs in cases.items():
        bases = [(system, 1, 1)]
        if system.startswith("millrace"):
            bases += [("etcd", writers, 1), ("postgres", writers, 1)]
        ratios = (ratios_by_round(runs, cases[base], "rate") for base in bases)
        figures = map(number, medians(runs, "rate p50_ms p99_ms"))
        yield " | ".join([titles[system], str(writers), str(nodes), *figures, *ratios])


def queue(results: list[Figures]) -> Rows:
    early, late = results[::2], results[1::2]
    yield f"taking a job | around job {early[0]['job']:,} | around job {late[0]['job']:,} | ratio"
    for name, title in {
        "node_cpu_us": "CPU of all nodes, µs",
        "p50_ms": "p50 ms",
        "p99_ms": "p99 ms",
    }.items():
        figures = map(number, medians(early, name) + medians(late, name))
        yield " | ".join([title, *figures, ratios_by_round(late, early, name)])


def kafka(results: list[Figures]) -> Rows:
    settings = {"Kafka flush.messages=1": "`flush.messages=1`", "Kafka without fsync": "no fsync"}
    yield "partitions | Kafka | produce rate | consume rate | peak memory"
    runs = (run for run in results if "broker" in run)
    for partitions, (ours, *peers) in groupby(runs, itemgetter("partitions")):
        for peer in peers:
            ratios = (
                f"{ours[name] / peer[name]:.2f}" for name in ("produce_rate", "consume_rate", "peak_mib")
            )
            yield " | ".join([str(partitions), settings[peer["broker"]], *ratios])


def kafka_transactions(results: list[Figures]) -> Rows:
    yield "producers | commits a second | times Kafka | times Kafka with a 1 ms backoff"
    for producers in sorted({run["producers"] for run in results}):
        ours, *peers = (run["rate"] for run in results if run["producers"] == producers)
        yield " | ".join([f"{producers} | {ours:,.0f}", *(f"{ours / peer:.2f}" for peer in peers)])


def kafka_compression(results: list[Figures]) -> Rows:
    ours, *peers = (run for run in results if "broker" in run)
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
        beside = (f"{number(peer[name])} | {ours[name] / peer[name]:.2f}" for peer in peers)
        yield " | ".join([title, number(ours[name]), *beside])
    for run in (run for run in results if "records" in run):
        yield "peak MiB above idle, batches of {records:,} records | {peak_mib:,.0f}".format(**run)


def drain(results: list[Figures]) -> Rows:
    rate, cpu = "rate relative to `pg_recvlogical` (range)", "CPU seconds: ingester, `pg_recvlogical`"
    yield f"format | rows per transaction | {rate} | {cpu}"
    for (name, size), (*runs,) in groupby(results, itemgetter("format", "size")):
        own, peer = medians(runs, "own_cpu_s peer_cpu_s")
        ratios = spread([run["peer_s"] / run["own_s"] for run in runs])
        yield f"{name} | {size:,} | {ratios} | {own:.2f}, {peer:.2f}"


def large_transaction(results: list[Figures]) -> Rows:
    peaks = {run["module"].rpartition("::")[2]: run["peak_mb"] for run in results}
    yield "source | peak resident memory"
    yield from (f"{name} | {peaks[module]} MB" for module, name in DATABASES.items())


def backfill(results: list[Figures]) -> Rows:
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


def backup(results: list[Figures]) -> Rows:
    rate, ratio, restore = medians(results, "backup_mb_per_s backup_ratio restore_mb_per_s")
    peak, restore_peak = (max(run[name] for run in results) for name in ("backup_peak_mb", "restore_peak_mb"))
    yield "measurement | result"
    yield f"backup to a directory | {rate:,.0f} MB/s, {ratio:.2f} of catch-up; at most {peak} MB of memory"
    yield f"restore | {restore:,.0f} MB/s; at most {restore_peak} MB"


def archive(results: list[Figures]) -> Rows:
    yield "measurement | result"
    for run in (run for run in results if "history_mib" in run):
        result = f"{run['seconds']:.1f} s; {run['copied_bytes'] / 1e6:.0f} MB copied"
        yield f"replacement with {run['history_mib']:,} MiB of history | {result}"
    for run in (run for run in results if "streams" in run):
        result = f"{run['puts_per_minute']:.0f} PUT and {run['others_per_minute']:.0f} others a minute"
        yield f"requests with {run['streams']:,} streams | {result}"
    for _, (*runs,) in groupby((run for run in results if "commits" in run), itemgetter("commits")):
        objects, gets, start_ms, rss = medians(runs, "objects gets start_ms rss_bytes")
        result = f"{gets:.0f} GETs for a sparse read; a start takes {start_ms:.0f} ms and {rss / 1e6:.0f} MB"
        yield f"{objects:,.0f} objects | {result}"
    raw, pull, idle, busy = medians(results, "raw_mb_per_s pull_mb_per_s idle_p99_us busy_p99_us")
    yield f"catch-up from the bucket | {pull:,.0f} MB/s, {pull / raw:.2f} of the raw download"
    yield f"commit p99 meanwhile | {busy / 1000:.1f} ms, {busy / idle:.2f} times that without"


STREAM_ROWS = (
    ("creations a second", "creations_per_s", 1, "{:,.0f}"),
    ("a new client's first commit", "first_commit_ms", 1, "{:.1f} ms"),
    ("idle CPU", "idle_cpu_percent", 1, "{:.1f} %"),
    ("restart until a commit", "start_ms", 1, "{:,.0f} ms"),
    ("memory then", "rss_bytes", 1e6, "{:,.0f} MB"),
    ("in use: a new consumer's first checkpoint", "checkpoint_ms", 1, "{:.1f} ms"),
    ("in use: an event and its checkpoint, by prefix", "prefix_round_ms", 1, "{:.1f} ms"),
    ("in use: idle CPU", "used_idle_cpu_percent", 1, "{:.1f} %"),
    ("in use: restart until a commit", "used_start_ms", 1, "{:,.0f} ms"),
    ("in use: memory after two retention passes", "used_rss_bytes", 1e6, "{:,.0f} MB"),
    ("three nodes: pause when the leader is killed", "failover_ms", 1, "{:,.0f} ms"),
    ("three nodes: longest pause while it returns", "return_ms", 1, "{:,.0f} ms"),
    ("deleted: restart until a commit", "emptied_start_ms", 1, "{:,.0f} ms"),
    ("deleted: memory then", "emptied_rss_bytes", 1e6, "{:,.0f} MB"),
)


def streams(results: list[Figures], unit: str = "streams") -> Rows:
    few, many = results
    yield f"measurement | {few['streams']:,} {unit} | {many['streams']:,} {unit} | ratio"
    for title, key, scale, form in STREAM_ROWS:
        if key in few:
            cells = " | ".join(form.format(run[key] / scale) for run in (few, many))
            yield f"{title} | {cells} | {many[key] / few[key]:.2f}"


def dml(results: list[Figures]) -> Rows:
    costs = "CPU µs | times PostgreSQL | disk bytes | versions"
    yield f"load | replicas | per second | times PostgreSQL | {costs}"
    for (replicas, load), group in groupby(results, itemgetter("replicas", "load")):
        runs = list(group)
        own, peer = ([run for run in runs if run["system"] == name] for name in ("Millrace", "PostgreSQL"))
        cells = [load, str(replicas)]
        for name in ("per_s", "cpu_us"):
            (value,), (other,) = medians(own, name), medians(peer, name)
            cells += [number(value), number(value / other)]
        yield " | ".join([*cells, *map(number, medians(own, "disk_bytes versions"))])


def scale(results: list[Figures]) -> Rows:
    yield "load | nodes | busiest thread | its CPU µs | ceiling per second | times three nodes | all CPU µs"
    for load in dict.fromkeys(run["load"] for run in results):
        of_load = [run for run in results if run["load"] == load]
        three, nine = ([run for run in of_load if run["nodes"] == nodes] for nodes in (3, 9))
        for runs in (three, nine):
            busiest_us, cpu_us = medians(runs, "busiest_us cpu_us")
            ratios = [a["busiest_us"] / b["busiest_us"] for a, b in zip(three, runs, strict=True)]
            thread = mode(run["thread"] for run in runs)
            figures = (number(busiest_us), number(round(1e6 / busiest_us, -2)))
            gain = "" if runs is three else spread(ratios)
            yield " | ".join([load, str(runs[0]["nodes"]), thread, *figures, gain, number(cpu_us)])


def replicated(results: list[Figures]) -> Rows:
    counts = "versions | flushes | packets | wake-ups | disk bytes | network bytes"
    keys = "per_s p50_us versions flushes packets wakeups bytes_written network_bytes node_cpu_us"
    yield f"load | build | commits a second | ratio | p50 µs | {counts} | node CPU µs"
    for load in dict.fromkeys(run["load"] for run in results):
        of_load = [run for run in results if run["load"] == load]
        builds = sorted({run["build"] for run in of_load})
        runs = {build: [run for run in of_load if run["build"] == build] for build in builds}
        for build, own in runs.items():
            ratio = median(a["per_s"] / b["per_s"] for a, b in zip(own, runs[builds[0]], strict=True))
            rate, *costs = map(number, medians(own, keys))
            yield " | ".join([load, build, rate, f"{ratio:.2f}", *costs])


def partitions(results: list[Figures]) -> Rows:
    return streams(results, "partitions")


def audit(results: list[Figures]) -> Rows:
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


def sim_example(results: list[Figures]) -> Rows:
    yield "seeds | seeds a second on one thread"
    yield from (f"{run['seeds']:,} | {run['seeds'] / run['seconds']:.1f}" for run in results)


def resolver(results: list[Figures]) -> Rows:
    yield "workload | transaction | time per transaction | longest batch"
    for name, (*runs,) in groupby(results, itemgetter("workload")):
        ns, us = medians(runs, "ns_per_txn batch_max_us")
        yield f"{name} | {CONFLICT_WORKLOADS[name]} | {ns:,.0f} ns | {us / 1000:.1f} ms"
