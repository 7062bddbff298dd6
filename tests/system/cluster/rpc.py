"""Raw requests to a node's cluster listener."""

import contextlib
import struct

from system.harness import protocol
from system.harness.node import APIS

PREAMBLE = b"TWCL\0\x01\0\0"
CLUSTER_RPC = 30_000


def cbor(value):
    """Encodes the subset of CBOR that ClusterRpc headers need."""

    def head(major, number):
        return bytes([major << 5 | number]) if number < 24 else struct.pack(">BQ", major << 5 | 27, number)

    if value is None or isinstance(value, bool):
        return {None: b"\xf6", False: b"\xf4", True: b"\xf5"}[value]
    if isinstance(value, int):
        return head(0, value)
    if isinstance(value, dict):
        return head(5, len(value)) + b"".join(cbor(key) + cbor(inner) for key, inner in value.items())
    return head(2, len(value)) + value if isinstance(value, bytes) else head(3, len(value)) + value.encode()


def payload(cluster_id, body, attachment=b""):
    header = cbor({"cluster_id": cluster_id, "body": body})
    return struct.pack("<BI", 3, len(header)) + header + attachment


def frame(key, version, body):
    return struct.pack(">ihhih", 10 + len(body), key, version, 1, -1) + body


def rpc_frame(data):
    return frame(CLUSTER_RPC, 0, struct.pack(">i", len(data)) + data)


IDENTIFY = payload(None, "Identify")


def send_to_cluster_listener(node, data, preamble=PREAMBLE, timeout_s=60):
    """Sends bytes on a new connection. Returns the first response frame, or nothing if there is none in time."""
    with contextlib.closing(protocol.Connection(node.cluster_address, APIS)) as connection:
        try:
            connection.send(preamble + data)
            connection.socket.settimeout(timeout_s)
            return connection.receive()
        except protocol.Closed:
            return b""
