"""The Helm chart, the compose file, the dashboard and the alert rules."""
