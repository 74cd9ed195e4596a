"""Formats numbers and tables, and puts tables into the page."""

import re
from collections.abc import Iterable, Sequence
from statistics import median

from interop.harness import Failure


def table(rows: Iterable[str]) -> str:
    """Takes the header first. Short rows are padded, and columns that hold only numbers are aligned right."""
    header, *body = (row.split(" | ") for row in rows)
    body = [row + [""] * (len(header) - len(row)) for row in body]
    is_number = re.compile(r"[\d,.]*( \([\d,. to]+\))?").fullmatch
    rule = ["--:" if all(map(is_number, column)) else "---" for column in zip(*body, strict=True)]
    return "".join(f"| {' | '.join(row)} |\n" for row in (header, rule, *body)) if body else ""


def replace(page: str, name: str, table: str) -> str:
    begin, end = f"<!-- BEGIN scripts/bench {name} -->\n", "<!-- END -->"
    before, _, rest = page.partition(begin)
    old, found, after = rest.partition(end)
    if not found or "<!--" in old or begin in after:
        raise Failure(f"the page needs exactly one {begin.strip()}, with {end} as the next comment")
    return f"{before}{begin}\n{table}\n{end}{after}"


def spread(values: Sequence[float]) -> str:
    if len(values) < 2:
        return "".join(map(number, values))
    return f"{number(median(values))} ({number(min(values))} to {number(max(values))})"


def number(value: float) -> str:
    return f"{value:,.{0 if value >= 100 else 1 if value >= 10 else 2}f}"


def span(values: Iterable[float], form: str = ",.0f") -> str:
    ordered = sorted(values)
    return f"{ordered[0]:{form}} to {ordered[-1]:{form}}"


def count(value: int) -> str:
    return f"{value / 1e6:.3g} million" if value >= 1e6 else f"{value:,}"
