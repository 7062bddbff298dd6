"""Mirrors of an Apache Kafka cluster."""
