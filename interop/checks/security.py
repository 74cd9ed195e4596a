"""TLS, client certificates, SASL PLAIN and SCRAM admit the right clients and refuse the others."""

import re
from dataclasses import dataclass, replace
from pathlib import Path

from confluent_kafka import KafkaError

from interop.certificates import Authority
from interop.drivers import Confluent, Driver, Java
from interop.harness import Context, expect, expect_same, run, wait_until
from interop.millrace import Millrace

SUITES = {"quick", "all"}
MECHANISMS = ("PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512")
USER, PASSWORD = "alice", "correct horse,="
# What librdkafka or Java reports for a refusal.
BAD_LOGIN = "SASL authentication error|SaslAuthenticationException"
BAD_CERTIFICATE = "SSL alert|SslAuthenticationException"
DISCONNECTED = "Disconnected|disconnected|reset by peer|brokers are down"


@dataclass(frozen=True)
class Login:
    authority: Path | None = None
    identity: tuple[Path, Path] | None = None
    mechanism: str = ""
    user: str = USER
    password: str = PASSWORD


def check(context: Context) -> str:
    stranger = Authority(context.subdirectory("stranger"))
    admitted = refused = 0
    for mode in ("tls", "mutual tls", "sasl", "sasl over tls"):
        users = {USER: PASSWORD, "bob": "another"} if "sasl" in mode else None
        node = Millrace(context, tls="tls" in mode, client_certificates="mutual" in mode, users=users)
        plain = Login(node.authority.certificate if "tls" in mode else None)
        if users:
            good = [replace(plain, mechanism=mechanism) for mechanism in MECHANISMS]
            bad = {replace(login, password="another"): BAD_LOGIN for login in good}
            bad |= {replace(login, user="nobody"): BAD_LOGIN for login in good}
            bad[plain] = DISCONNECTED
        elif "mutual" in mode:
            good = [replace(plain, identity=node.authority.issue("client"))]
            # The connection's reset can overtake the alert.
            refusal = f"{BAD_CERTIFICATE}|{DISCONNECTED}|Broken pipe"
            bad = dict.fromkeys([plain, replace(plain, identity=stranger.issue("client"))], refusal)
        else:
            good, bad = [plain], {Login(): f"{DISCONNECTED}|Invalid response size|OutOfMemoryError"}
        for client in [librdkafka] if context.short else [librdkafka, java]:
            for login, pattern in bad.items():
                errors = errors_of(client(node, login, "refused"))
                expect(re.search(pattern, errors), f"{mode}, {login}: expected {pattern!r} in:\n{errors}")
                refused += 1
            for login in good:
                expect_round_trip(client(node, login, f"admitted-{admitted}"))
                admitted += 1
        topics = librdkafka(node, good[0], "").producer({}).list_topics().topics
        expect("refused" not in topics, f"{mode}: a refused client created its topic")
        node.stop()
    clients = "librdkafka" if context.short else "librdkafka and Java"
    return f"{clients}: {admitted} logins produced and consumed, {refused} wrong ones were refused"


def expect_round_trip(driver: Driver) -> None:
    # Spans several TLS records.
    value = driver.topic * 10_000
    driver.produce("none", [("key", value)])
    expect_same(f"{driver.name} {driver.settings}", [e.split("\t")[-1] for e in driver.consume(1)], [value])


def errors_of(driver: Driver) -> str:
    """Tries to produce, which must fail."""
    if isinstance(driver, Java):
        return run(
            *driver.command("ConsoleProducer"), "--sync", "--max-block-ms", 10_000, stdin="x\n", fails=True
        )
    assert isinstance(driver, Confluent)
    errors: list[KafkaError] = []
    producer = driver.producer({"error_cb": errors.append})
    producer.produce(driver.topic, b"x")
    wait_until("a refusal", lambda: producer.flush(0.05) == 0 or bool(errors))
    producer.purge()
    producer.flush(0)
    return str(errors)


def librdkafka(node: Millrace, login: Login, topic: str) -> Confluent:
    settings = common_settings(login)
    if login.authority:
        settings["ssl.ca.location"] = str(login.authority)
    if login.identity:
        settings["ssl.certificate.location"], settings["ssl.key.location"] = map(str, login.identity)
    if login.mechanism:
        settings |= {"sasl.username": login.user, "sasl.password": login.password}
    return Confluent(node.bootstrap, settings, topic)


def java(node: Millrace, login: Login, topic: str) -> Java:
    settings = common_settings(login)
    if login.authority:
        settings |= {"ssl.truststore.type": "PEM", "ssl.truststore.location": str(login.authority)}
    if login.identity:
        store = login.identity[0].with_suffix(".keystore")
        store.write_text("".join(file.read_text() for file in login.identity))
        settings |= {"ssl.keystore.type": "PEM", "ssl.keystore.location": str(store)}
    if login.mechanism:
        module = "plain.PlainLoginModule" if login.mechanism == "PLAIN" else "scram.ScramLoginModule"
        account = f'username="{login.user}" password="{login.password}"'
        settings["sasl.jaas.config"] = f"org.apache.kafka.common.security.{module} required {account};"
    return Java(node.bootstrap, settings, topic)


def common_settings(login: Login) -> dict[str, str]:
    transport = "SSL" if login.authority else "PLAINTEXT"
    if login.mechanism:
        return {"security.protocol": f"SASL_{transport}", "sasl.mechanism": login.mechanism}
    return {"security.protocol": transport}
