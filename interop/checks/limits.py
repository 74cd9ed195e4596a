"""Three nodes take requests at the limits of limits.md: the epoch stays, and memory is within the budget.

It also measures the longest pause of small commits beside each request, so run it on a quiet host.
"""

import json
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Callable
from functools import partial

from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic  # type: ignore[attr-defined]

from interop.checks.reader_costs import install_package
from interop.harness import DIE_WITH_PARENT, Context, Failure, expect, run
from interop.millrace import Millrace
from interop.sql.frontend import Frontend

BUDGET_BYTES = 1_000_000_000
CONNECT = "import os, sys, threading, time, millrace\ndb = millrace.connect(dir=sys.argv[1])\n"
# For each line of its input, it prints the longest pause since the last one.
SMALL_COMMITS = """
stream, times = db.stream("small"), [time.monotonic()]
def append():
    try:
        while True:
            db.append(stream, "x")
            times.append(time.monotonic())
            time.sleep(0.005)
    finally:
        os._exit(1)
threading.Thread(target=append, daemon=True).start()
for _ in sys.stdin:
    taken, times[:] = [*times, time.monotonic()], times[-1:]
    print(max(b - a for a, b in zip(taken, taken[1:])), flush=True)
"""
COMMIT = """
BYTES = (48 << 20) - 1000
stream, compressed, table = db.stream("events"), db.stream("compressed"), db.table("rows")
def commit(count, call):
    db.run(lambda tx: [call(tx, n) for n in range(count)], timeout=120)
"""
NATIVE = {
    "one record": "commit(1, lambda tx, n: tx.append(stream, os.urandom(BYTES)))",
    "tiny records": "commit(BYTES // 25, lambda tx, n: tx.append(stream, b'x'))",
    "compressed records": """
text = lambda n: b" ".join(b"%d" % (n * word * 2654435761 % 99991) for word in range(1, 16))[:76]
commit(BYTES // 100, lambda tx, n: tx.append(compressed, text(n)))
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
    "a schema": """
db.table("wide", columns="k int primary key" + "".join(f", c{n:04} int" for n in range(7000)))
""",
}


def check(context: Context) -> str:
    options = ["--memory-bytes", str(BUDGET_BYTES)]
    cluster = Millrace(context, 3, profile="release", api=True, replication=3, options=options)
    cluster.wait_until_replicated()
    cluster.cli("stream", "create", "compressed")
    cluster.cli("stream", "compress", "compressed", "zstd")
    frontend = Frontend(context, cluster, profile="release")
    python = ("env", f"PYTHONPATH={install_package(context)}", sys.executable, "-c")
    programs = {name: CONNECT + COMMIT + text for name, text in NATIVE.items()}
    steps: dict[str, Callable[[], object]] = {
        **{name: partial(run, *python, text, frontend.directory) for name, text in programs.items()},
        "COPY": partial(copy, frontend),
        "API items": partial(append_items, cluster),
        "a Kafka batch": partial(produce, cluster),
    }
    command = [*DIE_WITH_PARENT, *python, CONNECT + SMALL_COMMITS, str(frontend.directory)]
    small = context.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
    servers = cluster.servers.values()
    epoch, pauses_ms, peak_mb = cluster.status(1)["epoch"], [], 0.0
    for name, step in steps.items():
        longest_pause_ms(small)
        step()
        pauses_ms.append(longest_pause_ms(small))
        statuses = [cluster.status(node) for node in cluster.servers]
        step_ms = max(status["longest_step_us"] for status in statuses) / 1000
        peak_mb = max(server.proc_field("status", "VmHWM") for server in servers) * 1024 / 1e6
        print(f"{name}: pause {pauses_ms[-1]:.0f} ms, step {step_ms:.0f} ms, {peak_mb:.0f} MB", flush=True)
        expect(all(status["epoch"] == epoch for status in statuses), f"{name} has ended the epoch")
        expect(peak_mb * 1e6 < BUDGET_BYTES, f"{name} has taken {peak_mb:.0f} MB")
    return f"{len(steps)} requests in one epoch and {peak_mb:.0f} MB; longest pause {max(pauses_ms):.0f} ms"


def longest_pause_ms(small: subprocess.Popen[bytes]) -> float:
    assert small.stdin and small.stdout
    expect(small.poll() is None, "a small commit has failed")
    small.stdin.write(b"\n")
    small.stdin.flush()
    return float(small.stdout.readline()) * 1000


def copy(frontend: Frontend) -> None:
    with frontend.connect() as session:
        cursor = session.execute("CREATE TABLE typed (id int PRIMARY KEY, a int, at timestamptz)")
        with cursor.copy("COPY typed FROM STDIN") as sink:
            sink.write("".join(f"{key}\t1\t2026-01-01 10:00:00+00\n" for key in range(590_000)))


def append_items(cluster: Millrace) -> None:
    body = json.dumps({"appends": [{"stream": "events", "value": "x" * 190}] * 199_990}).encode()
    url, headers = f"http://{cluster.api[1]}/v1/append", {"Content-Type": "application/json"}
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        opener.open(urllib.request.Request(url, body, headers), timeout=60).close()
    except urllib.error.HTTPError as error:
        raise Failure(error.read().decode()) from error


def produce(cluster: Millrace) -> None:
    size = 31 << 20
    errors: list[object] = []
    admin = AdminClient({"bootstrap.servers": cluster.bootstrap})
    admin.create_topics([NewTopic("large", 1, config={"max.message.bytes": str(2 * size)})])["large"].result()
    limits = {"batch.size": size, "message.max.bytes": size, "batch.num.messages": 1_000_000}
    queue = {"queue.buffering.max.messages": 0, "linger.ms": 60_000}
    producer = Producer({"bootstrap.servers": cluster.bootstrap, **limits, **queue})
    for _ in range(250_000):
        producer.produce("large", b"x" * 100, on_delivery=lambda error, _: errors.append(error))
    expect(producer.flush(120) == 0 and not any(errors), f"the batch has failed: {set(map(str, errors))}")
