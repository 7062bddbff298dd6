"""A packet-level client for MQTT 3.1.1 (version 4) and 5. It sends only what a test tells it to, valid or not.

    with Client("mqtt://127.0.0.1:1883").connected("sensor", session_expiry=60) as client:
        client.subscribe("rooms/+", qos=1)
        client.publish("rooms/1", b"21", qos=2, content_type="text/plain")
        assert client.message().payload == b"21"

Other keyword arguments are properties, by their names in `PROPERTIES`, which version 4 omits. A list repeats a property.
The assertions in `decode` and `Client.read` check the rules that apply to every packet from a server.
"""

import contextlib
import enum
import io
import itertools
import socket
import ssl
import urllib.parse
from dataclasses import dataclass, field

import websockets.sync.client
from websockets.exceptions import ConnectionClosed

from system.harness.deployment import unique
from system.harness.web import threaded_client_tls

Kind = enum.IntEnum(
    "Kind",
    "CONNECT CONNACK PUBLISH PUBACK PUBREC PUBREL PUBCOMP SUBSCRIBE SUBACK UNSUBSCRIBE UNSUBACK PINGREQ PINGRESP DISCONNECT AUTH",
)
(
    CONNECT,
    CONNACK,
    PUBLISH,
    PUBACK,
    PUBREC,
    PUBREL,
    PUBCOMP,
    SUBSCRIBE,
    SUBACK,
    UNSUBSCRIBE,
    UNSUBACK,
    PINGREQ,
    PINGRESP,
    DISCONNECT,
    AUTH,
) = Kind
FIXED_FLAGS = {PUBREL: 2, SUBSCRIBE: 2, UNSUBSCRIBE: 2}
# Subscription options.
NO_LOCAL, RETAIN_AS_PUBLISHED, RETAINED_IF_NEW, NO_RETAINED = 4, 8, 16, 32
# The identifier and the type of each property. A number is the size of an integer in bytes.
PROPERTIES = {
    "payload_format": (1, 1),
    "message_expiry": (2, 4),
    "content_type": (3, "text"),
    "response_topic": (8, "text"),
    "correlation_data": (9, "binary"),
    "subscription_id": (11, "varint"),
    "session_expiry": (17, 4),
    "assigned_client_id": (18, "text"),
    "server_keep_alive": (19, 2),
    "authentication_method": (21, "text"),
    "authentication_data": (22, "binary"),
    "request_problem_information": (23, 1),
    "will_delay": (24, 4),
    "request_response_information": (25, 1),
    "response_information": (26, "text"),
    "server_reference": (28, "text"),
    "reason_string": (31, "text"),
    "receive_maximum": (33, 2),
    "topic_alias_maximum": (34, 2),
    "topic_alias": (35, 2),
    "maximum_qos": (36, 1),
    "retain_available": (37, 1),
    "user_property": (38, "pair"),
    "maximum_packet_size": (39, 4),
    "wildcards_available": (40, 1),
    "subscription_ids_available": (41, 1),
    "shared_subscriptions_available": (42, 1),
}
PROPERTIES_BY_ID = {identifier: (name, kind) for name, (identifier, kind) in PROPERTIES.items()}
REASON_CODES = {
    CONNACK: "00 80 81 82 83 84 85 86 87 88 89 8a 8c 90 95 97 99 9a 9b 9c 9d 9f",
    **dict.fromkeys([PUBACK, PUBREC], "00 10 80 83 87 90 91 97 99"),
    **dict.fromkeys([PUBREL, PUBCOMP], "00 92"),
    SUBACK: "00 01 02 80 83 87 8f 91 97 9e a1 a2",
    UNSUBACK: "00 11 80 83 87 8f 91",
    DISCONNECT: "00 80 81 82 83 87 89 8b 8c 8d 8e 8f 90 93 94 95 96 97 98 99 9a 9b 9c 9d 9e 9f a0 a1 a2",
}
RETURN_CODES = {CONNACK: "00 01 02 03 04 05", SUBACK: "00 01 02 80"}


class Closed(ConnectionError):
    """The server has closed the connection."""


@dataclass
class Packet:
    """A packet from the server. The properties `user_property` and `subscription_id` are lists."""

    kind: Kind
    size: int
    id: int = None
    reasons: list = field(default_factory=list)
    properties: dict = field(default_factory=dict)
    session_present: bool = False
    topic: str = None
    payload: bytes = None
    qos: int = 0
    retain: bool = False
    dup: bool = False

    @property
    def reason(self):
        return self.reasons[0] if self.reasons else 0


def varint(number):
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def as_bytes(value):
    return value.encode() if isinstance(value, str) else value


def string(value):
    return len(as_bytes(value)).to_bytes(2) + as_bytes(value)


def frame(kind, body=b"", flags=None):
    return bytes([kind << 4 | (FIXED_FLAGS.get(kind, 0) if flags is None else flags)]) + varint(len(body)) + body


def will(topic, payload=b"", qos=0, retain=False, **properties):
    """Returns the `will` argument of `connect`."""
    return Packet(PUBLISH, 0, topic=topic, payload=payload, qos=qos, retain=retain, properties=properties)


@dataclass
class Encoder:
    """The bytes of a client's packets. Any string may be given as bytes."""

    version: int

    def properties(self, properties):
        encoders, body = (
            {"text": string, "binary": string, "varint": varint, "pair": lambda pair: b"".join(map(string, pair))},
            b"",
        )
        for name, values in properties.items():
            identifier, kind = PROPERTIES[name]
            for value in values if isinstance(values, list) else [values]:
                body += bytes([identifier]) + (encoders[kind](value) if kind in encoders else value.to_bytes(kind))
        return varint(len(body)) + body if self.version == 5 else b""

    def connect(
        self, client_id, clean=True, keep_alive=0, user=None, will=None, flip_flags=0, protocol="MQTT", **properties
    ):
        """`user` is NAME:PASSWORD or NAME. The bits of `flip_flags` are inverted in the connect flags."""
        flags, payload = clean << 1, string(client_id)
        if will:
            flags |= 4 | will.qos << 3 | will.retain << 5
            payload += self.properties(will.properties) + string(will.topic) + string(will.payload)
        for flag, value in zip([128, 64], as_bytes(user).split(b":", 1) if user else []):
            flags, payload = flags | flag, payload + string(value)
        return frame(
            CONNECT,
            string(protocol)
            + bytes([self.version, flags ^ flip_flags])
            + keep_alive.to_bytes(2)
            + self.properties(properties)
            + payload,
        )

    def publish(self, topic, payload=b"", qos=0, retain=False, dup=False, id=1, **properties):
        body = string(topic) + (id.to_bytes(2) if qos else b"") + self.properties(properties) + as_bytes(payload)
        return frame(PUBLISH, body, dup << 3 | qos << 1 | retain)

    def ack(self, kind, id, reason=0):
        return frame(kind, id.to_bytes(2) + (bytes([reason]) if reason else b""))

    def subscribe(self, *filters, qos=0, options=0, id=1, **properties):
        """A filter may be a pair with its own byte of QoS and options."""
        pairs = [each if isinstance(each, tuple) else (each, qos | options) for each in filters]
        return frame(
            SUBSCRIBE,
            id.to_bytes(2)
            + self.properties(properties)
            + b"".join(string(name) + bytes([byte]) for name, byte in pairs),
        )

    def unsubscribe(self, *filters, id=1, **properties):
        return frame(UNSUBSCRIBE, id.to_bytes(2) + self.properties(properties) + b"".join(map(string, filters)))

    def disconnect(self, reason=0, **properties):
        return frame(
            DISCONNECT,
            bytes([reason]) + self.properties(properties) if self.version == 5 and (reason or properties) else b"",
        )


class Reader(io.BytesIO):
    def has_more(self):
        return self.tell() < len(self.getvalue())

    def take(self, size):
        data = self.read(size)
        if len(data) < size:
            raise EOFError(self.getvalue()[:100])
        return data

    def integer(self, size):
        return int.from_bytes(self.take(size))

    def varint(self):
        byte = self.integer(1)
        rest = self.varint() if byte & 128 else 0
        assert rest or byte < 128, "an integer has more bytes than it needs"
        return byte & 127 | rest << 7

    def binary(self):
        return self.take(self.integer(2))

    def text(self):
        text = self.binary().decode()
        assert "\0" not in text, text
        return text

    def pair(self):
        return self.text(), self.text()

    def properties(self):
        reader, properties = Reader(self.take(self.varint())), {}
        while reader.has_more():
            name, kind = PROPERTIES_BY_ID[reader.varint()]
            value = reader.integer(kind) if isinstance(kind, int) else getattr(reader, kind)()
            if name in ("user_property", "subscription_id"):
                properties.setdefault(name, []).append(value)
            else:
                assert name not in properties, f"{name} is repeated"
                properties[name] = value
        return properties


def decode(data, version):
    """Decodes one packet from a server, and asserts that it is well formed."""
    reader = Reader(data)
    kind, flags = divmod(reader.integer(1), 16)
    reader.varint()
    packet, is_v5 = Packet(Kind(kind), len(data)), version == 5
    if kind == PUBLISH:
        packet.dup, packet.qos, packet.retain = bool(flags & 8), flags >> 1 & 3, bool(flags & 1)
        packet.topic, packet.id = reader.text(), reader.integer(2) if packet.qos else None
        packet.properties, packet.payload = reader.properties() if is_v5 else {}, reader.read()
        assert packet.qos < 3 and (packet.qos or not packet.dup) and packet.id != 0, packet
        assert packet.topic or "topic_alias" in packet.properties, packet
        assert not {"+", "#"} & set(packet.topic + packet.properties.get("response_topic", "")), packet
        return packet
    assert (
        flags == FIXED_FLAGS.get(kind, 0)
        and (kind in REASON_CODES or kind == PINGRESP)
        and (is_v5 or kind != DISCONNECT)
    ), data
    if kind == CONNACK:
        present, reason = reader.take(2)
        assert present <= (reason == 0), data
        packet.session_present, packet.reasons, packet.properties = (
            bool(present),
            [reason],
            reader.properties() if is_v5 else {},
        )
    elif kind in (SUBACK, UNSUBACK):
        packet.id, packet.properties, packet.reasons = (
            reader.integer(2),
            reader.properties() if is_v5 else {},
            list(reader.read()),
        )
    elif kind != PINGRESP:
        packet.id, packet.reasons = None if kind == DISCONNECT else reader.integer(2), list(reader.read(1))
        packet.properties = reader.properties() if reader.has_more() else {}
        assert "session_expiry" not in packet.properties, packet
    assert set(packet.reasons) <= set(bytes.fromhex((REASON_CODES if is_v5 else RETURN_CODES).get(kind, ""))), packet
    assert not reader.has_more(), data
    return packet


class Client:
    """A connection to an `mqtt`, `mqtts`, `ws` or `wss` URL, on which nothing has been sent. `http` and `https` mean the first two.

    `ca` is a file, or for `mqtts` also an `SSLContext`. `identity` has the paths of a client certificate and its key.
    `source` is the client's own address.
    """

    def __init__(self, url, version=5, ca=None, timeout_s=60, identity=None, source=None):
        parts = urllib.parse.urlsplit(url)
        self.version, self.encode, self.timeout_s = version, Encoder(version), timeout_s
        self.ids = (number % 65535 + 1 for number in itertools.count())
        self.buffer, self.pending = b"", []  # undecoded bytes, and packets that `expect` has skipped
        self.client_id, self.requested, self.connack, self.websocket = None, {}, None, None
        self.socket = socket.create_connection((parts.hostname, parts.port), timeout_s, source and (source, 0))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)
        self.resources = contextlib.ExitStack()
        tls = None
        if parts.scheme == "wss":
            tls = threaded_client_tls(ca)
        elif parts.scheme in ("mqtts", "https"):
            tls = ca if isinstance(ca, ssl.SSLContext) else ssl.create_default_context(cafile=ca)
        if identity:
            tls.load_cert_chain(*identity)

        if parts.scheme in ("ws", "wss"):
            options = {
                "sock": self.socket,
                "ssl": tls,
                "subprotocols": ["mqtt"],
                "max_size": None,
                "open_timeout": timeout_s,
                "close_timeout": 0,
            }
            self.websocket = self.resources.enter_context(
                websockets.sync.client.connect(f"{parts.scheme}://{parts.netloc}/mqtt", **options)
            )
        elif tls:
            self.socket = tls.wrap_socket(self.socket, server_hostname=parts.hostname)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def close(self):
        """Closes the connection without DISCONNECT."""
        self.resources.close()
        self.socket.close()

    def send(self, *packets):
        (self.websocket.send if self.websocket else self.socket.sendall)(b"".join(packets))

    def read_frame(self):
        """Returns the bytes of the next packet, or raises `Closed` or `TimeoutError`."""
        while True:
            with contextlib.suppress(EOFError):
                header = Reader(self.buffer[1:5])
                size = 1 + header.varint() + header.tell()
                if len(self.buffer) >= size:
                    data, self.buffer = self.buffer[:size], self.buffer[size:]
                    return data
            try:
                data = self.websocket.recv(self.timeout_s) if self.websocket else self.socket.recv(65536)
            except ConnectionError, ConnectionClosed, ssl.SSLEOFError:
                data = b""
            if not data:
                raise Closed(self.pending[-3:])
            self.buffer += data

    def read(self):
        """Returns the next packet from the network, and asserts that it respects what `connect` has requested."""
        packet = decode(self.read_frame(), self.version)
        assert (packet.kind == CONNACK) == (self.connack is None), f"{packet} follows {self.connack}"
        self.connack = self.connack or packet
        assert packet.size <= self.requested.get("maximum_packet_size", packet.size), packet
        if "topic_alias" in packet.properties:
            assert 0 < packet.properties["topic_alias"] <= self.requested.get("topic_alias_maximum", 0), packet
        if self.requested.get("request_problem_information") == 0 and packet.kind not in (PUBLISH, CONNACK, DISCONNECT):
            assert not packet.properties, packet
        return packet

    def receive(self):
        """Returns the next packet."""
        return self.pending.pop(0) if self.pending else self.read()

    def expect(self, kind, id=None):
        """Returns the next packet of a kind, which must have the `id`. Other kinds stay in `pending`."""
        index = next((index for index, each in enumerate(self.pending) if each.kind == kind), None)
        packet = self.read() if index is None else self.pending.pop(index)
        while packet.kind != kind:
            self.pending.append(packet)
            packet = self.read()
        assert id in (None, packet.id), packet
        return packet

    def until_closed(self):
        """Waits until the server closes the connection, and returns the remaining packets."""
        packets = []
        with contextlib.suppress(Closed):
            while True:
                packets.append(self.receive())
        self.close()
        assert DISCONNECT not in [packet.kind for packet in packets[:-1]], packets
        return packets

    def connect(self, client_id=None, **options):
        """Sends `Encoder.connect`, by default with a new ID, and returns the CONNACK."""
        self.client_id, self.requested = (
            unique("client") if client_id is None else client_id,
            options if self.version == 5 else {},
        )
        self.send(self.encode.connect(self.client_id, **options))
        return self.expect(CONNACK)

    def connected(self, client_id=None, **options):
        """Asserts that `connect` succeeds, and returns the client."""
        assert self.connect(client_id, **options).reason == 0, self.connack
        return self

    def ack(self, kind, id, reason=0):
        self.send(self.encode.ack(kind, id, reason))

    def publish(self, topic, payload=b"", qos=0, id=None, **options):
        """Completes the exchange of a message, and returns its PUBACK or PUBREC."""
        id = id or next(self.ids)
        self.send(self.encode.publish(topic, payload, qos, id=id, **options))
        response = self.expect(PUBACK if qos == 1 else PUBREC, id) if qos else None
        if qos == 2 and response.reason < 0x80:
            self.ack(PUBREL, id)
            self.expect(PUBCOMP, id)
        return response

    def subscribe(self, *filters, **options):
        """Returns the reason codes."""
        self.send(self.encode.subscribe(*filters, id=(id := next(self.ids)), **options))
        return self.expect(SUBACK, id).reasons

    def unsubscribe(self, *filters, **options):
        """Returns the reason codes."""
        self.send(self.encode.unsubscribe(*filters, id=(id := next(self.ids)), **options))
        return self.expect(UNSUBACK, id).reasons

    def complete(self, message):
        """Acknowledges a PUBLISH as its QoS requires, and returns it."""
        if message.qos:
            self.ack(PUBACK if message.qos == 1 else PUBREC, message.id)
        if message.qos == 2:
            self.ack(PUBCOMP, self.expect(PUBREL, message.id).id)
        return message

    def message(self):
        """Acknowledges and returns the next PUBLISH."""
        return self.complete(self.expect(PUBLISH))

    def messages_before(self, sentinel):
        """Acknowledges the messages up to the one whose payload is `sentinel`, and returns those before it."""
        return list(itertools.takewhile(lambda message: message.payload != sentinel, iter(self.message, None)))

    def ping(self):
        self.send(frame(PINGREQ))
        self.expect(PINGRESP)

    def disconnect(self, reason=0, **properties):
        """Sends DISCONNECT, and returns `until_closed`."""
        self.send(self.encode.disconnect(reason, **properties))
        return self.until_closed()
