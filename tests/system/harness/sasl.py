"""A minimal Kafka client that sends SASL messages which no stock client would."""

import base64
import hashlib
import hmac
import socket
import struct

METADATA, SASL_HANDSHAKE, CREATE_TOPICS, CREATE_ACLS, SASL_AUTHENTICATE, CREATE_TOKEN = 3, 17, 19, 30, 36, 38
AUTHENTICATION_FAILED = 58


def string(text):
    return struct.pack(">h", len(text.encode())) + text.encode()


def array(items):
    return struct.pack(">i", len(items)) + b"".join(items)


class Reader:
    """The fields of a response, in order."""

    def __init__(self, data):
        self.data = data

    def take(self, count):
        taken, self.data = self.data[:count], self.data[count:]
        return taken

    def number(self, size):
        return int.from_bytes(self.take(size), "big", signed=True)

    def string(self):
        return self.take(max(self.number(2), 0)).decode()

    def bytes(self):
        return self.take(self.number(4))


class Connection:
    """One connection. The authentication methods return Kafka's error code."""

    def __init__(self, address, tls_context=None):
        host, port = address.split(":")
        self.socket = socket.create_connection((host, int(port)), 60)
        if tls_context:
            self.socket = tls_context.wrap_socket(self.socket)
        self.input = self.socket.makefile("rb")
        self.session_lifetime_ms = None

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.input.close()
        self.socket.close()

    def call(self, api, version, body):
        frame = struct.pack(">hhi", api, version, 1) + string("test") + body
        self.socket.sendall(struct.pack(">i", len(frame)) + frame)
        size = self.input.read(4)
        if not size:
            raise ConnectionError("the broker closed the connection")
        return Reader(self.input.read(int.from_bytes(size, "big"))[4:])

    def handshake(self, mechanism):
        return self.call(SASL_HANDSHAKE, 1, string(mechanism)).number(2)

    def send(self, message):
        """Sends one SASL message. Returns the error code and the server's message."""
        response = self.call(SASL_AUTHENTICATE, 1, struct.pack(">i", len(message.encode())) + message.encode())
        code, _, challenge = response.number(2), response.string(), response.bytes()
        self.session_lifetime_ms = response.number(8)
        return code, challenge.decode()

    def oauth(self, token, authzid="", acknowledge=True):
        self.handshake("OAUTHBEARER")
        code, challenge = self.send(f"n,{authzid and 'a=' + authzid},\x01auth=Bearer {token}\x01\x01")
        return self.send("\x01")[0] if challenge and acknowledge else code

    def scram(self, user, password, extensions="", authzid="", before_proof=lambda: None):
        self.handshake("SCRAM-SHA-256")
        first = f"n={user},r=nonce{extensions}"
        code, challenge = self.send(f"n,{authzid and 'a=' + authzid},{first}")
        if code:
            return code
        before_proof()
        fields = dict(field.split("=", 1) for field in challenge.split(","))
        salted = hashlib.pbkdf2_hmac("sha256", password.encode(), base64.b64decode(fields["s"]), int(fields["i"]))
        key, final = hmac.digest(salted, b"Client Key", "sha256"), f"c=biws,r={fields['r']}"
        signature = hmac.digest(hashlib.sha256(key).digest(), f"{first},{challenge},{final}".encode(), "sha256")
        return self.send(f"{final},p={base64.b64encode(bytes(a ^ b for a, b in zip(key, signature))).decode()}")[0]

    def create_token(self, renewers=()):
        """Returns the error code, the owner's name, and the token's id and password."""
        response = self.call(
            CREATE_TOKEN, 1, array([string(kind) + string(name) for kind, name in renewers]) + struct.pack(">q", -1)
        )
        code, _, owner, _ = response.number(2), response.string(), response.string(), response.take(24)
        return code, owner, response.string(), base64.b64encode(response.bytes()).decode()

    def create_token_for(self, kind, name):
        """Requests a token for another owner. Returns the error code."""
        owner = b"".join(bytes([len(part) + 1]) + part.encode() for part in (kind, name))
        response = self.call(CREATE_TOKEN, 3, b"\0" + owner + b"\1" + struct.pack(">q", -1) + b"\0")
        response.take(1)
        return response.number(2)

    def principal(self):
        """Returns the authenticated name, which the response to an invalid token request reveals."""
        return self.create_token([("Invalid", "x")])[1]
