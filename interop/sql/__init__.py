"""Shared by the checks of the SQL frontend."""
