"""Generates statements, mostly valid, with the edge values of each type."""

from collections.abc import Iterator
from random import Random

INTEGERS = "0|1|-1|2|7|-13|32767|-32768"
STRINGS = "|a|a |ab|B|é😀|it's|a%|_b|\\\\|12|abcde  |abcdef"
INSTANTS = (
    "2026-03-29 02:30|2026-10-25 02:30:00|2026-11-01T01:30:00.5|1999-12-31 23:59:59.995|1883-01-01 00:00Z|"
    "2024-02-29 12:00:00.1234565+05:45|2400-07-01 10:00 Europe/Berlin|2026-01-01 24:00|"
    "2026-06-30 23:59:60-0800"
)
VALUES = {
    "smallint": INTEGERS,
    "int": f"{INTEGERS}|2147483647|-2147483648| 5 ",
    "bigint": f"{INTEGERS}|9223372036854775807|-9223372036854775808",
    "numeric": "0|0.00|1.5|-2.5|1.0|0.000012345|1e20|12345678901234567890.123456789|9999|10000|.5",
    "numeric(6,2)": "0|1.005|-1.005|9999.99|0.004|3",
    "real": "0|-0|0.1|2.5|1e6|1234567|3e38|1e-40|NaN|-Infinity",
    "float8": "0|0.1|-3.5|1e15|123456789012345.6|1e308|5e-324|NaN|inf|0.00001",
    "text": STRINGS,
    "varchar(5)": STRINGS,
    "char(5)": STRINGS,
    "bool": "t|no|ON|0",
    "date": "2026-03-29|2024-02-29|0200-01-01|9000-12-31|1999-12-31",
    "timestamp": INSTANTS,
    "timestamp(2)": INSTANTS,
    "timestamptz": INSTANTS,
    "time": "00:00|23:59:59.999999|10:00:00.50",
    "bytea": "|\\x00ff|a\\001|\\x61",
    "uuid": "00000000-0000-0000-0000-000000000001|A0EEBC999C0B4EF8BB6D6BB9BD380A11",
    "json": '{"a": [1, 2.50]}|null|"é"',
}
TYPES = list(VALUES)
NUMBERS, TEXTS, DATES = TYPES[:7], TYPES[7:10], TYPES[11:15]
KEYS = [name for name in TYPES if name not in ("real", "float8", "json")]
ZONES = ["UTC", "Europe/Berlin", "America/New_York", "Asia/Kathmandu", "Australia/Lord_Howe"]
COMPARISONS = ["=", "<>", "<", "<=", ">", ">=", "IS DISTINCT FROM", "IS NOT DISTINCT FROM"]


class Generator(Random):
    """SQL leaves the order of evaluation open, so a statement has at most one part that can fail."""

    def script(self) -> Iterator[str]:
        key, value = self.choice(KEYS), self.choice(TYPES)
        yield f"SET TIME ZONE '{self.choice(ZONES)}'"
        yield f"CREATE TABLE t (a int, b {key}, n smallint DEFAULT 3 NOT NULL, v {value}, PRIMARY KEY (a, b))"
        for _ in range(100):
            yield f"SELECT {self.expression(self.choice(TYPES), 2)}"
        for _ in range(150):
            yield self.statement(key, value)
        yield from ("COMMIT", "SELECT * FROM t ORDER BY a, b", "DROP TABLE t")

    def statement(self, key: str, value: str) -> str:
        a, b = self.randrange(4), self.literal(key)
        row = f"({a}, {b}, {self.choice(['DEFAULT', '1.5', '32767'])}, {self.literal(value)})"
        where = f"WHERE {self.condition(key, 2)}"
        order = self.choice(["a, b", "a DESC, b DESC"])
        upsert = "ON CONFLICT (a, b) DO UPDATE SET n = t.n + excluded.n, v = excluded.v WHERE t.n > 2"
        columns = self.sample("abnv", self.choice([2, 3, 4]))
        replace = f"ON CONFLICT (a, b) DO UPDATE SET {', '.join(f'{of} = excluded.{of}' for of in columns)}"
        other_row = f"({self.randrange(4)}, {b}, 1, NULL)"
        choices = {
            f"INSERT INTO t VALUES {row}{self.choice(['', ', ' + other_row])} {replace} RETURNING *": 5,
            f"INSERT INTO t VALUES {row} RETURNING *": 8,
            f"INSERT INTO t VALUES {row}, {row} ON CONFLICT DO NOTHING": 6,
            f"INSERT INTO t VALUES {row}{self.choice(['', '', ', ' + row])} {upsert} RETURNING n": 4,
            f"UPDATE t SET v = {self.expression(self.relative(value), 1)} {where} RETURNING v": 3,
            f"UPDATE t SET n = n * 2 - a {where} RETURNING b, n": 3,
            f"UPDATE t SET a = 3 - a WHERE a = {a}": 1,
            f"DELETE FROM t {where} AND a = {a} RETURNING t.*": 2,
            f"SELECT * FROM t {where} ORDER BY {order} LIMIT {self.randrange(9)} OFFSET {a // 2}": 10,
            f"SELECT count(*) FROM t {where}": 3,
            "BEGIN; SAVEPOINT s": 2,
            "ROLLBACK TO s": 3,
            self.choice(
                ["SAVEPOINT s", "RELEASE s", "ROLLBACK", "TRUNCATE t", "ALTER TABLE t ADD w text"]
            ): 1,
            "COMMIT": 3,
        }
        return self.choices(list(choices), list(choices.values()))[0]

    def condition(self, key: str, depth: int) -> str:
        if depth and self.random() < 0.6:
            return (
                self.condition(key, depth - 1)
                + self.choice([" AND ", " AND ", " OR ", " AND NOT "])
                + self.condition(key, depth - 1)
            )
        column = self.choice("ab")
        x, y = (self.literal(key) if column == "b" else self.choice([0, 1, 2, 3, 1.5]) for _ in range(2))
        op = self.choice(COMPARISONS)
        return self.choice(
            [
                f"{column} = {x}",
                f"{column} {op} {x}",
                f"{x} {op} {column}",
                f"{column} IN ({x}, {y})",
                f"{column} BETWEEN {x} AND {y}",
                "v IS NULL",
            ]
        )

    def expression(self, kind: str, depth: int) -> str:
        if not depth:
            return f"{self.literal(kind)}::{kind}"
        x = f"({self.expression(self.relative(kind), depth - 1)})"
        y, z = (self.expression(self.relative(kind), 0) for _ in range(2))
        choices = [f"{x}::{kind}", f"coalesce({x}, {y})", f"CASE WHEN {x} IS NULL THEN {y} ELSE {z} END"]
        if kind in NUMBERS:
            choices += [f"{x} {op} {y}" for op in "+-*//%"]
            choices += [f"-{x} * 2 + 1", f"abs({x})", f"round({x})", f"round({x}, {self.randint(-2, 4)})"]
            choices += [f"length({self.expression('text', 1)})", f"{self.expression('text', 0)}::{kind}"]
        elif kind in TEXTS:
            other = f"({self.expression(self.choice(TYPES), depth - 1)})"
            choices += [f"{y} || {other}", f"{other}::{kind}", f"{y} || 1 + 2"]
        elif kind in DATES:
            choices += [f"{x} AT TIME ZONE '{self.choice(ZONES)}'", f"{x}::date + 366"]
        elif kind == "bool":
            other = self.choice(TYPES)
            a, b, c = (self.expression(self.relative(other), 0) for _ in range(3))
            choices = [
                f"{a} {self.choice(COMPARISONS)} {b}",
                f"{a} NOT IN ({b}, {c})",
                f"{x} AND {y} OR NOT {z}",
                f"{x} = {y} IS NOT TRUE",
            ]
            choices += [f"{self.expression(self.choice(TEXTS), 0)} LIKE {self.literal('text')}"]
        return self.choice(choices)

    def literal(self, kind: str) -> str:
        return (
            "NULL"
            if self.random() < 0.05
            else "'" + self.choice(VALUES[kind].split("|")).replace("'", "''") + "'"
        )

    def relative(self, kind: str) -> str:
        return self.choice(next((group for group in (NUMBERS, TEXTS, DATES) if kind in group), [kind]))

    def copy(self) -> tuple[str, bytes]:
        """Options and input for two text columns."""
        options = self.choice(
            ["(FORMAT csv)", "CSV HEADER NULL 'a'", "(FORMAT csv, ESCAPE '\\')", "DELIMITER ','"]
        )
        pieces = [
            "",
            "",
            "a",
            "é",
            " ",
            '""',
            '"a,b"',
            '"a""b"',
            '"\n"',
            '"',
            "\\N",
            "\\t",
            "\\101",
            "\\x4",
            '"\\""',
            "\\,",
        ]
        lines = (
            ",".join("".join(self.choices(pieces, k=self.randint(1, 2))) for _ in range(2)) for _ in range(2)
        )
        end = self.choice(["\n", "\r\n"])
        header = f'a,"b{end}"{end}' if "HEADER" in options else ""
        return options, (header + end.join(lines) + self.choice(["", end])).encode()
