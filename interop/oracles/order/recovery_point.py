"""A recovery point under load counts as a transaction that reads every list. Going back shows its reads."""

from collections.abc import Callable
from time import monotonic

from interop.millrace import Millrace
from interop.oracles.losses import RollBack
from interop.oracles.order.history import Append, Lists, Outcome, Read, Transaction


class RecoveryPoint:
    def __init__(self, name: str, cluster: Millrace, prepare: Callable[[Millrace], RollBack]) -> None:
        self.name = name
        self.start = monotonic()
        self.roll_back = prepare(cluster)
        self.end = monotonic()

    def as_reader(self, final: Lists, recovered: Lists) -> Transaction:
        """For the history before the loss, which has ended with `final`."""
        reads = (Read(key, recovered.get(key, [])) for key in sorted(final | recovered))
        return Transaction(self.name, list(reads), self.start, self.end, Outcome.COMMITTED)

    def as_writer(self, recovered: Lists) -> Transaction:
        """Begins the history after the loss, in which no transaction may see a lost element."""
        appends = (Append(key, element) for key, elements in recovered.items() for element in elements)
        return Transaction(self.name, list(appends), self.start, self.end, Outcome.COMMITTED)
