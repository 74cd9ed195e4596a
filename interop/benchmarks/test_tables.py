import json
import re
import unittest
from pathlib import Path

from interop.benchmarks import markdown, tables
from interop.benchmarks.catalog import BENCHMARKS
from interop.harness import Failure

HERE = Path(__file__).parent
A, B, END = "<!-- BEGIN scripts/bench a -->\n", "<!-- BEGIN scripts/bench a-b -->\n", "<!-- END -->\n"


class Tables(unittest.TestCase):
    def test_only_the_named_table_is_replaced(self) -> None:
        page = markdown.replace(f"{B}other\n{END}text\n{A}old\n{END}rest\n", "a", "new\n")
        self.assertEqual(page, f"{B}other\n{END}text\n{A}\nnew\n\n{END}rest\n")

    def test_missing_or_repeated_markers_are_refused(self) -> None:
        for page in (B + END, A, A + B + END, A + END + A + END):
            self.assertRaises(Failure, markdown.replace, page, "a", "new\n")

    def test_a_stored_result_gives_its_table(self) -> None:
        results = json.loads((HERE / "test_table.json").read_text())
        self.assertEqual(
            markdown.table(tables.table(results)).splitlines()[2:],
            ["| 2,000 | 6 ms, 19 MB | 12 ms, 20 MB |"],
        )

    def test_a_run_without_kafka_leaves_its_columns_empty(self) -> None:
        table = BENCHMARKS["kafka-transactions"].markdown([{"producers": 1, "rate": 2000}])
        self.assertEqual(table.splitlines()[2:], ["| 1 | 2,000 |  |  |"])

    def test_mtu_ratios_compare_runs_of_one_round(self) -> None:
        same = dict(transport="tcp", main_thread_cpu_s_per_gb=1, client_cpu_s_per_gb=2, mb_per_s=300)
        runs = [("loopback", 1), ("veth", 2), ("veth", 12), ("loopback", 3)]
        *_, row = tables.mtu([dict(same, link=link, server_cpu_s_per_gb=cpu) for link, cpu in runs])
        self.assertEqual(row, "tcp | veth | 7.00 (2.00 to 12.0) | 3.00 (2.00 to 4.00) | 1.00 | 2.00 | 300")

    def test_every_table_of_figures_on_the_page_has_a_benchmark(self) -> None:
        page = (HERE / "../../docs/src/benchmarks.md").read_text()
        for name in (name for name, benchmark in BENCHMARKS.items() if benchmark.is_on_page):
            page = markdown.replace(page, name, "")
        headers = re.findall(r"\n\n\| (.*) \|\n", page)
        self.assertEqual(headers, ["system | settings", "field | meaning"])
