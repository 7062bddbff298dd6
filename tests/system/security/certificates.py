"""A CA for tests that replace certificates, and a check of what a port presents."""

import socket
import ssl
import struct
import subprocess

NEW_KEY = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]


def openssl(*words):
    return subprocess.run(["openssl", *map(str, words)], check=True, capture_output=True, text=True).stdout


def issue(stem, name, ca, ca_key, days=100):
    """Writes a certificate for the alternative name `name` and its key. Returns both paths."""
    certificate, key = stem.with_suffix(".pem"), stem.with_suffix(".key")
    extensions = ["-addext", f"subjectAltName={name}", "-addext", "basicConstraints=CA:FALSE"]
    signer = ["-CA", ca, "-CAkey", ca_key, "-days", days]
    openssl(
        "req", "-x509", *NEW_KEY, "-subj", f"/CN={stem.name}", *extensions, *signer, "-keyout", key, "-out", certificate
    )
    return certificate, key


class Authority:
    """A new CA, `ca`, with a `certificate` and its `key` for 127.0.0.1."""

    def __init__(self, work, name, days=100):
        self.ca, ca_key = work / f"{name}-ca.pem", work / f"{name}-ca.key"
        usage = ["-addext", "keyUsage=keyCertSign"]
        openssl(
            "req",
            "-x509",
            *NEW_KEY,
            "-subj",
            f"/CN={name} CA",
            *usage,
            "-days",
            1000,
            "-keyout",
            ca_key,
            "-out",
            self.ca,
        )
        self.certificate, self.key = issue(work / name, "IP:127.0.0.1", self.ca, ca_key, days)
        self.expiry = ssl.cert_time_to_seconds(
            openssl("x509", "-in", self.certificate, "-noout", "-enddate").strip()[9:]
        )

    def install(self, secure):
        """Replaces the CA, the certificate and the key in a directory of --secure."""
        for source, name in ((self.ca, "ca.pem"), (self.certificate, "server.pem"), (self.key, "server-key.pem")):
            (secure / name).write_bytes(source.read_bytes())


def is_trusted(address, ca, is_postgres=False):
    """Returns whether the certificate at HOST:PORT is from the CA."""
    host, port = address.split(":")
    with socket.create_connection((host, int(port)), 30) as connection:
        if is_postgres:
            connection.sendall(struct.pack(">ii", 8, 80877103))
            assert connection.recv(1) == b"S"
        try:
            ssl.create_default_context(cafile=ca).wrap_socket(connection, server_hostname=host).close()
        except ssl.SSLCertVerificationError:
            return False
        return True
