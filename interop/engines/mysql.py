"""Runs a private MySQL server with a binary log, from the installation of scripts/setup."""

import getpass
import secrets

from interop.harness import HOST, ROOT, Context, Server, expect, free_port, run

PROGRAMS = ROOT / "target/mysql/bin"


class Mysql:
    """Its database is named like PostgreSQL's default schema, so that both give the same stream names."""

    def __init__(self, context: Context) -> None:
        expect(PROGRAMS.exists(), "MySQL is missing: run scripts/setup --install")
        directory = context.subdirectory("mysql")
        self.port = free_port()
        self.url = f"mysql://millrace@{HOST}:{self.port}/public"
        self.password = secrets.token_hex(8)
        self.password_file = directory / "password"
        self.password_file.write_text(self.password)
        setup = directory / "setup.sql"
        setup.write_text(
            f"CREATE USER millrace IDENTIFIED BY '{self.password}';\n"
            "GRANT ALL ON *.* TO millrace;\nCREATE DATABASE public;\n"
        )
        daemon = (
            PROGRAMS / "mysqld",
            "--no-defaults",
            f"--datadir={directory}/data",
            "-u",
            getpass.getuser(),
        )
        run(*daemon, "--initialize-insecure", f"--init-file={setup}")
        server = Server(
            context,
            directory / "mysql.log",
            *(*daemon, f"--bind-address={HOST}", f"--port={self.port}", "--socket=socket", "--mysqlx=OFF"),
            *("--binlog-row-metadata=FULL", "--gtid-mode=ON", "--enforce-gtid-consistency=ON"),
            *("--default-time-zone=+05:30", "--sql-mode=NO_BACKSLASH_ESCAPES"),
        )
        server.wait_until("ready", lambda: "ready for connections" in server.output())

    def sql(self, statements: str) -> str:
        return run(
            *(
                PROGRAMS / "mysql",
                "--no-defaults",
                "-BN",
                "--binary-as-hex",
                "--default-character-set=utf8mb4",
            ),
            *("-umillrace", "-h", HOST, "-P", self.port, "public"),
            stdin=statements,
            env={"MYSQL_PWD": self.password},
        )
