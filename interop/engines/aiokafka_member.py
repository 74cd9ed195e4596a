"""Prints each value, and commits automatically. Arguments as for group_member.py; the protocol is classic."""

import asyncio
import sys

from aiokafka import AIOKafkaConsumer


async def main(bootstrap: str, group: str, _protocol: str, topic: str) -> None:
    settings = {"bootstrap_servers": bootstrap, "group_id": group, "auto_offset_reset": "earliest"}
    async with AIOKafkaConsumer(topic, **settings) as consumer:
        async for message in consumer:
            print(f"read {int(message.value)}", flush=True)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
