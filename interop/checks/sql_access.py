"""The SQL frontend needs TLS and a password, and the cluster's grants apply to its users."""

import psycopg

from interop.certificates import Authority
from interop.harness import Context, Failure, expect, run, wait_until
from interop.millrace import Millrace
from interop.sql.frontend import Connection, Frontend, expect_outcome, outcome, write_client

SUITES = {"quick", "all"}
POLICY = '[principals.owner]\nadmin = ["t*"]\n[principals.reader]\nread = ["t"]\n'


def check(context: Context) -> str:
    policy, users = context.directory / "policy.toml", context.directory / "users"
    policy.write_text(POLICY)
    clients = Authority(context.subdirectory("clients"))
    node = Millrace(
        context, gateway=False, options=("--policy", policy, "--tls-client-ca", clients.certificate)
    )
    principals = context.subdirectory("principals")

    def add(user: str) -> None:
        write_client(principals / user, node, clients.issue(user))
        run(node.binary, "kafka", "user", "add", user, "--file", users, stdin="secret\n")

    def connect(user: str, password: str = "secret", mode: str = "verify-full") -> Connection:
        ca = str(node.authority.certificate)
        return psycopg.connect(
            frontend.url, user=user, password=password, sslmode=mode, sslrootcert=ca, autocommit=True
        )

    add("owner")
    certificate, key = node.authority.issue("sql")
    frontend = Frontend(
        context,
        node,
        "--users",
        users,
        "--principals",
        principals,
        "--tls-cert",
        certificate,
        "--tls-key",
        key,
    )
    logins = {
        ("owner", "wrong"): "authentication failed",
        ("reader",): "authentication failed",
        ("owner", "secret", "disable"): "needs TLS",
    }
    for login, reason in logins.items():
        try:
            connect(*login)
        except psycopg.OperationalError as error:
            expect(reason in str(error), str(error))
        else:
            raise Failure(f"{login} was admitted")
    add("reader")
    owner, reader = connect("owner"), connect("reader")
    owner.execute("CREATE TABLE t (k int); CREATE TABLE t2 (k int); INSERT INTO t VALUES (1)")
    owner.execute("ALTER TABLE t ADD PRIMARY KEY (k)")
    refused = [
        "SELECT * FROM t2",
        "INSERT INTO t VALUES (2)",
        "TRUNCATE t",
        "DROP TABLE t",
        "ALTER TABLE t ADD n int",
        "CREATE TABLE t3 (k int)",
    ]
    for sql in refused:
        expect_outcome(reader, sql, "42501")
    expect_outcome(reader, "SELECT * FROM t", [(1,)])
    run(node.binary, "kafka", "user", "remove", "reader", "--file", users)
    wait_until("the end of its session", lambda: outcome(reader, "SELECT 1") is None)
    return f"{len(logins)} logins and {len(refused)} statements are refused"
