"""The readers that do not end with the model's rows after an event. Remove an entry with its cause."""

from collections.abc import Callable
from typing import NamedTuple

from interop.oracles.rows.model import Difference, Rows


class ExpectedFailure(NamedTuple):
    event: str
    reader: str
    # From the model's rows before and after the event, the largest difference that is excused.
    symptom: Callable[[Rows, Rows], Difference]


def lacks_old_rows(before: Rows, _: Rows) -> Difference:
    return Difference(missing=before)


def reports_trim(_before: Rows, _after: Rows) -> Difference:
    return Difference(error="trimmed")


EXPECTED_FAILURES = [
    # These do not read the snapshot, and the cursor does not say so.
    ExpectedFailure("compact", "cli_pull", reports_trim),
    ExpectedFailure("compact", "sdk_pull", reports_trim),
    ExpectedFailure("compact", "cli_new_cursor", lacks_old_rows),
]
