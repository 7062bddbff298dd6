"""The command line, against Tailwater and against Apache Kafka."""
