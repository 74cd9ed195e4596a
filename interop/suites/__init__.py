"""The test suites of Kafka clients, run against Apache Kafka and against Millrace.

aiokafka's packages ship no tests, so its suite has no check. Of the suite in its repository at v0.14.0, six
tests pass only on Kafka: two expect transaction markers to take offsets, two expect an open transaction to
block readers, one expects the producer's batch boundaries, and one reads `__consumer_offsets`.
"""
