"""Sarama's functional tests."""
