"""Edge sites and their fleet."""
