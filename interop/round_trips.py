"""In each round, writes a record to every partition and reads them back.

Arguments: BOOTSTRAP TOPIC PARTITIONS.
"""

import sys
import time

from confluent_kafka import Consumer, Producer, TopicPartition

ROUNDS_MAX = 5000


def main(bootstrap: str, topic: str, partitions: range) -> None:
    producer = Producer({"bootstrap.servers": bootstrap, "enable.idempotence": True})
    consumer = Consumer({"bootstrap.servers": bootstrap, "group.id": topic})
    consumer.assign([TopicPartition(topic, partition, 0) for partition in partitions])
    for number in range(ROUNDS_MAX):
        value = str(number).encode()
        for partition in partitions:
            producer.produce(topic, value, partition=partition)
        producer.flush()
        read = {(record.partition(), record.value()) for record in consumer.consume(len(partitions))}
        if read != {(partition, value) for partition in partitions}:
            sys.exit(f"expected {number} in each partition, and got {read}")
        print("round", number, flush=True)
        time.sleep(0.1)


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], range(int(sys.argv[3])))
