"""Debezium's JDBC sink on Connect rebuilds a table from `millrace ingest --format debezium-schema`."""

import shutil

from interop.connect import Worker
from interop.engines.postgres import USER, Postgres
from interop.harness import HOST, Context, expect
from interop.install import maven_jars
from interop.millrace import Millrace

VERSION = "3.5.0.Final"
STEPS = (
    r"""INSERT INTO items SELECT i, i / 8.0, 0.1, true, 'é"', '\x00ff', now(), now(), '{"a": 1}', i
        FROM generate_series(1, 100) i""",
    "INSERT INTO items (id, ratio) VALUES (0, 'NaN'); UPDATE items SET id = -id, price = 1e20 WHERE id > 90",
    "DELETE FROM items WHERE id % 2 = 1",
    "ALTER TABLE twin ADD added bytea; ALTER TABLE items ADD added bytea DEFAULT 'a'; "
    "UPDATE items SET added = 'b' WHERE id = 2",
)


def check(context: Context) -> str:
    database = Postgres(context)
    node = Millrace(context)
    database.sql(
        """CREATE DOMAIN quantity AS int;
        CREATE TABLE items (id int PRIMARY KEY, price numeric(30, 3), ratio float8, sold boolean, name text,
            image bytea, day date, at timestamptz, tags jsonb, stock quantity);
        ALTER TABLE items REPLICA IDENTITY FULL;
        CREATE TABLE twin (LIKE items INCLUDING ALL)"""
    )
    jars = maven_jars("debezium-jdbc", f"io.debezium:debezium-connector-jdbc:{VERSION}")
    plugins = context.subdirectory("plugins")
    # A second copy of Jackson would clash with the worker's.
    shutil.copytree(jars, plugins / "jdbc", ignore=shutil.ignore_patterns("jackson-*"))
    converters = dict.fromkeys(
        ("key.converter", "value.converter"), "org.apache.kafka.connect.json.JsonConverter"
    )
    worker = Worker(context, node.bootstrap, {"plugin.path": plugins, **converters})
    sink = {
        "topics": "public.items",
        "connection.url": f"jdbc:postgresql://{HOST}:{database.port}/postgres?stringtype=unspecified",
        "connection.username": USER,
        "connection.password": database.password,
        "collection.name.format": "twin",
        "insert.mode": "upsert",
        "primary.key.mode": "record_key",
        "delete.enabled": "true",
    }

    def is_equal() -> bool:
        for task in worker.request("GET", "sink/status")["tasks"]:
            expect(task["state"] != "FAILED", task.get("trace"))
        return database.sql("TABLE items ORDER BY id") == database.sql("TABLE twin ORDER BY id")

    for step in STEPS:
        database.sql(step)
        options = ("--password-file", database.password_file, "--table", "items", "--once")
        node.cli("ingest", "postgres", database.url, "--format", "debezium-schema", *options)
        worker.configure("sink", "io.debezium.connector.jdbc.JdbcSinkConnector", **sink)
        worker.server.wait_until(step, is_equal)
    return f"Debezium's JDBC sink {VERSION}: the tables are equal after each of {len(STEPS)} steps"
