"""Compares every reader with a model after each event. Start at run.py."""
