"""The driver's settings, and the order of runs."""

import unittest

from interop.benchmarks.__main__ import options_for
from interop.benchmarks.catalog import BENCHMARKS, CHECK_NAMES, NEEDS, SETTINGS
from interop.benchmarks.runs import turns


class Driver(unittest.TestCase):
    def test_an_option_replaces_only_its_own_setting(self) -> None:
        options = options_for("compare", ["disk", "--run", "compare", "--rounds", "7"])
        self.assertEqual((options.directory, options.rounds, options.kafka_partitions), ("disk", 7, 16))

    def test_quick_has_its_own_settings(self) -> None:
        self.assertEqual(options_for("kafka", ["--all"]).records, 200_000)
        self.assertEqual(options_for("kafka", ["--all", "--quick"]).records, 2000)

    def test_the_catalog_names_only_known_options_and_needs(self) -> None:
        for name, benchmark in BENCHMARKS.items():
            self.assertFalse(options_for(name, []).short)
            self.assertTrue(options_for(name, ["--quick"]).short)
            self.assertLessEqual(set(benchmark.needs.split()), set(NEEDS))

    def test_every_released_name_and_setting_has_a_benchmark(self) -> None:
        self.assertLessEqual({*CHECK_NAMES.values(), *SETTINGS}, set(BENCHMARKS))

    def test_the_order_rotates(self) -> None:
        self.assertEqual(["".join(turns("abc", index)) for index in range(4)], ["abc", "bca", "cab", "abc"])
