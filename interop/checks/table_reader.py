"""The guide's consumer keeps pgbench's tables in DuckDB, and their sums agree at each of its commits.

Meanwhile it is killed, and the tables are compacted, truncated, altered, replaced and restored.
Then it copies a captured table through changes of its key and columns.
A stopped subscription finishes a dropped table.
"""

import json
import re
import sys
from collections.abc import Callable
from pathlib import Path

import duckdb
import psycopg

from interop.drill.programs import install_sdk
from interop.engines.postgres import Postgres
from interop.harness import ROOT, Context, Server, expect, expect_same, run
from interop.millrace import Millrace
from interop.sql.frontend import Frontend, program, url_of, write_client

GUIDE = ROOT / "docs/src/guide/copying.md"
PACKAGE = ROOT / "sdk/python/python"
SUMS = {"accounts": "abalance", "tellers": "tbalance", "branches": "bbalance", "history": "delta"}
TABLES = [f"pgbench_{name}" for name in SUMS]
ACCOUNT_COUNT = 2000
PRELUDE = f"""
import os, sys
sys.path.insert(0, "{PACKAGE}")
import millrace
os.chdir(os.path.dirname(__file__))
"""
# Prints the sums after each commit.
OBSERVER = f"""
checkpoint = millrace.TableReader.checkpoint

def observe(reader, position):
    sums = (f"(SELECT coalesce(sum({{n}}), 0) FROM m.pgbench_{{name}})" for name, n in {SUMS}.items())
    print("commit", position.split("-")[0], *duck.sql("SELECT " + ", ".join(sums)).fetchall()[0], flush=True)
    checkpoint(reader, position)

millrace.TableReader.checkpoint = observe
"""
LOAD = f"""BEGIN; TRUNCATE {", ".join(TABLES)};
INSERT INTO pgbench_branches (bid, bbalance) VALUES (1, 0);
INSERT INTO pgbench_tellers (tid, bid, tbalance) VALUES {", ".join(f"({n}, 1, 0)" for n in range(1, 11))};
INSERT INTO pgbench_accounts (aid, bid, abalance)
    VALUES {", ".join(f"({n}, 1, 0)" for n in range(1, ACCOUNT_COUNT + 1))};
COMMIT"""
# A TPC-B transaction, on fewer accounts than pgbench's smallest scale has.
TRANSFER = f"""\\set aid random(1, {ACCOUNT_COUNT})
\\set tid random(1, 10)
\\set delta random(-5000, 5000)
BEGIN;
UPDATE pgbench_accounts SET abalance = abalance + :delta WHERE aid = :aid;
UPDATE pgbench_tellers SET tbalance = tbalance + :delta WHERE tid = :tid;
UPDATE pgbench_branches SET bbalance = bbalance + :delta WHERE bid = 1;
INSERT INTO pgbench_history (tid, bid, aid, delta, mtime) VALUES (:tid, 1, :aid, :delta, CURRENT_TIMESTAMP);
END;
"""
REPLACE = """BEGIN; DROP TABLE pgbench_branches;
CREATE TABLE pgbench_branches (bid bigint PRIMARY KEY, bbalance int, opened date);
INSERT INTO pgbench_branches VALUES (1, {}, '2026-03-01'); COMMIT"""
SOURCE_CHANGES = (
    "CREATE TABLE items (id int PRIMARY KEY, b int NOT NULL, n text); "
    "INSERT INTO items SELECT n, n % 3, n FROM generate_series(1, 9) n",
    "ALTER TABLE items DROP CONSTRAINT items_pkey, ADD PRIMARY KEY (id, b); DELETE FROM items WHERE id = 1",
    "ALTER TABLE items ALTER n TYPE int USING n::int + 1; UPDATE items SET n = 0 WHERE id = 2",
    "ALTER TABLE items ADD note text; UPDATE items SET note = 'x' WHERE id = 3",
    # More than one event's rows precede their schema.
    "ALTER TABLE items ADD long text; "
    "INSERT INTO items SELECT n, 0, n, 'y', repeat('z', 9000) FROM generate_series(10, 600) n",
    "ALTER TABLE items DROP n; DELETE FROM items WHERE id = 4",
)
FINISH_DROPPED = """
with millrace.connect(dir="data") as db:
    if sys.argv[1] == "subscribe":
        db.subscribe("late", [db.table("gone")]).close()
    else:
        with db.subscribe("late", db.dropped_tables("late")) as feed:
            batch = feed.next_batch()
            feed.checkpoint(batch.version)
        print([(record.stream, record.key) for record in batch.records], db.dropped_tables("late"))
"""


def check(context: Context) -> str:
    install_sdk()
    node = Millrace(context, gateway=False)
    frontend = Frontend(context, node)
    directory = context.subdirectory("copy")
    write_client(directory / "data", node, frontend.identity)
    (directory / "copy_tables.py").write_text(PRELUDE + OBSERVER + guide_program())
    program("pgbench", "-i", "-Idtp", frontend.url)
    execute(frontend, LOAD)
    copy = Server(context, directory / "copy.log", sys.executable, directory / "copy_tables.py")

    def restore() -> None:
        backup = context.subdirectory("backup")
        node.cli("backup", backup)
        transfer(frontend)
        if not copy.killed:
            catch_up(copy, node)
        node.restore(backup)
        frontend.reconnect()

    events: list[Callable[[], object]] = [
        lambda: [node.cli("stream", "compact", table, "--yes") for table in TABLES],
        lambda: execute(frontend, LOAD),
        lambda: execute(frontend, f"ALTER TABLE pgbench_tellers ADD COLUMN c{len(commits(copy))} int"),
        lambda: execute(frontend, REPLACE.format(execute(frontend, "SELECT bbalance FROM pgbench_branches"))),
        restore,
    ]
    for is_stopped in (False, True):
        for event in events:
            transfer(frontend)
            if is_stopped:
                copy.kill()
            event()
            transfer(frontend)
            if is_stopped:
                copy.start()
            catch_up(copy, node)
            copy.kill()
            compare(frontend, directory / "copy.duckdb")
            copy.start()
    copy.kill()
    # After a restore, only a table reader starts without admission.
    node.cli("cluster", "accept-restore", "--new-consumer", "late")
    finish_dropped(frontend, directory / "finish.py")
    copy_captured(context, node, frontend)
    event_count = 2 * len(events) + len(SOURCE_CHANGES)
    return f"the sums agree in {len(commits(copy))} commits, and the rows after {event_count} events"


def finish_dropped(frontend: Frontend, script: Path) -> None:
    script.write_text(PRELUDE + FINISH_DROPPED)
    execute(frontend, "CREATE TABLE gone (id int PRIMARY KEY)")
    run(sys.executable, script, "subscribe")
    execute(frontend, "INSERT INTO gone VALUES (1)")
    execute(frontend, "DROP TABLE gone")
    printed = run(sys.executable, script, "finish").strip()
    expect(printed == "[('gone', b'[1]')] []", f"the dropped table's consumer printed {printed}")


def copy_captured(context: Context, node: Millrace, frontend: Frontend) -> None:
    source, directory = Postgres(context), context.subdirectory("captured")
    write_client(directory / "data", node, frontend.identity)
    script = re.sub("(?m)^tables = .*", 'tables = ["public.items"]', guide_program())
    script = script.replace('"duckdb", resume', '"captured", once=True, old_rows=bool(sys.argv[1]), resume')
    (directory / "copy_tables.py").write_text(PRELUDE + script)
    for index, change in enumerate(SOURCE_CHANGES):
        source.sql(change)
        node.cli(
            "ingest", "postgres", source.url, "--password-file", source.password_file, "--typed", "--once"
        )
        run(sys.executable, directory / "copy_tables.py", "old rows" * (index % 2))
        with psycopg.connect(url_of(source)) as session, duckdb.connect(directory / "copy.duckdb") as duck:
            wanted = session.execute("SELECT * FROM items").fetchall()
            expect_same(change, sorted(duck.sql('FROM m."public.items"').fetchall()), sorted(wanted))


def guide_program() -> str:
    return "".join(re.findall(r"^```python\n(.*?)^```", GUIDE.read_text(), re.MULTILINE | re.DOTALL))


def execute(frontend: Frontend, sql: str) -> object:
    """Returns the first value of a query."""
    with frontend.connect() as session:
        result = session.execute(sql.encode())
        return result.fetchall()[0][0] if result.description else None


def transfer(frontend: Frontend) -> None:
    program("pgbench", "-n", "-c2", "-t25", "--random-seed=rand", "-f-", frontend.url, stdin=TRANSFER)


def catch_up(copy: Server, node: Millrace) -> None:
    pulled = node.cli("pull", "pgbench_branches", "-o", "json").splitlines()[-1]
    version = json.loads(pulled)["version"]
    copy.wait_until("the last commit", lambda: max(commits(copy), default=0) >= version)


def commits(copy: Server) -> list[int]:
    """The versions of its commits."""
    lines = [line.split()[1:] for line in re.findall(r"^commit .*\n", copy.log.read_text(), re.MULTILINE)]
    for version, *sums in lines:
        expect(len(set(sums)) == 1, f"the commit of v{version} has the sums {sums}")
    return [int(version) for version, *_ in lines]


def compare(frontend: Frontend, file: Path) -> None:
    with frontend.connect() as session, duckdb.connect(file) as duck:
        for table in TABLES:
            source = session.execute(f"SELECT * FROM {table}".encode())
            copied = duck.sql(f"SELECT COLUMNS(lambda name: name <> '_rowid') FROM m.{table}")
            expect_same(f"columns of {table}", copied.columns, [of.name for of in source.description or []])
            expect_same(table, sorted(copied.fetchall(), key=str), sorted(source.fetchall(), key=str))
