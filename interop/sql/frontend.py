"""Runs millrace-sql, and PostgreSQL's client programs."""

import json
from pathlib import Path
from typing import Any

import psycopg

from interop.engines.postgres import Postgres, find_programs
from interop.harness import HOST, INSTALL_SECONDS, Argument, Context, Server, expect, free_port, run
from interop.millrace import Millrace, binary

Connection = psycopg.Connection[tuple[Any, ...]]
# After these SQLSTATEs, nothing has committed.
RETRYABLE_STATES = ("40001", "57P03")


class Frontend(Server):
    def __init__(
        self,
        context: Context,
        cluster: Millrace,
        *options: Argument,
        profile: str = "dev",
        identity: tuple[Path, Path] | None = None,
    ) -> None:
        self.cluster = cluster
        self.port = free_port()
        self.url = f"postgres://app@{HOST}:{self.port}/millrace"
        self.directory = context.subdirectory("sql")
        if "--users" not in options:
            self.identity = identity or cluster.authority.issue("app")
            write_client(self.directory, cluster, self.identity)
            options += ("--dir", self.directory)
        program = binary(profile, "millrace-sql")
        super().__init__(
            context, self.directory / "node-sql.log", program, "--listen", f"{HOST}:{self.port}", *options
        )
        context.callback(lambda: expect("panicked" not in self.log.read_text(), "the frontend has panicked"))

    def start(self) -> None:
        super().start()
        self.wait_until("serving", lambda: "serving" in self.output())

    def reconnect(self) -> None:
        """Restarts with the cluster's current addresses. Not for a frontend with `--users`."""
        self.kill()
        write_client(self.directory, self.cluster, self.identity)
        self.start()

    def connect(self) -> Connection:
        return psycopg.connect(self.url, autocommit=True)


def write_client(directory: Path, cluster: Millrace, identity: tuple[Path, Path]) -> None:
    settings: dict[str, object] = {
        "connect": list(cluster.native.values()),
        "tls_ca": cluster.authority.certificate,
    }
    settings["tls_cert"], settings["tls_key"] = identity
    directory.mkdir(exist_ok=True)
    lines = (f"{name} = {json.dumps(value, default=str)}\n" for name, value in settings.items())
    (directory / "millrace-client.toml").write_text("".join(lines))


def url_of(database: Postgres) -> str:
    return f"{database.url}?password={database.password}"


def program(name: str, *arguments: Argument, stdin: str = "", with_stderr: bool = False) -> str:
    path = find_programs() / name
    return run(path, *arguments, stdin=stdin, seconds=INSTALL_SECONDS, with_stderr=with_stderr)


def outcome(connection: Connection, sql: str | bytes) -> Any:
    """The rows, the command's tag, or the SQLSTATE."""
    try:
        cursor = connection.execute(sql)
    except psycopg.Error as error:
        return error.sqlstate
    return cursor.fetchall() if cursor.description else cursor.statusmessage


def expect_outcome(connection: Connection, sql: str | bytes, wanted: object) -> None:
    got = outcome(connection, sql)
    expect(got == wanted, f"{sql!r:.200} gives {got!r:.200}, expected {wanted!r}")
