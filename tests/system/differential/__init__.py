"""The same requests to Apache Kafka and to Tailwater, whose responses must be the same."""
