"""Finds violations of strict serializability in a list-append history, by the method of Elle.

The final lists give each key's version order, and so the dependencies between transactions. They must come
from one snapshot, taken after the last transaction has returned.

A transaction with an unknown outcome has committed if that snapshot has its appends. It may have done so long
after it returned, so it precedes nothing in real time. Its reads were never confirmed, and are ignored.
"""

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import NamedTuple

from interop.oracles.order.cycles import Graph
from interop.oracles.order.history import Append, Lists, Outcome, Read, Transaction

# A number stands for the moment of an acknowledgement.
Node = Transaction | int
Edges = Iterator[tuple[Node, Node]]
Writers = dict[Append, Transaction]


class Anomaly(NamedTuple):
    name: str
    evidence: str


def find_anomalies(history: Sequence[Transaction], final: Lists) -> list[Anomaly]:
    writers = {append: transaction for transaction in history for append in transaction.appends}
    acknowledged = [transaction for transaction in history if transaction.outcome is Outcome.COMMITTED]
    anomalies = list(check_lists(final, writers))
    for transaction in history:
        anomalies += check_appends(transaction, final)
    for transaction in acknowledged:
        anomalies += check_reads(transaction, final, writers)
    # Dependencies are defined only if all reads and appends agree with the final lists.
    return anomalies or check_dependencies(history, acknowledged, final, writers)


def check_lists(final: Lists, writers: Writers) -> Iterator[Anomaly]:
    for key, elements in final.items():
        if len(set(elements)) < len(elements):
            yield Anomaly("duplicate append", f"{key} is {elements}")
        if unknown := [element for element in elements if Append(key, element) not in writers]:
            yield Anomaly("unknown element", f"{key} has {unknown}")


def check_appends(transaction: Transaction, final: Lists) -> Iterator[Anomaly]:
    appends = transaction.appends
    stored = [append.element in final.get(append.key, []) for append in appends]
    if transaction.outcome is Outcome.COMMITTED and not all(stored):
        yield Anomaly("lost append", str(transaction))
    elif transaction.outcome is Outcome.ABORTED and any(stored):
        yield Anomaly("aborted append", str(transaction))
    elif all(stored):
        for key in {append.key for append in appends}:
            indexes = [final[key].index(append.element) for append in appends if append.key == key]
            if indexes != sorted(indexes):
                yield Anomaly("reordered appends", f"{key} is {final[key]} after {transaction}")
    elif any(stored):
        yield Anomaly("partial commit", str(transaction))


def check_reads(transaction: Transaction, final: Lists, writers: Writers) -> Iterator[Anomaly]:
    appended: Lists = {}
    for operation in transaction.operations:
        key = operation.key
        own = appended.setdefault(key, [])
        if isinstance(operation, Append):
            own.append(operation.element)
            continue
        seen = operation.elements
        assert seen is not None, f"a read has no result: {transaction}"
        if seen != final.get(key, [])[: len(seen)]:
            yield Anomaly("incompatible read", f"{key} is {final.get(key)} after {transaction}")
        elif own != [element for element in seen if writers.get(Append(key, element)) is transaction]:
            yield Anomaly("internal inconsistency", str(transaction))


def check_dependencies(
    history: Sequence[Transaction], acknowledged: list[Transaction], final: Lists, writers: Writers
) -> list[Anomaly]:
    """Adds one kind of edge at a time, so that a cycle is named for the weakest isolation that forbids it."""
    orders = {key: [writers[Append(key, element)] for element in final[key]] for key in final}
    reads = [
        (reader, orders.get(read.key, []), len(read.elements or []))
        for reader in acknowledged
        for read in reader.operations
        if isinstance(read, Read)
    ]
    write_write = (pair for order in orders.values() for pair in pairwise(order))
    write_read = ((order[seen - 1], reader) for reader, order, seen in reads if seen)
    read_write = ((reader, order[seen]) for reader, order, seen in reads if seen < len(order))
    graph = Graph[Node]()
    for name, label, edges in (
        ("write cycle (G0)", "ww", write_write),
        ("circular information flow (G1c)", "wr", write_read),
        ("anti-dependency cycle (G2)", "rw", read_write),
        ("real-time cycle", "rt", real_time_edges(history, acknowledged)),
    ):
        graph.add(label, edges)
        if cycle := graph.find_cycle():
            steps = (f"\n    {node} -{edge}->" for node, edge in cycle if isinstance(node, Transaction))
            return [Anomaly(name, "".join(steps))]
    return []


def real_time_edges(history: Sequence[Transaction], acknowledged: list[Transaction]) -> Edges:
    """A chain of moments keeps the number of edges linear."""
    by_end = sorted(acknowledged, key=lambda transaction: transaction.end)
    for moment, transaction in enumerate(by_end, 1):
        yield transaction, moment
        yield moment - 1, moment
    for transaction in history:
        yield bisect_left(by_end, transaction.start, key=lambda earlier: earlier.end), transaction
