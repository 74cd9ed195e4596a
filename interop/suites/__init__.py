"""The test suites of Kafka clients, run against Apache Kafka and against Millrace."""
