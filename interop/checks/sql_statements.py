"""Generated statements and COPY input give the same rows, types, tags and SQLSTATEs as PostgreSQL."""

import argparse
import re
from collections import Counter
from collections.abc import Iterator

import psycopg
from psycopg.pq import DiagnosticField

from interop.engines.postgres import Postgres
from interop.harness import SOURCE, Context, expect
from interop.millrace import Millrace
from interop.sql.frontend import Connection, Frontend, outcome, url_of
from interop.sql.generator import Generator

SUITES = {"quick", "all"}
LITERAL = re.compile(r"'((?:[^']|'')*)'")
# A typed table's decimals are finite.
REFUSED = re.compile(rb"the numeric value (NaN|-?inf) is not supported")


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--sql-seed", type=int, default=0, help="sql_statements: the first seed")


def check(context: Context) -> str:
    ours = Frontend(context, Millrace(context, gateway=False)).connect()
    theirs = psycopg.connect(url_of(Postgres(context, ("fsync=off", "timezone=UTC"))), autocommit=True)
    counts: Counter[str] = Counter()
    differences = []
    first = context.options.sql_seed
    for what, got, wanted in results(ours, theirs, range(first, first + (6 if context.short else 200))):
        counts["refused" if got is None else "errors" if isinstance(got, str) else "results"] += 1
        if got not in (None, wanted):
            differences.append(f"{what}\n    gives {got!r:.300}\n    not   {wanted!r:.300}")
    expect(not differences, f"{len(differences)} differences:\n" + "\n".join(differences[:30]))
    return (
        f"{counts['results']:,} results and {counts['errors']:,} SQLSTATEs are equal; "
        f"{counts['refused']} numeric NaNs or infinities are refused"
    )


def results(ours: Connection, theirs: Connection, seeds: range) -> Iterator[tuple[str, object, object]]:
    for sql in (SOURCE / "sql" / "cases.sql").read_text().splitlines():
        yield sql, result(ours, sql, "simple"), result(theirs, sql, "simple")
    for seed in seeds:
        generator = Generator(seed)
        for sql in generator.script():
            is_dml = sql.startswith(("SELECT", "INSERT", "UPDATE", "DELETE"))
            mode = generator.choice(["simple", "text", "binary"]) if is_dml else "simple"
            got = result(ours, sql, mode)
            # A refusal must fail PostgreSQL's transaction too.
            yield f"seed {seed}, {mode}: {sql}", got, result(theirs, sql if got else "refused", mode)
        for options, data in (generator.copy() for _ in range(20)):
            yield f"COPY {options} {data!r}", copied(ours, options, data), copied(theirs, options, data)


def result(connection: Connection, sql: str, mode: str) -> object:
    """As the server has sent it. Unless the mode is simple, the strings become parameters."""
    if mode == "simple":
        reply = connection.pgconn.exec_(sql.encode())
    else:
        values = [text.replace("''", "'").encode() for text in LITERAL.findall(sql)]
        numbers = iter(range(len(values)))
        query = LITERAL.sub(lambda _: f"${next(numbers) + 1}", sql).encode()
        reply = connection.pgconn.exec_params(query, values, result_format=int(mode == "binary"))
    if state := reply.error_field(DiagnosticField.SQLSTATE):
        return None if REFUSED.search(reply.error_message) else state.decode()
    columns = range(reply.nfields)
    rows = [[reply.get_value(row, column) for column in columns] for row in range(reply.ntuples)]
    fields = [(reply.fname(column), reply.ftype(column)) for column in columns]
    return (
        reply.command_status,
        rows if "ORDER BY" in sql else sorted(rows, key=repr),
        fields,
        connection.pgconn.transaction_status,
    )


def copied(connection: Connection, options: str, data: bytes) -> object:
    try:
        with connection.transaction(force_rollback=True):
            with connection.execute("CREATE TABLE c (a text, b text)").copy(
                f"COPY c FROM STDIN {options}"
            ) as copy:
                copy.write(data)
            return outcome(connection, "SELECT * FROM c")
    except psycopg.Error as error:
        return str(error.sqlstate)
