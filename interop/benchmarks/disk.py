"""One node against fio, which runs before and after each measurement.

    fio 4 KiB + fdatasync | append, 1 client          | fio      latency of one durable commit
    fio at the flush size | append and batch, loaded  | fio      bytes to disk at saturation
    (nothing)             | tail at 1,000/s           |          a consumer against the commit
    fio 1 MiB reads, pull --cold, pull, by turns      |          catching up from disk, and from memory

Every part is short, since the machine may be shared: compare within one run only.
"""

import json
import os
from collections.abc import Iterable
from functools import partial
from subprocess import DEVNULL, Popen, check_output

from interop.benchmarks.runs import Figures, millrace_bench
from interop.harness import Context

READS = ("--rw=read", "--bs=1m", "--ioengine=io_uring", "--iodepth=4")
CPU = "node_cpu_s client_cpu_s"
COSTS = (
    f"flushes_per_group writes_per_group bytes_per_group commits_per_group {CPU} "
    "node_cpu_us_per_commit client_cpu_us_per_commit node_threads"
)


class Disk:
    def __init__(self, context: Context) -> None:
        self.bench = partial(millrace_bench, context)
        self.seconds = 1 if context.short else int(os.environ.get("BENCH_SECONDS") or 5)
        size, self.pull_bytes, self.pulls = (
            (8 << 20, 8 << 20, 1) if context.short else (512 << 20, 1 << 30, 5)
        )
        self.fio = [
            "fio",
            "--name=job",
            f"--filename={context.directory}/fio",
            f"--size={size}",
            "--direct=1",
        ]

    def measure(self) -> Figures:
        check_output([*self.fio, "--rw=write", "--bs=1m", "--end_fsync=1"])
        return {
            "cores": os.cpu_count(),
            "load_before": round(os.getloadavg()[0], 2),
            "seconds_each": self.seconds,
            "1_latency": self.latency("--idle-poll-us", 300),
            "1_latency_without_polling": self.latency("--idle-poll-us", 0),
            "2_saturation": [self.saturation("append", 1024), self.saturation("batch", 64)],
            "2_by_clients": [
                pick(run, "clients acks_per_s p50_us p99_us mb_per_s") | pick(run["costs"], COSTS)
                for run in self.loaded("append", "1,16,64,256,1024")
            ],
            "3_catch_up": self.catch_up(),
            "4_tail": self.tail(),
            "load_after": round(os.getloadavg()[0], 2),
        }

    def fio_job(self, *options: str) -> Figures:
        timed = (
            "--time_based",
            f"--runtime={self.seconds}",
            "--output-format=json",
            "--percentile_list=50:99",
        )
        job: Figures = json.loads(check_output([*self.fio, *timed, *options]))["jobs"][0]
        return job

    def fio_sync(self, block: int) -> Figures:
        """Sequential overwrites, each followed by fdatasync."""
        job = self.fio_job(
            "--rw=write", f"--bs={block}", "--ioengine=psync", "--fdatasync=1", "--overwrite=1"
        )
        write, sync = job["write"]["clat_ns"]["percentile"], job["sync"]["lat_ns"]["percentile"]
        p50_us = round((write["50.000000"] + sync["50.000000"]) / 1000)
        return {"block_bytes": block, "p50_us": p50_us, "mb_per_s": round(job["write"]["bw_bytes"] / 1e6, 1)}

    def fio_read(self) -> Figures:
        return {"mb_per_s": round(self.fio_job(*READS)["read"]["bw_bytes"] / 1e6, 1)}

    def loaded(self, verb: str, clients: object, *options: object) -> list[Figures]:
        return self.bench(verb, "--clients", clients, "--seconds", self.seconds, *options)

    def latency(self, *options: object) -> Figures:
        before, run, after = self.fio_sync(4096), self.loaded("append", 1, *options)[0], self.fio_sync(4096)
        fio_p50 = (before["p50_us"] + after["p50_us"]) / 2
        return {
            "fio_before": before,
            "fio_after": after,
            **pick(run, "p50_us p99_us"),
            "above_fio_us": round(run["p50_us"] - fio_p50),
            "times_fio": round(run["p50_us"] / fio_p50, 2),
            "goal": "at most fio + 150 us; flushes_per_group 1, writes_per_group at most 1.1",
            **pick(run["costs"], COSTS),
        }

    def saturation(self, verb: str, clients: int) -> Figures:
        # The flush size is only known after a first run.
        block = max(4096, round(self.loaded(verb, clients)[0]["costs"]["bytes_per_group"] / 4096) * 4096)
        before, run, after = self.fio_sync(block), self.loaded(verb, clients)[0], self.fio_sync(block)
        costs, fio_rate = run["costs"], (before["mb_per_s"] + after["mb_per_s"]) / 2
        # A new log fills its files with zeros first; one that trims uses them again.
        all_mb_per_s = (costs["bytes_written"] + costs["background_bytes_written"]) / run["seconds"] / 1e6
        return {
            "verb": verb,
            "clients": clients,
            **pick(run, "records_per_s p50_us mb_per_s"),
            "all_mb_per_s": round(all_mb_per_s, 1),
            "fio_before": before,
            "fio_after": after,
            "times_fio": round(all_mb_per_s / fio_rate, 2),
            "goal": "at least 0.85, or the CPU is the limit",
            "cores_used": round((costs["node_cpu_s"] + costs["client_cpu_s"]) / run["seconds"], 2),
            **pick(costs, COSTS),
        }

    def tail(self) -> Figures:
        run = self.bench("tail", "--rate", 1000, "--seconds", self.seconds)[0]
        lag = {"behind_commit_p50_us": run["consumer_behind_commit_p50_us"], "goal": "at most 300 us"}
        return pick(run, "commit consumer call_late") | lag | pick(run["costs"], COSTS)

    def pull(self, *options: str) -> Figures:
        run = self.bench("pull", "--bytes", self.pull_bytes, *options)[0]
        rates = pick(run, "mb_per_s read_mb_per_s read_amplification restart_s seconds")
        return rates | pick(run["costs"], f"{CPU} node_threads")

    def pull_from_memory(self) -> Figures:
        # Twice the values' size leaves room for the headers.
        return self.pull("--knob", f"tail_bytes_max={2 * self.pull_bytes}")

    def pull_beside_reads(self, mb_per_s: float) -> Figures:
        command = [*self.fio, *READS, f"--rate={round(mb_per_s * 1e6)}", "--time_based", "--runtime=600"]
        with Popen(command, stdout=DEVNULL, stderr=DEVNULL) as reader:
            try:
                return self.pull_from_memory()
            finally:
                reader.terminate()

    def catch_up(self) -> Figures:
        """Medians of fio's reads, of pulls from disk and of pulls from memory, which take turns.

        Reads cost CPU. So if the disk is faster than a pull from memory, the limit is a pull from memory
        while fio reads as fast. A slower disk is the limit itself.
        """
        rounds = [(self.fio_read(), self.pull("--cold"), self.pull_from_memory()) for _ in range(self.pulls)]
        disk, from_disk, from_memory = map(median_run, zip(*rounds, strict=True))
        times_fio = round(from_disk["read_mb_per_s"] / disk["mb_per_s"], 2)
        result = {
            "fio": disk,
            "from_disk": from_disk,
            "from_memory": from_memory,
            "all_mb_per_s": [[run["mb_per_s"] for run in runs] for runs in rounds],
            "times_fio": times_fio,
            "times_memory": round(from_disk["mb_per_s"] / from_memory["mb_per_s"], 2),
            "limit": "the disk",
            "times_limit": times_fio,
            "goal": "at least 0.9 of the limit",
        }
        if from_memory["mb_per_s"] < disk["mb_per_s"]:
            beside = median_run(self.pull_beside_reads(from_disk["mb_per_s"]) for _ in range(self.pulls))
            result |= {
                "from_memory_beside_reads": beside,
                "limit": "the way through node, QUIC and client, beside a disk that is read",
                "times_limit": round(from_disk["mb_per_s"] / beside["mb_per_s"], 2),
            }
        return result


def pick(figures: Figures, names: str) -> Figures:
    return {name: figures[name] for name in names.split()}


def median_run(runs: Iterable[Figures]) -> Figures:
    ordered = sorted(runs, key=lambda run: run["mb_per_s"])
    return ordered[len(ordered) // 2]
