"""Exactly-once applications built on Kafka's own libraries, while they and the broker are killed."""
