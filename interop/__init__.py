"""Checks against other programs (scripts/interop), and the benchmarks (scripts/bench)."""
