"""psql, psycopg, asyncpg and pgjdbc work with the SQL frontend, and what it lacks is refused."""

import asyncio
import json
import os
import signal
import socket
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from datetime import UTC, date, datetime, time
from decimal import Decimal
from uuid import UUID

import asyncpg
import psycopg

from interop.engines.jvm import compiled
from interop.harness import HANG_SECONDS, HOST, Context, expect, expect_same, run, wait_until
from interop.install import maven_jars
from interop.millrace import Millrace
from interop.sql.frontend import Frontend, expect_outcome, outcome, program

SUITES = {"quick", "all"}
VALUES = {
    "bigint": -(2**63),
    "numeric(12,4)": Decimal("-10000.0500"),
    "float8": 0.1,
    "bool": True,
    "text": "é'\\\n",
    "bytea": b"\0\xff",
    "date": date(1969, 12, 31),
    "time": time(1, 2, 3, 4),
    "timestamp": datetime(2026, 3, 1),
    "timestamptz": datetime(1999, 1, 1, tzinfo=UTC),
    "uuid": UUID(int=7),
    "smallint": None,
}
COLUMNS = "(k int PRIMARY KEY, " + ", ".join(f"c{index} {kind}" for index, kind in enumerate(VALUES)) + ")"
ROWS = [(key, *VALUES.values()) for key in range(600)]
UNSUPPORTED = [
    "SELECT * FROM t JOIN t u USING (k)",
    "SELECT sum(k) FROM t",
    "SELECT DISTINCT k FROM t",
    "SELECT k FROM t GROUP BY k",
    "SELECT k FROM t ORDER BY v",
    "SELECT k FROM t FOR UPDATE SKIP LOCKED",
    "SELECT (SELECT 1)",
    "SELECT * FROM pg_class",
    "INSERT INTO t SELECT 1",
    "CREATE INDEX ON t (v)",
    "CREATE TABLE u (k serial)",
    "CREATE TABLE u (k int UNIQUE)",
    "CREATE TABLE u (k int REFERENCES t)",
    "SELECT 1 BETWEEN SYMMETRIC 2 AND 0",
    "SELECT 1>/*c*/0",
    "COPY t TO STDOUT",
    "SET search_path = other",
]


def check(context: Context) -> str:
    node = Millrace(context, gateway=False)
    frontend = Frontend(context, node)
    use_psql(frontend, node)
    use_psycopg(frontend)
    asyncio.run(use_asyncpg(frontend))
    jars = maven_jars("pgjdbc", "org.postgresql:postgresql:42.7.15")
    run(
        *compiled("JdbcClient", jars, context.directory), f"jdbc:postgresql://{HOST}:{frontend.port}/millrace"
    )
    flush_and_cancel(frontend, node)
    disconnect_in_outage(frontend, node)
    share_memory(Frontend(context, node, "--memory-mib", "8"))
    session = frontend.connect()
    for sql in UNSUPPORTED:
        expect_outcome(session, sql, "0A000")
    expect_outcome(session, "SELECT 1" + "+1" * 1990, [(1991,)])
    for sql in ("1" + "+1" * 10_000, "(" * 10_000, "- " * 3000 + "1"):
        expect_outcome(session, f"SELECT {sql}", "54001")
    expect_outcome(session, f"SELECT '{'x' * (4 << 20)}'", "54000")
    expect_outcome(session, b"SELECT '\xff'", "22021")
    expect_outcome(session, "SELECT 1 = 1 = true", "42601")
    session.execute("CREATE TABLE w (k int PRIMARY KEY, c char(2)); INSERT INTO w VALUES (1, 'a')")
    node.cli("stream", "schema", "w", "--columns", "k int primary key, c text(3)")
    wait_until("a wider char", lambda: outcome(session, "SELECT c FROM w") == [("a  ",)])
    locate_errors(frontend, node)
    return f"4 clients work; {len(UNSUPPORTED)} features are refused with 0A000"


def locate_errors(frontend: Frontend, node: Millrace) -> None:
    session = frontend.connect()
    session.execute("CREATE TABLE d (k int PRIMARY KEY, v date NOT NULL)")
    node.cli("table", "put", "d", "[7]", '{"k":7,"v":"infinity"}')
    errors = ""
    try:
        session.execute("SELECT k FROM d")
    except psycopg.NotSupportedError as error:
        errors += str(error)
    try:
        with session.cursor().copy("COPY d FROM STDIN CSV") as copy:
            copy.write("1,2026-03-01\n2,\n")
    except psycopg.IntegrityError as error:
        errors += str(error)
    expect('column v of the stored row {"k":7' in errors and "COPY row 2: null value" in errors, errors)


def use_psql(frontend: Frontend, node: Millrace) -> None:
    script = "CREATE TABLE t (k int PRIMARY KEY, v text);\n\\dt\n"
    script += "COPY t FROM STDIN;\n1\ta\n\\.\nSHOW millrace.commit_version;"
    lines = program("psql", "-XqAt", "-v", "ON_ERROR_STOP=1", frontend.url, stdin=script).splitlines()
    record = json.loads(node.cli("pull", "t", "-o", "json"))
    expect_same(
        "psql", [*lines, record["value"]], ["public|t|table|", str(record["version"]), '{"k":1,"v":"a"}']
    )


def use_psycopg(frontend: Frontend) -> None:
    with psycopg.connect(frontend.url) as session:
        cursor = session.execute(f"CREATE TABLE p {COLUMNS}")
        cursor.executemany(f"INSERT INTO p VALUES (%s{', %s' * len(VALUES)})", ROWS[::2])
        session.commit()
        with cursor.copy("COPY p FROM STDIN") as copy:
            for row in ROWS[1::2]:
                copy.write_row(row)
        with session.transaction(force_rollback=True):
            session.execute("DELETE FROM p")
        expect_same("text", session.execute("SELECT * FROM p WHERE k >= %s", [0]), ROWS)
        expect_same("binary", session.execute("SELECT * FROM p ORDER BY k DESC", binary=True), ROWS[::-1])


async def use_asyncpg(frontend: Frontend) -> None:
    async with asyncpg.create_pool(frontend.url) as pool:
        await pool.execute(f"CREATE TABLE a {COLUMNS}")
        places = ", ".join(f"${index + 1}" for index in range(len(ROWS[0])))
        await pool.executemany(f"INSERT INTO a VALUES ({places})", ROWS[:50])
        await pool.copy_records_to_table("a", records=ROWS[50:])
        async with pool.acquire() as session:
            async with session.transaction():
                expect_same("asyncpg", [tuple(row) async for row in session.cursor("SELECT * FROM a")], ROWS)
            await roll_back_portal(session)
            await session.execute("ALTER TABLE a ADD extra int")
            expect_same("a changed table", await session.fetchrow("SELECT * FROM a"), (*ROWS[0], None))


async def roll_back_portal(session: asyncpg.Connection) -> None:
    with suppress(asyncpg.InvalidCursorNameError):
        async with session.transaction():
            cursors = []
            for name in ("kept", "undone"):
                await session.execute(f"SAVEPOINT {name}")
                cursors.append(await session.cursor("SELECT k FROM a"))
            await session.execute("ROLLBACK TO undone")
            while cursors:
                await cursors[0].fetchrow()
                del cursors[0]
    expect(len(cursors) == 1, f"ROLLBACK TO has closed {len(cursors)} portals")


def share_memory(frontend: Frontend) -> None:
    first, second = frontend.connect(), frontend.connect()
    large = f"INSERT INTO m VALUES ('{'x' * 1_500_000}')"
    first.execute("CREATE TABLE m (v text)")
    first.execute(f"BEGIN; {large}")
    expect_outcome(second, large, "53200")
    expect_outcome(second, "INSERT INTO m VALUES ('small')", "INSERT 0 1")
    first.execute("COMMIT")
    expect_outcome(second, large, "INSERT 0 1")
    expect_outcome(second, "SELECT count(*) FROM m", [(3,)])


def flush_and_cancel(frontend: Frontend, node: Millrace) -> None:
    session = frontend.connect()
    expect_outcome(session, "FLUSH engine", "42704")
    node.cli("cursor", "create", "t", "engine")
    session.execute("INSERT INTO t VALUES (2)")
    [(version,)] = outcome(session, "SHOW millrace.commit_version")
    with ThreadPoolExecutor() as pool:
        flushed = pool.submit(outcome, session, "FLUSH engine")
        while not wait([flushed], 0.2).done:
            session.cancel()
        expect(flushed.result() == "57014", f"a cancelled FLUSH gives {flushed.result()}")
    node.cli("cursor", "advance", "t", "engine", version)
    expect_outcome(session, "FLUSH engine", "FLUSH")


def disconnect_in_outage(frontend: Frontend, node: Millrace) -> None:
    """The statement of a client that has left must not overwrite a later one."""
    session = frontend.connect()
    session.execute("CREATE TABLE state (k int PRIMARY KEY, v text)")
    session.execute("INSERT INTO state VALUES (1, 'first')")
    leaving = frontend.connect()
    process = node.servers[1].process
    process.send_signal(signal.SIGSTOP)
    os.waitpid(process.pid, os.WUNTRACED)
    leaving.pgconn.send_query(b"UPDATE state SET v = 'given up'")
    with socket.socket(fileno=os.dup(leaving.fileno())) as raw:
        raw.settimeout(HANG_SECONDS)
        raw.shutdown(socket.SHUT_WR)
        reply = raw.recv(1000)
    expect(b"08006" in reply, f"the statement went on without its client: {reply!r}")
    node.kill(1)
    node.restart(1)
    expect_outcome(session, "UPDATE state SET v = 'newer' WHERE v = 'first'", "UPDATE 1")
    expect_outcome(session, "SELECT v FROM state", [("newer",)])
    session.execute("DROP TABLE state")
