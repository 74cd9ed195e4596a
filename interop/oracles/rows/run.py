"""Runs the trials of each seed side by side on one cluster, with the events that affect them all."""

from collections import Counter
from copy import deepcopy
from random import Random

from interop.harness import Context, Failure
from interop.oracles.bugs import RowsBug
from interop.oracles.losses import RollBack, prepare_restore, prepare_salvage
from interop.oracles.operations import OPERATIONS, Operation, node_options
from interop.oracles.rows.events import EVENTS, Event, events_of
from interop.oracles.rows.interfaces import Interfaces
from interop.oracles.rows.subject import Kind, Subject
from interop.oracles.rows.threads import concurrently
from interop.oracles.rows.trial import Trial
from interop.oracles.rows.writers import WRITERS

SHORT_KINDS = (Kind.UNTYPED_TABLE, Kind.SQL_TABLE, Kind.KEYLESS_TABLE)
LONG_SEEDS = 2


def run(parent: Context, bug: RowsBug | None) -> str:
    is_long = not (parent.short or bug)
    first = parent.options.rows_seed
    trials: list[Trial] = []
    for seed in range(first, first + (LONG_SEEDS if is_long else 1)):
        # The seeds divide them, because each costs a step of every trial.
        operations = OPERATIONS[seed % LONG_SEEDS :: LONG_SEEDS] if is_long else []
        with Context(parent.subdirectory(f"seed-{seed}"), parent.options) as context:
            via = Interfaces(
                context,
                bug,
                node_options(operations),
                has_postgres=is_long,
                has_flink=is_long and seed % 2 == 0,
            )
            try:
                trials += run_seed(via, seed, is_long, operations)
            except Failure as failure:
                raise type(failure)(f"seed {seed}: {failure}") from None

    counts = Counter(outcome for trial in trials for outcome in trial.outcomes)
    events = sum(len(trial.events) for trial in trials)
    operated = {each for each in OPERATIONS for trial in trials if each.__name__ in trial.events}
    writers = {write for trial in trials for write in WRITERS.of(trial.subject)}
    readers = {read for trial in trials for read in trial.readers}
    return (
        f"{events} events, {len(operated)} operations, {len(writers)} writers, {len(readers)} readers; "
        f"{counts['equal']:,} reads equal the model ({counts['reset']} after a reset)"
    )


def run_seed(via: Interfaces, seed: int, is_long: bool, operations: list[Operation]) -> list[Trial]:
    trials = [Trial(Subject(via, kind, seed)) for kind in (Kind if is_long else SHORT_KINDS)]
    events = {trial: events_of(trial.subject) for trial in trials}
    if not is_long:
        keep_each_once(list(events.values()))
    concurrently(trials, lambda trial: trial.step("create"))
    concurrently(trials, lambda trial: trial.run(events[trial][::2]))
    kill_leader(via, trials)
    for operation in Random(seed).sample(operations, len(operations)):
        operate(via, trials, operation)
    concurrently(trials, lambda trial: trial.run(events[trial][1::2]))
    # Last, because a restore leaves one node. A captured table would need a new snapshot.
    uncaptured = [trial for trial in trials if not trial.subject.is_captured]
    lose_writes(via, uncaptured, "restore", prepare_restore(via.cluster))
    lose_writes(via, uncaptured, "salvage", prepare_salvage(via.cluster))
    return trials


def keep_each_once(schedules: list[list[Event]]) -> None:
    """Leaves each event to the shortest schedule that has it, so that the trials end together."""
    for event in EVENTS.functions:
        for schedule in sorted((each for each in schedules if event in each), key=len)[1:]:
            schedule.remove(event)


def kill_leader(via: Interfaces, trials: list[Trial]) -> None:
    via.cluster.wait_until_replicated()
    leader = via.cluster.leader()
    via.cluster.kill(leader)
    via.cluster.restart(leader)
    via.cluster.wait_until_replicated()
    concurrently(trials, lambda trial: trial.step("kill_leader"))


def operate(via: Interfaces, trials: list[Trial], operation: Operation) -> None:
    try:
        via.cluster.wait_until_replicated()
        operation(via.operator)
    except Failure as failure:
        raise Failure(f"{operation.__name__}: {failure}") from None
    concurrently(trials, lambda trial: trial.step(operation.__name__))


def lose_writes(via: Interfaces, trials: list[Trial], name: str, lose: RollBack) -> None:
    """`lose` takes back the writes from now on, which every reader and cache has seen."""
    models = {trial.subject: deepcopy(trial.subject.model) for trial in trials}
    for trial in trials:
        trial.subject.late_consumer = f"{trial.subject.name}-before-{name}"
    concurrently(trials, lambda trial: trial.step("writes_to_lose"))
    lose()
    via.is_restored = True
    via.is_salvaged = name == "salvage"

    def roll_back(subject: Subject) -> None:
        subject.model = models[subject]

    concurrently(trials, lambda trial: trial.step(name, roll_back))
