"""The workloads, and the systems that each one compares."""

from typing import NamedTuple

SYSTEMS = {
    "millrace": "Millrace",
    "floor": "floor",
    "redis-tls": "Redis, TLS",
    "redis": "Redis",
    "postgres-tls": "PostgreSQL, TLS",
    "postgres": "PostgreSQL",
    "kafka": "Kafka",
    "etcd": "etcd",
}
FASTEST = ("floor", "redis-tls", "redis")
TRANSACTIONAL = (*FASTEST, "postgres-tls", "postgres")
REPLICATED = ("postgres-tls", "postgres", "etcd")
SWEEP_CONNECTIONS = (10, 100, 1000, 5000)


class Load(NamedTuple):
    """The generator's parameters. A caller has one request in flight."""

    work: str
    callers: int
    connections: int
    batch: int = 1
    replicas: int = 1


class Workload(NamedTuple):
    name: str
    title: str
    load: Load
    peers: tuple[str, ...] = (*TRANSACTIONAL, "kafka")
    # For Millrace and etcd, where the other systems' callers cannot share connections.
    shared_connections: int | None = None
    # Times --seconds, for a load that must span compactions.
    length: int = 1

    @property
    def group(self) -> str:
        return self.name.partition("-")[0]

    def load_for(self, system: str) -> Load:
        if system in ("millrace", "etcd") and self.shared_connections:
            return self.load._replace(connections=self.shared_connections)
        return self.load


TRANSACTIONS = Load("transact", 64, 64)
WORKLOADS = (
    Workload("append-1", "appends, 1 caller", Load("append", 1, 1)),
    Workload("append-64", "appends, 64 connections", Load("append", 64, 64), FASTEST),
    Workload("append-256", "appends, 256 connections", Load("append", 256, 256)),
    Workload("append-16x16", "appends, 16 connections with 16 in flight", Load("append", 256, 16)),
    Workload("batch", "records in batches of 100, 16 connections", Load("append", 16, 16, batch=100)),
    Workload("txn-each", "transactions, 64 connections", TRANSACTIONS, TRANSACTIONAL),
    Workload("txn-shared", "transactions, 64 connections (Millrace: 4)", TRANSACTIONS, TRANSACTIONAL, 4),
    Workload("tail", "append to consumer, 1,000 a second", Load("tail", 1, 1), FASTEST),
    Workload("replicated-1", "3 replicas, 1 caller", Load("append", 1, 1, replicas=3), ("kafka",)),
    Workload(
        "replicated-16x16",
        "3 replicas, 16 connections with 16 in flight",
        Load("append", 256, 16, replicas=3),
        ("kafka",),
    ),
    Workload(
        "replicated-txn",
        "3 replicas, transactions, 64 connections (Millrace and etcd: 4)",
        TRANSACTIONS._replace(replicas=3),
        REPLICATED,
        4,
    ),
    Workload(
        "replicated-dml",
        "3 replicas, rows into a table in batches of 100, 16 connections",
        Load("insert", 16, 16, batch=100, replicas=3),
        REPLICATED,
        length=5,
    ),
    *(
        Workload(
            f"sweep-{count}", f"appends, {count:,} connections", Load("append", count, count), ("redis",)
        )
        for count in SWEEP_CONNECTIONS
    ),
)
