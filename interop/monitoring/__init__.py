"""Prometheus, Chromium and load for the checks `rules`, `alerts` and `page`."""
