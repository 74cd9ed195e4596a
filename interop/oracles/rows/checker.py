"""Decides whether a reader's difference from the model is acceptable."""

from collections.abc import Sequence
from typing import NamedTuple

from interop.harness import Failure
from interop.oracles.bugs import WrongResult
from interop.oracles.rows.expected_failures import ExpectedFailure
from interop.oracles.rows.model import Difference, Rows


class Step(NamedTuple):
    """An event, with the model's rows just before and after it."""

    event: str
    before: Rows
    after: Rows


class Checker:
    """Follows one reader of one table."""

    def __init__(self, reader: str, failures: Sequence[ExpectedFailure]) -> None:
        self.failures = {failure.event: failure for failure in failures if failure.reader == reader}
        self.seen: set[ExpectedFailure] = set()
        # A failure's rows stay wrong after later events. All other rows must still be right.
        self.excused: list[Difference] = []

    def check(self, difference: Difference, step: Step | None = None) -> None:
        """`step` is the event since the previous read, if there was one."""
        # An error, such as a timeout, says nothing about the rows.
        kind = Failure if difference.error else WrongResult
        if step and (failure := self.failures.get(step.event)):
            symptom = failure.symptom(step.before, step.after)
            if not difference:
                raise Failure("an expected failure has passed: remove it from EXPECTED_FAILURES")
            if difference.without(symptom) == difference:
                raise kind(f"expected the failure {failure.symptom.__name__}, but got {difference}")
            self.seen.add(failure)
            self.excused.append(symptom)
        for symptom in self.excused:
            difference = difference.without(symptom)
        if difference:
            raise kind(str(difference))
