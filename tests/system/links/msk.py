"""A stand-in for a broker of Amazon MSK with IAM authentication.

It accepts the SASL mechanism AWS_MSK_IAM, checks the signature with botocore, and passes all other requests to a real
broker without authentication. It has not been compared with AWS itself.
"""

import contextlib
import datetime
import json
import socket
import socketserver
import struct
import threading
import urllib.parse

from botocore.auth import SigV4QueryAuth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from system.harness import protocol
from system.harness.sasl import AUTHENTICATION_FAILED, SASL_AUTHENTICATE, SASL_HANDSHAKE

API_VERSIONS, UNSUPPORTED_SASL_MECHANISM = 18, 33
MECHANISM, HOST, REGION = "AWS_MSK_IAM", "127.0.0.1", "eu-west-1"
SESSION_LIFETIME_MS = 2_000
APIS = protocol.definitions()


def expected_fields(credentials, timestamp):
    """Returns the signed fields of a message for `HOST`, as botocore presigns them at `timestamp`."""
    request = AWSRequest("GET", f"https://{HOST}/", params={"Action": "kafka-cluster:Connect"})
    request.context["timestamp"] = timestamp

    # These are the steps of `add_auth`, which would sign with the current time.
    signer = SigV4QueryAuth(credentials, "kafka-cluster", REGION, expires=900)
    signer._modify_request_before_signing(request)
    string_to_sign = signer.string_to_sign(request, signer.canonical_request(request))
    signer._inject_signature_to_request(request, signer.signature(string_to_sign, request))
    return {name.lower(): value for name, value in urllib.parse.parse_qsl(urllib.parse.urlsplit(request.url).query)}


def read_frame(stream):
    """Returns the next size-prefixed frame without its prefix, or `None` at the end of the stream."""
    prefix = stream.read(4)
    return stream.read(struct.unpack(">i", prefix)[0]) if len(prefix) == 4 else None


def with_size(frame):
    return struct.pack(">i", len(frame)) + frame


class Msk(socketserver.ThreadingTCPServer):
    """The stand-in for the broker at `target`, which must advertise `address`."""

    daemon_threads, request_queue_size = True, 128

    def __init__(self, target):
        super().__init__((HOST, 0), None)
        host, port = target.split(":")
        self.target, self.address = (host, int(port)), f"{HOST}:{self.server_address[1]}"
        self.valid = {}  # access key ID -> Credentials
        self.accepted = []  # the access key ID of each successful authentication
        threading.Thread(target=self.serve_forever, args=[0.05], daemon=True).start()

    def close(self):
        self.shutdown()
        self.server_close()

    def allow_only(self, key_id, secret, token=None):
        self.valid = {key_id: Credentials(key_id, secret, token)}

    def verify(self, auth_bytes):
        """Returns whether a message is exactly what a valid key would have signed recently."""
        message = json.loads(auth_bytes)
        key_id = message["x-amz-credential"].split("/")[0]
        signed_at = datetime.datetime.strptime(message["x-amz-date"], "%Y%m%dT%H%M%S%z")
        age = datetime.datetime.now(datetime.UTC) - signed_at
        if not (credentials := self.valid.get(key_id)) or abs(age.total_seconds()) > 900:
            return False

        unsigned = {"version": "2020_10_22", "host": HOST, "user-agent": message["user-agent"]}
        if message != unsigned | expected_fields(credentials, message["x-amz-date"]):
            return False
        self.accepted.append(key_id)
        return True

    def finish_request(self, client, _):
        with contextlib.suppress(OSError), socket.create_connection(self.target) as server:
            requests, responses = client.makefile("rb"), server.makefile("rb")
            is_authenticated = False
            while frame := read_frame(requests):
                key, version = struct.unpack(">hh", frame[:4])
                if key in (SASL_HANDSHAKE, SASL_AUTHENTICATE):
                    response, is_authenticated = self.respond_to_sasl(key, version, frame)
                elif is_authenticated or key == API_VERSIONS:
                    server.sendall(with_size(frame))
                    response = read_frame(responses)
                else:
                    response = None
                if response is None:
                    return
                client.sendall(with_size(response))

    def respond_to_sasl(self, key, version, frame):
        """Returns the response to a SASL request, and whether the connection is now authenticated."""
        schema = APIS[key]["request"][version]
        tagged_fields = b"\0" * protocol.flexible(schema)
        client_id_bytes = max(struct.unpack(">h", frame[8:10])[0], 0)
        request = protocol.Reader(frame[10 + client_id_bytes + len(tagged_fields) :]).decode(schema)

        is_authenticated = key == SASL_AUTHENTICATE and self.verify(request["auth_bytes"])
        if key == SASL_HANDSHAKE:
            error_code = 0 if request["mechanism"] == MECHANISM else UNSUPPORTED_SASL_MECHANISM
            response = {"error_code": error_code, "mechanisms": [MECHANISM]}
        elif is_authenticated:
            reply = json.dumps({"version": "2020_10_22", "request-id": "1"}).encode()
            response = {"error_code": 0, "auth_bytes": reply, "session_lifetime_ms": SESSION_LIFETIME_MS}
        else:
            response = {"error_code": AUTHENTICATION_FAILED, "error_message": "Access denied", "auth_bytes": b""}

        body = protocol.encode(APIS[key]["response"][version], response)
        return frame[4:8] + tagged_fields + body, is_authenticated
