"""A cluster under failures, with each node in its own network namespace."""
