"""Requests at the limits of limits.md, for the check `limits`."""
