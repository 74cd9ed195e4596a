"""The classic anomalies do not occur between two SQL frontends, and an unknown outcome is not retriable."""

import re
from concurrent.futures import ThreadPoolExecutor

from interop.harness import Context, expect_same, paused
from interop.millrace import Millrace
from interop.sql.frontend import Connection, Frontend, expect_outcome, outcome

SUITES = {"quick", "all"}
CALLERS = 64
COMMAND_TAG = re.compile(r"[A-Z]+( \w+)*")
ALL = "SELECT n FROM t"
GET = "SELECT n FROM t WHERE k = {}".format
ADD = "UPDATE t SET n = n + 1 WHERE k = {}".format
SET = "UPDATE t SET n = {1} WHERE k = {0}".format
# Both sessions have begun, and the rows are (1, 10) and (2, 20). A step is a session, a statement, and any
# values or error that it gives.
HISTORIES: dict[str, list[tuple[int, str] | tuple[int, str, str]]] = {
    "dirty write": [
        (0, SET(1, 1)),
        (1, SET(1, 2)),
        (1, SET(2, 2)),
        (0, SET(2, 1)),
        (0, "END"),
        (1, "END"),
        (0, ALL, "2 2"),
    ],
    "aborted read": [(0, ADD(1)), (1, GET(1), "10"), (0, "ROLLBACK"), (1, GET(1), "10")],
    "circular flow": [
        (0, ADD(1)),
        (1, ADD(2)),
        (0, GET(2), "20"),
        (1, GET(1), "10"),
        (0, "END"),
        (1, "END", "40001"),
    ],
    "lost update": [(0, GET(1), "10"), (1, ADD(1)), (1, "END"), (0, SET(1, 11)), (0, "END", "40001")],
    "replayed update": [(0, ADD(1)), (1, ADD(1)), (0, "END"), (1, "END"), (0, GET(1), "12")],
    "read skew": [(0, GET(1), "10"), (1, "UPDATE t SET n = 15"), (1, "END"), (0, GET(2), "20"), (0, "END")],
    "write skew": [
        (0, ALL, "10 20"),
        (1, ALL, "10 20"),
        (0, ADD(1)),
        (1, ADD(2)),
        (0, "END"),
        (1, "END", "40001"),
    ],
    "phantom": [
        (0, "DELETE FROM t WHERE n = 20"),
        (1, "INSERT INTO t VALUES (3, 20)"),
        (1, "END"),
        (0, ALL, "10"),
        (0, "END", "40001"),
    ],
    "read-only anomaly": [
        (0, ALL, "10 20"),
        (1, ADD(2)),
        (1, "END"),
        (1, ALL, "10 21"),
        (0, ADD(1)),
        (0, "END", "40001"),
    ],
    "error after a savepoint": [
        (0, "SAVEPOINT s; INSERT INTO t VALUES (1)", "23505"),
        (0, "ROLLBACK TO s"),
        (0, ADD(2)),
        (1, "DELETE FROM t WHERE k = 1; END"),
        (0, "END", "40001"),
    ],
    "truncate": [(0, ADD(1)), (1, "TRUNCATE t; END"), (0, "END", "40001")],
    "new column": [
        (0, ADD(1)),
        (1, "ALTER TABLE t ADD m int; UPDATE t SET m = 7; END"),
        (0, "END"),
        (0, "SELECT n + m FROM t", "18 27"),
    ],
    "insert beside a new key": [
        (0, "ALTER TABLE u ADD PRIMARY KEY (k)"),
        (1, "INSERT INTO u VALUES (1); END"),
        (1, "BEGIN; INSERT INTO u VALUES (2)"),
        (0, "END"),
        (1, "END"),
        (1, "SELECT k FROM u", "1 2"),
    ],
    "read of a dropped table": [
        (0, "SELECT k FROM u", "1 2"),
        (0, ADD(1)),
        (1, "DROP TABLE u; END"),
        (0, "END", "40001"),
    ],
}


def check(context: Context) -> str:
    node = Millrace(context, gateway=False)
    frontends = [Frontend(context, node) for _ in range(2)]
    sessions = [frontend.connect() for frontend in frontends]
    sessions[0].execute("CREATE TABLE t (k int PRIMARY KEY, n int); CREATE TABLE u (k int)")
    for name, steps in HISTORIES.items():
        sessions[0].execute("ROLLBACK; TRUNCATE t; INSERT INTO t VALUES (1, 10), (2, 20)")
        for session in sessions:
            session.execute("ROLLBACK; BEGIN")
        for number, sql, *wanted in steps:
            got = outcome(sessions[number], sql)
            shown = got if isinstance(got, str) else " ".join(str(value) for (value,) in got)
            expect_same(f"{name}: {sql}", [] if COMMAND_TAG.fullmatch(shown) else [shown], wanted)

    def take_numbers(caller: int) -> list[int]:
        with frontends[caller % 2].connect() as session:
            session.execute(f"CREATE TABLE IF NOT EXISTS own_{caller // 4} (k int)")
            return [outcome(session, ADD(1) + " RETURNING n")[0][0] for _ in range(3)]

    with ThreadPoolExecutor(CALLERS) as pool:
        numbers = sorted(number for taken in pool.map(take_numbers, range(CALLERS)) for number in taken)
    expect_same("the counter's values", numbers, range(11, 11 + 3 * CALLERS))
    if not context.short:
        commit_to_stopped_node(node, sessions)
    return f"{len(HISTORIES)} histories are serializable; {CALLERS} callers on one row had no error"


def commit_to_stopped_node(node: Millrace, sessions: list[Connection]) -> None:
    """A commit on a contended table may wait for the node before it is sent. It is then safe to retry."""
    sessions[0].execute("BEGIN; " + ADD(2))
    sessions[1].execute("BEGIN; INSERT INTO own_0 VALUES (1)")
    with paused([node.servers[1]]), ThreadPoolExecutor() as pool:
        contended = pool.submit(outcome, sessions[0], "COMMIT")
        expect_outcome(sessions[1], "COMMIT", "08007")
    if contended.result() != "08007":
        expect_same("the SQLSTATE", [contended.result()], ["57P03"])
        expect_outcome(sessions[0], ADD(2) + " RETURNING n", [(21,)])
