"""The examples of the manual run, print what their comments say, and pass mypy."""

import re
from pathlib import Path

import pytest
from mypy import api as mypy

from conftest import output

ROOT = Path(__file__).parents[3]


def examples(page):
    text = (ROOT / page).read_text()
    return "\n".join(re.findall(r"^```python\n(.*?)^```", text, re.MULTILINE | re.DOTALL))


PROGRAM = examples("docs/src/python.md")


def test_the_readme_books_once(python):
    program = f"""
import millrace
db = millrace.connect(dir="./data")
seats = db.table("readme-seats")
bookings = db.stream("readme-bookings")
{examples("README.md")}
db.run(book)
print([[record.value for record in batch.records] for batch in db.pull([seats, bookings])])
"""
    assert output(python(program)) == "[[b'order 7', b'order 7 has 12A']]\n"


@pytest.mark.parametrize("page", ["python.md", "guide/patterns.md"])
def test_examples_print_what_they_say(python, page):
    program = examples(f"docs/src/{page}")
    expected = re.findall(r"print\(.*\)  # (.*)", program)
    assert expected
    assert output(python(program)).splitlines() == expected


def test_examples_type_check_and_mistakes_do_not():
    # Under --strict, an ignore that is not needed is an error.
    mistakes = """
millrace.connect(directory="data")  # type: ignore[call-arg]
db.pull(orders, by="wall")  # type: ignore[arg-type]
db.run(lambda tx: tx.get(orders, "k"))  # type: ignore[arg-type]
db.run(lambda tx: tx.get(accounts, "k")).decode()  # type: ignore[union-attr]
next(db.pull(orders)).rows  # type: ignore[attr-defined]
"""
    report, errors, status = mypy.run(["--strict", "-c", PROGRAM + mistakes])
    assert status == 0, report + errors
