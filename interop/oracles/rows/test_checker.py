"""The checker rejects every wrong row, and an expected failure excuses only its own symptom."""

import unittest

from interop.harness import Failure
from interop.oracles.bugs import WrongResult
from interop.oracles.rows.checker import Checker, Step
from interop.oracles.rows.expected_failures import ExpectedFailure, reports_trim
from interop.oracles.rows.model import Difference, Rows, canonical
from interop.oracles.rows.threads import concurrently

OLD = {"id": 1, "v": "old"}
NEW = {"id": 2, "v": "new"}


def keeps_old_rows(before: Rows, _: Rows) -> Difference:
    return Difference(extra=before)


FAILURES = [
    ExpectedFailure("truncate", "kafka", keeps_old_rows),
    ExpectedFailure("compact", "kafka", reports_trim),
]


class Differences(unittest.TestCase):
    def setUp(self) -> None:
        self.checker = Checker("kafka", FAILURES)

    def test_spelling_does_not_matter(self) -> None:
        self.accept("update", read(b'{"v":"new","_rowid":7,"c1":null,"id":2}'))

    def test_missing_row(self) -> None:
        self.reject("update", read(), "missing .*new")

    def test_extra_row(self) -> None:
        self.reject("update", read(OLD, NEW), "extra .*old")

    def test_duplicated_row(self) -> None:
        self.reject("update", read(NEW, NEW), "extra .*new.*missing")

    def test_wrong_value(self) -> None:
        self.reject("update", read(NEW | {"v": "other"}), "other")

    def test_missing_column(self) -> None:
        self.reject("update", read({"id": 2}), "missing .*new")

    def test_error_is_not_a_wrong_result(self) -> None:
        self.reject("update", Difference(error="trimmed"), "trimmed", Failure)
        self.reject("truncate", Difference(error="timed out"), "timed out", Failure)

    def test_wrong_rows_count_beside_a_concurrent_error(self) -> None:
        timeout = Difference(error="timed out")
        for other, kind in ((read(), WrongResult), (timeout, Failure)):
            with self.assertRaises(Failure) as caught:
                concurrently([timeout, other], self.checker.check)
            self.assertIs(type(caught.exception), kind)

    def test_expected_failure_excuses_only_its_rows(self) -> None:
        self.accept("truncate", read(OLD, NEW))
        self.accept("update", read(OLD, NEW))
        self.reject("update", read(OLD), "missing .*new")
        self.reject("truncate", read(OLD, NEW, {"id": 3}), "3")

    def test_expected_failure_excuses_only_its_error(self) -> None:
        self.accept("compact", Difference(error="t is trimmed"))
        self.reject("update", Difference(error="corrupt"), "corrupt", Failure)

    def test_expected_failure_excuses_only_its_reader(self) -> None:
        self.checker = Checker("sql", FAILURES)
        self.reject("truncate", read(OLD, NEW), "extra .*old")

    def test_expected_failure_that_passes(self) -> None:
        self.reject("truncate", read(NEW), "has passed", Failure)

    def test_one_expected_failure_does_not_stand_for_another(self) -> None:
        self.accept("truncate", read(OLD, NEW))
        self.reject("compact", read(OLD, NEW), "expected the failure reports_trim")

    def accept(self, event: str, difference: Difference) -> None:
        self.checker.check(difference, Step(event, canonical([OLD]), canonical([])))

    def reject(self, event: str, difference: Difference, message: str, kind: type = WrongResult) -> None:
        with self.assertRaisesRegex(Failure, message) as caught:
            self.accept(event, difference)
        self.assertIs(type(caught.exception), kind)


def read(*rows: object) -> Difference:
    return Difference.between(canonical(rows), canonical([NEW]))
