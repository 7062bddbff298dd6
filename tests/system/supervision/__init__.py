"""The services process, the OpenTelemetry exporter and JSON logs."""
