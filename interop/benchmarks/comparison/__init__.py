"""The parts of the `compare` and `mtu` benchmarks."""
