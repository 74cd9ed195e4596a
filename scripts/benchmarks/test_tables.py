import json
import re
import unittest
from pathlib import Path

from benchmarks import tables
from benchmarks.catalog import BENCHMARKS
from benchmarks.harness import Failure

HERE = Path(__file__).parent
A, B, END = "<!-- BEGIN scripts/bench a -->\n", "<!-- BEGIN scripts/bench a-b -->\n", "<!-- END -->\n"


class Tables(unittest.TestCase):
    def test_only_the_named_table_is_replaced(self) -> None:
        page = tables.replace(f"{B}other\n{END}text\n{A}old\n{END}rest\n", "a", "new\n")
        self.assertEqual(page, f"{B}other\n{END}text\n{A}\nnew\n\n{END}rest\n")

    def test_missing_or_repeated_markers_are_refused(self) -> None:
        for page in (B + END, A, A + B + END, A + END + A + END):
            self.assertRaises(Failure, tables.replace, page, "a", "new\n")

    def test_a_stored_result_gives_its_table(self) -> None:
        results = json.loads((HERE / "test_table.json").read_text())
        self.assertEqual(
            tables.markdown(tables.table(results)).splitlines()[2:],
            ["| 2,000 | 6 ms, 19 MB | 12 ms, 20 MB |"],
        )

    def test_every_table_of_figures_on_the_page_has_a_benchmark(self) -> None:
        page = (HERE / "../../docs/src/benchmarks.md").read_text()
        for name in (name for name, benchmark in BENCHMARKS.items() if benchmark.table):
            page = tables.replace(page, name, "")
        headers = re.findall(r"\n\n\| (.*) \|\n", page)
        self.assertEqual(headers, ["system | settings", "field | meaning"])
