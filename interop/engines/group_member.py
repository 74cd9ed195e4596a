"""GroupMember.java on librdkafka, without transactions. Arguments: BOOTSTRAP GROUP PROTOCOL PATTERN."""

import sys
from typing import Any

from confluent_kafka import Consumer, KafkaException


def main(bootstrap: str, group: str, protocol: str, pattern: str) -> None:
    settings: dict[str, Any] = {"bootstrap.servers": bootstrap, "group.id": group, "group.protocol": protocol}
    settings |= {
        "enable.auto.commit": False,
        "auto.offset.reset": "earliest",
        "reconnect.backoff.max.ms": 500,
    }
    if protocol == "classic":
        settings |= {"session.timeout.ms": 10_000, "heartbeat.interval.ms": 500}
    consumer = Consumer(settings)
    consumer.subscribe([f"^{pattern}"])
    while True:
        message: Any = consumer.poll()
        if message.error():
            raise KafkaException(message.error())
        print(f"read {int(message.value())}", flush=True)
        try:
            consumer.commit(message=message, asynchronous=False)
            print(f"committed {int(message.value())}", flush=True)
        except KafkaException as error:
            print(f"refused: {error}", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
