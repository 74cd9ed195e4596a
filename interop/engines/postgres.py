"""Runs a private PostgreSQL server, by default with logical decoding and without fsync."""

import os
import secrets
import shutil
import signal
import tempfile
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from interop.harness import DIE_WITH_PARENT, HOST, Context, Failure, Server, free_port, run

USER = "postgres"
DECODING = ("wal_level=logical", "fsync=off")


class Postgres:
    def __init__(
        self,
        context: Context,
        settings: Sequence[str] = DECODING,
        tls: tuple[Path, Path] | None = None,
        prefix: Sequence[str] = (),
    ) -> None:
        """`prefix` precedes the server's command, for example to enter a network namespace."""
        self.prefix = prefix
        self.programs = find_programs()
        self.port, self.password = free_port(), secrets.token_hex(8)
        self.url = f"postgres://{USER}@{HOST}:{self.port}/postgres"
        # Not in the check's directory, which only its owner can enter.
        directory = Path(context.enter_context(tempfile.TemporaryDirectory(prefix="millrace-postgres-")))
        data, self.password_file = directory / "data", directory / "password"
        self.password_file.write_text(self.password)
        if tls:
            certificate, key = (shutil.copy(path, directory) for path in tls)
            settings = (*settings, "ssl=on", f"ssl_cert_file={certificate}", f"ssl_key_file={key}")
        as_owner = []
        # PostgreSQL refuses to run as root, and a change of user clears the parent-death signal.
        if os.geteuid() == 0:
            as_owner = [*DIE_WITH_PARENT, "--reuid", USER, "--regid", USER, "--clear-groups"]
            for path in (directory, *directory.iterdir()):
                shutil.chown(path, USER)
        run(
            *as_owner,
            *(self.programs / "initdb", "--no-sync", "--locale=C", "--encoding=UTF8"),
            *("--auth=scram-sha-256", "--username", USER, "--pwfile", self.password_file, data),
            cwd=directory,
        )
        self.context = context
        self.directory = directory
        self.settings = settings
        self.as_owner = as_owner
        self.standby_urls: list[str] = []
        self.server = self._start("postgres", data, self.port)

    def start_standby(self, name: str, port: int) -> Server:
        run(
            *self.as_owner,
            *(self.programs / "pg_basebackup", "--dbname", self.url, "--pgdata", name),
            *("--write-recovery-conf", "--checkpoint=fast", "--create-slot", "--slot", name),
            cwd=self.directory,
            env={"PGPASSWORD": self.password},
        )
        self.standby_urls.append(f"postgres://{USER}@{HOST}:{port}/postgres")
        return self._start(name, self.directory / name, port)

    def start_synchronous_standbys(self, count: int) -> list[Server]:
        """From now on, a commit waits until all of them have flushed it."""
        standbys = [self.start_standby(f"standby_{number}", free_port()) for number in range(count)]
        self.sql(f"ALTER SYSTEM SET synchronous_standby_names = '{count} (*)'")
        self.sql("SELECT pg_reload_conf()")
        query = "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'sync'"
        self.server.wait_until("synchronous standbys", lambda: int(self.sql(query)) == count)
        return standbys

    def checkpoint(self) -> None:
        """Also on the standbys, which would otherwise write their pages for minutes afterwards."""
        self.sql("CHECKPOINT")
        end = self.sql("SELECT pg_current_wal_flush_lsn()").strip()
        has_replayed = f"SELECT pg_last_wal_replay_lsn() >= '{end}'"
        for url in self.standby_urls:
            self.server.wait_until("the replay", partial(self._is_true, has_replayed, url))
            self.sql("CHECKPOINT", url)

    def sql(self, statements: str, url: str | None = None) -> str:
        """Runs the statements in one transaction, and returns the rows."""
        psql = (self.programs / "psql", "--no-psqlrc", "--quiet", "--tuples-only", "--no-align")
        env = {"PGPASSWORD": self.password}
        return run(*self.prefix, *psql, "--command", statements, url or self.url, env=env)

    def _is_true(self, query: str, url: str) -> bool:
        return self.sql(query, url).strip() == "t"

    def _start(self, name: str, data: Path, port: int) -> Server:
        server = Server(
            self.context,
            self.context.directory / f"{name}.log",
            *self.prefix,
            *self.as_owner,
            *(self.programs / "postgres", "-D", data, "-h", HOST, "-p", port, "-k", ""),
            *(f"--{setting}" for setting in self.settings),
        )
        # SIGKILL would leak its shared memory.
        self.context.callback(server.kill, signal.SIGQUIT)
        server.wait_until("ready", lambda: "ready to accept" in server.output())
        return server


def find_programs() -> Path:
    initdb = max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=shutil.which("initdb"))
    if not initdb:
        raise Failure("initdb is not on PATH: install PostgreSQL 14 or later (scripts/setup --install)")
    return Path(initdb).resolve().parent
