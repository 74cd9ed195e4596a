"""Under a policy, librdkafka does what is granted and gets Kafka's authorization errors for the rest."""

from collections.abc import Callable
from contextlib import closing
from typing import Any

from confluent_kafka import KafkaError, KafkaException, TopicPartition
from confluent_kafka.admin import AdminClient, ConfigResource, NewTopic  # type: ignore[attr-defined]

from interop.checks.security import PASSWORD, Login, expect_round_trip, librdkafka
from interop.drivers import Confluent
from interop.harness import HANG_SECONDS, Context, expect, expect_same, wait_until
from interop.millrace import Millrace

SUITES = {"quick", "all"}
POLICY = """
[principals.chief]
cluster_admin = true

[principals.shop]
read = ["shop.*"]
write = ["shop.*"]
groups = ["shop.*"]
transactional_ids = ["shop-*"]
"""
OWN, OTHER = "shop.orders", "secret"


def check(context: Context) -> str:
    policy = context.subdirectory("policy") / "policy.toml"
    policy.write_text(POLICY)
    refused = 0
    for users in (dict.fromkeys(["chief", "shop"], PASSWORD), None):
        node = Millrace(
            context, tls=True, client_certificates=not users, users=users, options=["--policy", policy]
        )
        chief, shop = (log_in(node, name, has_password=bool(users)) for name in ("chief", "shop"))
        admin = admin_client(chief)
        for created in admin.create_topics([NewTopic(OWN, 1), NewTopic(OTHER, 1)]).values():
            created.result(HANG_SECONDS)
        expect_round_trip(shop)
        commit_transaction(shop, "shop-1", OWN)
        expect_same("shop's topics", admin_client(shop).list_topics(timeout=HANG_SECONDS).topics, [OWN])
        refused += expect_refusals(shop)
        expect_same("all topics", sorted(admin.list_topics(timeout=HANG_SECONDS).topics), [OTHER, OWN])
        with closing(chief.consumer({})) as consumer:
            offsets = consumer.get_watermark_offsets(TopicPartition(OTHER, 0), HANG_SECONDS)
        expect(offsets == (0, 0), f"{OTHER} has the offsets {offsets}")
        node.stop()
    return f"librdkafka by SCRAM and by certificate: the granted work succeeded, {refused} were refused"


def expect_refusals(shop: Confluent) -> int:
    admin = admin_client(shop)
    topic, group = KafkaError.TOPIC_AUTHORIZATION_FAILED, KafkaError.GROUP_AUTHORIZATION_FAILED
    configs = ConfigResource(ConfigResource.Type.TOPIC, OTHER)
    attempts: list[tuple[str, int, Callable[[], object]]] = [
        ("produce", topic, lambda: produce(shop, OTHER)),
        ("create on first use", topic, lambda: produce(shop, "shop.new")),
        ("consume", topic, lambda: consume(shop, OWN, OTHER)),
        ("join a group", group, lambda: consume(shop, OTHER, OWN)),
        ("create", topic, lambda: admin.create_topics([NewTopic("shop.x", 1)])["shop.x"].result()),
        ("delete", topic, lambda: admin.delete_topics([OWN])[OWN].result()),
        ("describe configs", topic, lambda: admin.describe_configs([configs])[configs].result()),
        ("delete a group", group, lambda: admin.delete_consumer_groups([OTHER])[OTHER].result()),
        (
            "use a transactional id",
            KafkaError.TRANSACTIONAL_ID_AUTHORIZATION_FAILED,
            lambda: commit_transaction(shop, OTHER, OWN),
        ),
    ]
    for what, expected, attempt in attempts:
        try:
            attempt()
            error = None
        except KafkaException as raised:
            error = raised.args[0]
        expect(error is not None and error.code() == expected, f"{what}: got {error}, not code {expected}")
    return len(attempts)


def log_in(node: Millrace, name: str, has_password: bool) -> Confluent:
    authority = node.authority.certificate
    if has_password:
        return librdkafka(node, Login(authority, mechanism="SCRAM-SHA-256", user=name), OWN)
    return librdkafka(node, Login(authority, identity=node.authority.issue(name)), OWN)


def admin_client(driver: Confluent) -> AdminClient:
    return AdminClient({"bootstrap.servers": driver.bootstrap, **driver.settings})


def produce(driver: Confluent, topic: str) -> None:
    errors: list[Any] = []
    producer = driver.producer({})
    producer.produce(topic, b"x", on_delivery=lambda error, _: errors.append(error))
    producer.flush(HANG_SECONDS)
    if any(errors):
        raise KafkaException(errors[0])


def consume(driver: Confluent, group: str, topic: str) -> None:
    with closing(driver.consumer({"group.id": group})) as consumer:
        consumer.subscribe([topic])
        [message] = wait_until("a record or an error", lambda: consumer.consume(1, 0.1))
        if error := message.error():
            raise KafkaException(error)


def commit_transaction(driver: Confluent, transactional_id: str, topic: str) -> None:
    producer = driver.producer({"transactional.id": transactional_id})
    producer.init_transactions(HANG_SECONDS)
    producer.begin_transaction()
    producer.produce(topic, b"x")
    with closing(driver.consumer({})) as consumer:
        offsets = [TopicPartition(topic, 0, 1)]
        producer.send_offsets_to_transaction(offsets, consumer.consumer_group_metadata(), HANG_SECONDS)
    producer.commit_transaction(HANG_SECONDS)
