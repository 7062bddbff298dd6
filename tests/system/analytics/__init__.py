"""SQL, jobs, sinks and search."""
