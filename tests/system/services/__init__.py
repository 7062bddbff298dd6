"""The schema registry and the HTTP API."""
