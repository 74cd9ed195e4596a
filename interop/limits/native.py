"""Programs for the Python SDK. Each runs after the prelude, with `db` connected."""

PRELUDE = """
import asyncio, millrace.aio
BYTES = (48 << 20) - 1000
stream, compressed, table = db.stream("events"), db.stream("compressed"), db.table("rows")
def commit(count, call):
    db.run(lambda tx: [call(tx, n) for n in range(count)], timeout=120)
def follow(count, write, **options):
    async def main():
        own = await millrace.aio.connect(**CLUSTER)
        source, latest = await own.stream("events"), await own.latest_version()
        async def read():
            async for batch in await own.pull([source], after=latest, follow=True, **options):
                if any(record.key == b"end" for record in batch.records):
                    return
        readers = [asyncio.create_task(read()) for _ in range(count)]
        await asyncio.sleep(3)
        await asyncio.to_thread(lambda: (write(), db.append(stream, b"", key=b"end")))
        await asyncio.gather(*readers)
    asyncio.run(main())
"""
PROGRAMS = {
    "one record": "commit(1, lambda tx, n: tx.append(stream, os.urandom(BYTES)))",
    "tiny records": "commit(BYTES // 25, lambda tx, n: tx.append(stream, b'x'))",
    "compressed records": """
text = lambda n: b" ".join(b"%d" % (n * word * 2654435761 % 99991) for word in range(1, 16))[:76]
commit(BYTES // 100, lambda tx, n: tx.append(compressed, text(n)))
""",
    "filtered pulls": """
for source in (stream, compressed):
    assert not any(batch.records for batch in db.pull([source], headers={"absent": None}))
""",
    "waiting pulls": "follow(8000, lambda: db.append(stream, os.urandom(10_000)))",
    "waiting filters": """
prefixes = [b"end", *(b"%060d" % n for n in range(255))]
write = lambda: commit(300_000, lambda tx, n: tx.append(stream, b"x", key=b"k%d" % n))
follow(500, write, key_prefix=prefixes)
""",
    "cursors": """
for n in range(255):
    db.subscribe(f"{n:0200}", [stream], start="newest").close()
""",
    "tiny rows": "commit(BYTES // 33, lambda tx, n: tx.put(table, b'%08d' % n, b'x'))",
    "longest keys": "commit(BYTES // 20_520, lambda tx, n: tx.put(table, b'%010231d' % n, b'x'))",
    "reads and writes": """
keys = db.table("keys")
commit(99_990, lambda tx, n: (tx.get(keys, b"r%0199d" % n), tx.put(keys, b"w%099d" % n, b"x")))
""",
    "a scan": "assert len(db.run(lambda tx: tx.scan(table), timeout=120)) > BYTES // 33",
    "streams": """
streams = [db.stream(f"{n:0200}") for n in range(10_000)]
commit(10_000, lambda tx, n: tx.append(streams[n], b"x" * 4900))
with db.subscribe("all", streams) as subscription:
    subscription.checkpoint(next(of for of in subscription if of.records).version)
""",
    "deleted streams": """
async def main():
    own = await millrace.aio.connect(**CLUSTER)
    streams = await own.streams_with_prefix("0")
    await own.unsubscribe("all", streams)
    for first in range(0, len(streams), 100):
        await asyncio.gather(*map(own.delete, streams[first : first + 100]))
asyncio.run(main())
""",
    "a schema": """
db.table("wide", columns="k int primary key" + "".join(f", c{n:04} int" for n in range(7000)))
""",
}
# Runs without the prelude, until the principal has its share of the cursors.
ALL_CURSORS = """
streams, count = [db.stream(f"{n:0200}") for n in range(20_000)], 0
try:
    for name in range(256):
        for some in (streams[:10_000], streams[10_000:]):
            db.subscribe(f"{name:0199}{count // 10_000 % 2}", some, start="newest").close()
            count += len(some)
except millrace.Error as error:
    assert error.name == "limit_exceeded", error
assert 1 << 22 <= count < 256 * len(streams), count
"""
