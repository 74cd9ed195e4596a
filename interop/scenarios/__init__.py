"""Request sequences that the differential check sends to both brokers."""
