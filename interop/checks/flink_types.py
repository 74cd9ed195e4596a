"""Flink reads each common type of PostgreSQL and MySQL exactly, or refuses the value with its column's name.

The database judges: Flink's rows go into a copy of the table, which must then print like the original.

The values must also arrive equal after ALTER TABLE.
"""

import re
import tomllib
from itertools import zip_longest
from typing import Any

from interop.engines.flink import connector_jar
from interop.engines.flink_cluster import BATCH, FlinkCluster, catalog
from interop.engines.mysql import Mysql
from interop.engines.postgres import Postgres
from interop.harness import SOURCE, Context, Failure, expect, expect_same
from interop.millrace import Millrace


def check(context: Context) -> str:
    flink = FlinkCluster(context, connector_jar())
    cases = tomllib.loads((SOURCE / "engines/types.toml").read_text())
    figures = []
    for kind, case in cases.items():
        capture = Capture(context, flink, kind)
        capture.check_equal(case["equal"], case["alter"])
        capture.check_refused(case["refused"])
        equal, refused = (sum(map(len, case[part].values())) for part in ("equal", "refused"))
        figures.append(
            f"{kind}: {equal} values of {len(case['equal'])} types are equal over {len(case['alter'])} "
            f"ALTER TABLEs, {refused} are refused by name"
        )
    return f"Flink {context.options.flink}, " + "; ".join(figures)


class Capture:
    def __init__(self, context: Context, flink: FlinkCluster, kind: str) -> None:
        self.flink = flink
        self.kind = kind
        self.database: Postgres | Mysql = Postgres(context) if kind == "postgres" else Mysql(context)
        self.node = Millrace(context, gateway=False, api=True)

    def check_equal(self, values: dict[str, list[str]], alterations: list[str]) -> None:
        self.create("kinds", list(values))
        # The first rows are copied, and the second come from the database's log.
        for first in (0, 100):
            for key, row in enumerate(zip_longest(*values.values(), fillvalue="NULL"), first):
                self.database.sql(f"INSERT INTO kinds VALUES ({key}, {', '.join(row)})")
            self.compare("inserts")
        for key, alteration in enumerate(alterations, 200):
            self.database.sql(f"ALTER TABLE kinds {alteration}; INSERT INTO kinds (id) VALUES ({key})")
            self.compare(alteration)

    def check_refused(self, values: dict[str, list[str]]) -> None:
        columns = [(name, value) for name in values for value in values[name]]
        self.create("misfits", [name for name, _ in columns])
        self.database.sql(f"INSERT INTO misfits VALUES (0, {', '.join(value for _, value in columns)})")
        self.ingest()
        for index, column in enumerate(columns):
            try:
                outcome = self.select(f"c{index}", "misfits")
            except Failure as error:
                outcome = error
            expect(re.search(f"column `c{index}` .* cannot hold", str(outcome)), f"{column}: {outcome}")

    def compare(self, step: str) -> None:
        self.ingest()
        rows = ", ".join(f"({', '.join(map(self.literal, row))})" for row in self.select("*", "kinds"))
        copy = f"CREATE TEMPORARY TABLE twin (LIKE kinds); INSERT INTO twin VALUES {rows};"
        theirs, ours = (self.database.sql(f"{copy} TABLE {name} ORDER BY id") for name in ("kinds", "twin"))
        expect_same(f"{self.kind} after {step}", re.split("[|\t]", ours), re.split("[|\t]", theirs))

    def literal(self, value: Any) -> str:
        if isinstance(value, dict):
            return f"'\\x{value['hex']}'" if self.kind == "postgres" else f"x'{value['hex']}'"
        if isinstance(value, list):
            items = ("NULL" if it is None else '"' + re.sub(r'["\\]', r"\\\g<0>", it) + '"' for it in value)
            return "'{" + ",".join(items) + "}'"
        if value is None:
            return "NULL"
        if isinstance(value, bool) or (self.kind == "mysql" and value.isdigit()):
            return str(value)
        return "'" + re.sub(r"(?<=\d)Z$", "+00:00", value) + "'"

    def create(self, table: str, types: list[str]) -> None:
        columns = ", ".join(f"c{index} {name}" for index, name in enumerate(types))
        self.database.sql(f"CREATE TABLE {table} (id integer PRIMARY KEY, {columns})")

    def ingest(self) -> None:
        password = ("--password-file", self.database.password_file)
        self.node.cli("ingest", self.kind, self.database.url, *password, "--typed", "--once")

    def select(self, columns: str, table: str) -> Any:
        return self.flink.run(f"{catalog(self.node)} SELECT {columns} FROM `public`.{table}", BATCH)
