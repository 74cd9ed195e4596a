"""Interoperability checks of the Kafka gateway; run them with scripts/interop."""
