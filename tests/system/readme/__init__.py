"""The commands of the README and the tutorials."""
