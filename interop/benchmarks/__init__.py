"""The benchmark driver; run it with scripts/bench."""
