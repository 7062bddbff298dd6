"""TLS, SASL and the audit log, with stock clients and with hostile input."""
