"""The cost of taking a job from the head of a queue on three nodes, early and late in the table's history.

The queue is equally long both times, so only the number of deleted rows differs.
"""

import json
from collections.abc import Iterator

from interop.api.programs import go_program
from interop.benchmarks.api import start_three_nodes
from interop.benchmarks.replicated import cpu_seconds_once_idle
from interop.benchmarks.runs import Figures, scratch
from interop.harness import INSTALL_SECONDS, Argument, Context, cpu_seconds_of, expect, run

EARLY_JOB = 1000
BACKLOG = 1000
WARM_UP_JOBS = 200
MEASURED_JOBS = 1500


def measure(context: Context) -> Iterator[Figures]:
    least = EARLY_JOB + WARM_UP_JOBS + MEASURED_JOBS
    expect(context.options.jobs >= least, f"--jobs ({context.options.jobs}) must be at least {least}")
    program = go_program("interop/api/go/bench")
    for _ in range(context.options.rounds):
        with scratch(context) as inner:
            yield from measure_round(inner, program)


def measure_round(context: Context, program: list[Argument]) -> Iterator[Figures]:
    (leader, *_), pids = start_three_nodes(context)

    def work(name: str, first: int, jobs: int) -> str:
        options = ("-work", name, "-first", first, "-jobs", jobs, "-backlog", BACKLOG)
        return run(*program, "-address", leader, *options, seconds=INSTALL_SECONDS)

    head, measured = 0, 200 if context.short else MEASURED_JOBS
    work("enqueue", head, BACKLOG)
    for job in (EARLY_JOB, context.options.jobs):
        first = job - measured // 2
        warm_up = first - WARM_UP_JOBS
        work("skip", head, warm_up - head)
        work("enqueue", warm_up + BACKLOG, WARM_UP_JOBS + measured)
        work("take", warm_up, WARM_UP_JOBS)
        before = cpu_seconds_once_idle(pids)
        figures = json.loads(work("take", first, measured))
        cpu_us = 1e6 * (sum(map(cpu_seconds_of, pids)) - before) / measured
        yield dict(job=job, node_cpu_us=cpu_us, **figures)
        head = first + measured
