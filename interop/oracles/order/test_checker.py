"""The checker names each anomaly, and accepts every legal result of an unknown outcome."""

import unittest

from interop.oracles.order.checker import find_anomalies
from interop.oracles.order.history import Append, Key, Lists, Outcome, Read, Transaction

X = Key("t", 1)
Y = Key("t", 2)


class Anomalies(unittest.TestCase):
    def test_serial_history(self) -> None:
        first = committed(Read(X, []), Append(X, 1), Read(X, [1]), Append(X, 2))
        self.expect(None, {X: [1, 2], Y: [3]}, first, committed(Read(X, [1, 2]), Append(Y, 3), start=2))

    def test_concurrent_read_may_miss_an_append(self) -> None:
        self.expect(None, {X: [1]}, committed(Append(X, 1)), committed(Read(X, []), start=1))

    def test_duplicate_append(self) -> None:
        self.expect("duplicate append", {X: [1, 1]}, committed(Append(X, 1)))

    def test_unknown_element(self) -> None:
        self.expect("unknown element", {X: [1], Y: [1]}, committed(Append(X, 1)))

    def test_lost_append(self) -> None:
        self.expect("lost append", {X: [2]}, committed(Append(X, 1)), committed(Append(X, 2)))

    def test_aborted_append(self) -> None:
        self.expect("aborted append", {X: [1]}, aborted(Append(X, 1)))

    def test_reordered_appends(self) -> None:
        self.expect("reordered appends", {X: [2, 1]}, committed(Append(X, 1), Append(X, 2)))

    def test_aborted_read(self) -> None:
        self.expect("incompatible read", {}, aborted(Append(X, 1)), committed(Read(X, [1])))

    def test_read_misses_its_own_append(self) -> None:
        self.expect("internal inconsistency", {X: [1]}, committed(Append(X, 1), Read(X, [])))

    def test_read_sees_its_own_later_append(self) -> None:
        self.expect("internal inconsistency", {X: [1]}, committed(Read(X, [1]), Append(X, 1)))

    def test_write_cycle(self) -> None:
        history = [committed(Append(X, 1), Append(Y, 2)), committed(Append(X, 3), Append(Y, 4))]
        self.expect("G0", {X: [1, 3], Y: [4, 2]}, *history)

    def test_circular_information_flow(self) -> None:
        history = [committed(Append(X, 1), Read(Y, [2])), committed(Append(Y, 2), Read(X, [1]))]
        self.expect("G1c", {X: [1], Y: [2]}, *history)

    def test_intermediate_read(self) -> None:
        self.expect("G2", {X: [1, 2]}, committed(Append(X, 1), Append(X, 2)), committed(Read(X, [1])))

    def test_read_skew(self) -> None:
        history = [committed(Append(X, 1), Append(Y, 2)), committed(Read(X, []), Read(Y, [2]))]
        self.expect("G2", {X: [1], Y: [2]}, *history)

    def test_write_skew(self) -> None:
        history = [committed(Read(Y, []), Append(X, 1)), committed(Read(X, []), Append(Y, 2))]
        self.expect("G2", {X: [1], Y: [2]}, *history)

    def test_stale_read(self) -> None:
        history = [
            committed(Append(X, 1)),
            committed(Read(Y, []), start=0.5),
            committed(Read(X, []), start=2),
        ]
        self.expect("real-time", {X: [1]}, *history)

    def test_unknown_outcome_may_abort(self) -> None:
        self.expect(None, {}, unknown(Append(X, 1), Read(Y)), committed(Read(X, []), start=2))

    def test_unknown_outcome_may_commit_after_it_returns(self) -> None:
        self.expect(None, {X: [1]}, unknown(Append(X, 1)), committed(Read(X, []), start=2))

    def test_unknown_outcome_is_atomic(self) -> None:
        self.expect("partial commit", {X: [1]}, unknown(Append(X, 1), Append(Y, 2)))

    def test_unknown_outcome_cannot_commit_before_it_starts(self) -> None:
        self.expect("real-time", {X: [1]}, committed(Read(X, [1]), start=-2), unknown(Append(X, 1)))

    def test_unknown_outcome_stays_once_it_is_read(self) -> None:
        history = [unknown(Append(X, 1)), committed(Read(X, [1])), committed(Read(X, []), start=2)]
        self.expect("real-time", {X: [1]}, *history)
        self.expect("incompatible read", {}, *history)

    def expect(self, name: str | None, final: Lists, *history: Transaction) -> None:
        anomalies = find_anomalies(history, final)
        self.assertEqual(len(anomalies), 1 if name else 0, anomalies)
        if name:
            self.assertIn(name, anomalies[0].name)


def committed(*operations: Append | Read, start: float = 0) -> Transaction:
    return Transaction("test", list(operations), start, start + 1, Outcome.COMMITTED)


def aborted(*operations: Append | Read) -> Transaction:
    return Transaction("test", list(operations), 0, 1, Outcome.ABORTED)


def unknown(*operations: Append | Read) -> Transaction:
    return Transaction("test", list(operations), 0, 1, Outcome.UNKNOWN)
