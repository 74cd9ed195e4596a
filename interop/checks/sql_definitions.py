"""Frontends see a table's definition at their transaction's version, with captured columns' source types."""

import psycopg

from interop.engines.postgres import Postgres
from interop.harness import Context, expect
from interop.millrace import Millrace
from interop.sql.frontend import Connection, Frontend, expect_outcome, url_of

SUITES = {"quick", "all"}
MIGRATION_COUNT = 20
TICKETS = """
CREATE TYPE urgency AS ENUM ('low', 'medium', 'high');
CREATE COLLATION ignoring_case (provider = icu, locale = 'und-u-ks-level2', deterministic = false);
CREATE DOMAIN short_code AS char(4);
CREATE TABLE tickets (
    code char(5) PRIMARY KEY, n int, rank urgency, age interval, other short_code, note varchar(9),
    padded varchar, sorted text COLLATE "en-x-icu", folded text COLLATE ignoring_case);
INSERT INTO tickets
    SELECT 'c' || n, n, (enum_range(NULL::urgency))[n % 3 + 1], n * interval '1 day', 'x' || n % 2, n,
        'c' || n || ' ', 'a', 'a'
    FROM generate_series(1, 600) n;
CREATE TABLE tabs (shelf int, code char(3), PRIMARY KEY (shelf, code));
INSERT INTO tabs VALUES
    (1, 'a'), (1, E'a\\t'), (1, E'a\\n'), (1, 'b'), (2, 'a'), (2, E'a\\t'), (3, 'a'), (3, 'b')
"""
# A control character sorts after the end of a key, but is stored before its padding.
TAB_FILTERS = ("code >= 'a'", "code > 'a'", "code <= E'a\\t'", "code < E'a\\n'", "code IN ('a', E'a\\t')")
# The table is larger than a scan's first page.
EQUAL_QUERIES = (
    "SELECT code, other FROM {} ORDER BY code",
    "SELECT code FROM {} ORDER BY code DESC",
    "SELECT n FROM {} WHERE code = 'c7'",
    "SELECT n FROM {} WHERE code IN ('c7  ', 'c70', 'c7000000') ORDER BY code",
    "SELECT n FROM {} WHERE code > 'c59' AND code <= 'c6' ORDER BY code",
    "SELECT count(*) FROM {} WHERE other = 'x1'",
    "SELECT count(*) FROM {} WHERE rank = 'low' OR rank NOT IN ('low', 'medium')",
    "SELECT count(*) FROM {} WHERE coalesce(rank, 'low') <> 'high' AND age IS NOT NULL",
    "SELECT count(*) FROM {} WHERE age::text > '9 days' OR note < '2'",
    "SELECT count(*) FROM {} WHERE code = padded",
)
REFUSED_FILTERS = (
    "rank > 'low'",
    "rank BETWEEN 'low' AND 'high'",
    "age = '24 hours'",
    "age LIKE '1%'",
    "age IN ('1 day', '2 days')",
    "coalesce(age, '1 day') > '9 days'",
    "CASE WHEN n > 0 THEN rank END < 'high'",
    "code = 'c7' ORDER BY age",
)
# Whether the source's collation could decide otherwise.
COLLATED_FILTERS = {
    "note < 'b'": False,
    "sorted = 'A'": False,
    "sorted < 'B'": True,
    "folded = 'A'": True,
    "coalesce(folded, '') || '' = 'A'": True,
    "folded::text = 'A'": False,
}


def check(context: Context) -> str:
    node = Millrace(context, gateway=False)
    frontend = Frontend(context, node)
    first, second = frontend.connect(), Frontend(context, node).connect()
    migrations(first, second)
    unnamed_inserts(first, second)
    captured_columns(context, node, first)
    collations(frontend)
    query_count = len(EQUAL_QUERIES) + len(REFUSED_FILTERS)
    return f"{MIGRATION_COUNT} migrations and {query_count} queries of captured columns"


def migrations(migrator: Connection, other: Connection) -> None:
    """Each statement is the first that the other frontend runs after a change."""
    migrator.execute("CREATE TABLE version (n int PRIMARY KEY); INSERT INTO version VALUES (0)")
    for n in range(1, MIGRATION_COUNT + 1):
        migrator.execute(f"DROP TABLE IF EXISTS log; CREATE TABLE log (v numeric({n + 1}, {n}))")
        expect_outcome(other, f"INSERT INTO log VALUES (0.{'1' * MIGRATION_COUNT})", "INSERT 0 1")
        expect_outcome(migrator, "SELECT v::text FROM log", [(f"0.{'1' * n}",)])

        migrator.execute(f"ALTER TABLE log ADD COLUMN c{n} int; UPDATE version SET n = {n}")
        other.execute("BEGIN")
        expect_outcome(other, "SELECT n FROM version", [(n,)])
        migrator.execute("UPDATE version SET n = 0")
        expect_outcome(other, f"SELECT c{n} FROM log", [(None,)])
        other.execute("COMMIT")

    migrator.execute("ALTER TABLE log ADD COLUMN last int; UPDATE log SET last = 5")
    row = other.execute("SELECT * FROM log WHERE last = %s", [5]).fetchall()
    expect_outcome(migrator, "SELECT * FROM log", row)

    other.execute("BEGIN")
    other.pgconn.prepare(b"versions", b"SELECT n FROM version")
    migrator.execute("UPDATE version SET n = 99")
    expect_outcome(other, "SELECT n FROM version", [(99,)])
    other.execute("COMMIT")

    migrator.execute("DROP TABLE log")
    expect_outcome(other, "INSERT INTO log VALUES (0)", "42P01")


def unnamed_inserts(migrator: Connection, other: Connection) -> None:
    """Their parameters get the types that the table has when they run."""

    def insert(*values: bytes) -> bytes | None:
        result = other.pgconn.exec_params(b"INSERT INTO events VALUES ($1 + 0, $1)", values)
        return result.error_field(psycopg.pq.DiagnosticField.SQLSTATE)

    for kind, value in (("text", "7"), ("bigint", 7), ("text", "7")):
        migrator.execute(f"DROP TABLE IF EXISTS events; CREATE TABLE events (n int, v {kind})")
        states = [insert(b"007"), insert(b"x"), insert(), insert(b"1", b"2")]
        expect(states == [None, b"22P02", b"08P01", b"08P01"], f"the inserts got {states}")
        expect_outcome(migrator, "SELECT n, v FROM events", [(7, value)])


def collations(frontend: Frontend) -> None:
    states: list[str | None] = []
    for condition, warns in COLLATED_FILTERS.items():
        states.clear()
        with frontend.connect() as session:
            session.add_notice_handler(lambda notice: states.append(notice.sqlstate))
            for _ in range(2):
                session.execute(f'SELECT n FROM "public.tickets" WHERE {condition}')
        expect(states == ["01000"] * warns, f"{condition} got the notices {states}")


def captured_columns(context: Context, node: Millrace, ours: Connection) -> None:
    source = Postgres(context)
    source.sql(TICKETS)
    node.cli("ingest", "postgres", source.url, "--password-file", source.password_file, "--typed", "--once")
    with psycopg.connect(url_of(source), autocommit=True) as theirs:
        for query in EQUAL_QUERIES:
            wanted = theirs.execute(query.format("tickets")).fetchall()
            expect_outcome(ours, query.format('"public.tickets"'), wanted)
        for condition in TAB_FILTERS:
            query = "SELECT count(*) FROM {} WHERE shelf = 1 AND " + condition
            wanted = theirs.execute(query.format("tabs")).fetchall()
            expect_outcome(ours, query.format('"public.tabs"'), wanted)
    ordered = 'SELECT code FROM "public.tabs" WHERE shelf = {} ORDER BY code {}'
    expect_outcome(ours, ordered.format(1, ""), "0A000")
    expect_outcome(ours, ordered.format(2, "DESC LIMIT 1"), "0A000")
    expect_outcome(ours, ordered.format(3, "DESC"), [("b  ",), ("a  ",)])
    for condition in REFUSED_FILTERS:
        expect_outcome(ours, f'SELECT n FROM "public.tickets" WHERE {condition}', "0A000")
