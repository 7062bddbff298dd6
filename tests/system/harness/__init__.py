"""The processes, networks and clients behind the fixtures."""
