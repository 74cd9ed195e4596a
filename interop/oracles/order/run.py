"""One run: a cluster, the workload under each fault, after a restore and a salvage, and the verdict."""

from collections import Counter
from functools import partial
from random import Random
from types import MethodType

from interop.harness import HANG_SECONDS, Context, Failure, expect
from interop.millrace import Millrace
from interop.oracles.bugs import OrderBug, WrongResult
from interop.oracles.losses import prepare_restore, prepare_salvage
from interop.oracles.operations import OPERATIONS, Operator, node_options
from interop.oracles.order.checker import find_anomalies
from interop.oracles.order.clients import READER, TIMEOUT_SECONDS, connect_all
from interop.oracles.order.ddl import schema_changes
from interop.oracles.order.faults import Nemesis
from interop.oracles.order.history import Lists, Outcome, Transaction
from interop.oracles.order.recovery_point import RecoveryPoint
from interop.oracles.order.tables import COLUMNS, TABLES, read_all
from interop.oracles.order.workload import ACTIVE_KEYS, Workload
from interop.oracles.sdk import Sdk
from interop.sql.frontend import Frontend

# Through each interface: at the start, during each tolerated fault, and after each fault.
SHORT_COMMITS_MIN = 10
LONG_COMMITS_MIN = 25
# An injected bug needs conflicts, but no faults.
BUG_COMMITS_MIN = 150
ANOMALIES_SHOWN = 5


def run(parent: Context, bug: OrderBug | None) -> str:
    seed = parent.options.order_seed
    commits_min = BUG_COMMITS_MIN if bug else SHORT_COMMITS_MIN if parent.short else LONG_COMMITS_MIN
    operations = [] if bug or parent.short else OPERATIONS
    with Context(parent.subdirectory(f"seed-{seed}"), parent.options) as context:
        cluster = Millrace(context, 3, gateway=False, api=True, options=node_options(operations))
        admin = Sdk(context, cluster, HANG_SECONDS, caches_tables=True)
        for table in TABLES:
            admin.database.table(table, columns=COLUMNS)
        frontends = [Frontend(context, cluster, "--timeout-seconds", TIMEOUT_SECONDS) for _ in range(2)]
        sdks = [Sdk(context, cluster, TIMEOUT_SECONDS, caches_tables=each) for each in (True, False)]
        clients = connect_all(cluster, frontends, sdks, bug)
        workload = Workload(context, clients, frontends, schema_changes(), seed)
        workload.start(new_history(context, "history.txt"))

        nemesis = Nemesis(cluster, frontends, Random(seed), partial(workload.wait_for_commits, commits_min))
        operator = Operator(cluster, [admin, *sdks, *frontends])
        procedures = [MethodType(operation, operator) for operation in operations]
        faults = [] if bug else nemesis.schedule(context.short, procedures)
        workload.wait_for_commits(commits_min)
        for fault in faults:
            try:
                cluster.wait_until_replicated()
                fault()
                workload.wait_for_commits(commits_min)
            except Failure as failure:
                raise Failure(f"{fault.__name__}: {failure}") from None
        point = RecoveryPoint("restore", cluster, prepare_restore)
        final = finish(workload, admin, commits_min)
        summary = summarize(workload, f"{len(faults) - len(operations)} faults, {len(operations)} operations")

        go_back(context, workload, admin, point, final)
        finish(workload, admin, commits_min)
        workload.start(workload.history)
        # A trim would outlast the salvage, and leave a table that it reports as unreadable.
        cluster.options.append("--retention-seconds=0")
        point = RecoveryPoint("salvage", cluster, prepare_salvage)
        final = finish(workload, admin, commits_min)
        restored_count = workload.commits(first=1).total()

        go_back(context, workload, admin, point, final)
        finish(workload, admin, commits_min)
        salvaged_count = workload.commits(first=1).total()
    return f"{summary}; {restored_count:,} with appends after a restore, {salvaged_count:,} after a salvage"


def finish(workload: Workload, admin: Sdk, commits_min: int) -> Lists:
    """Checks the history after some more commits, and returns the final lists."""
    workload.wait_for_commits(commits_min)
    workload.finish()
    final = read_all(admin.database)
    expect_strictly_serializable(workload.history, final)
    return final


def go_back(context: Context, workload: Workload, admin: Sdk, point: RecoveryPoint, final: Lists) -> None:
    """The clients keep their caches and positions, and go on with the keys that have lost elements."""
    point.roll_back()
    recovered = read_all(admin.database)
    expect(recovered != final, f"the {point.name} has lost nothing")
    expect_strictly_serializable([*workload.history, point.as_reader(final, recovered)], final)
    history = new_history(context, f"history-after-{point.name}.txt")
    history.append(point.as_writer(recovered))
    changed = {key for key in final if recovered.get(key) != final[key]}
    workload.start(history, max(key.id for key in changed) - ACTIVE_KEYS + 1)
    workload.wait_for_use(changed, [*workload.interfaces, READER])


def summarize(workload: Workload, events: str) -> str:
    outcomes = Counter(transaction.outcome for transaction in workload.history)
    writes = ", ".join(f"{interface} {count:,}" for interface, count in sorted(workload.commits().items()))
    return (
        f"{outcomes[Outcome.COMMITTED]:,} transactions in one order (with appends: {writes}) over "
        f"{events} and {workload.ddl_commits} schema changes; "
        f"{outcomes[Outcome.ABORTED]:,} aborted, {outcomes[Outcome.UNKNOWN]} unknown"
    )


def expect_strictly_serializable(history: list[Transaction], final: Lists) -> None:
    if anomalies := find_anomalies(history, final):
        counts = dict(Counter(anomaly.name for anomaly in anomalies))
        shown = "".join(f"\n  {name}: {evidence}" for name, evidence in anomalies[:ANOMALIES_SHOWN])
        raise WrongResult(f"not strictly serializable: {counts}{shown}")


def new_history(context: Context, file_name: str) -> list[Transaction]:
    """A seed does not fix the interleaving, so the file may be the only record of a failure."""
    history: list[Transaction] = []
    file = context.directory / file_name
    context.callback(lambda: file.write_text("".join(f"{transaction}\n" for transaction in history)))
    return history
