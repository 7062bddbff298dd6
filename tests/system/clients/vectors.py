"""The test vectors: the records that every client produces.

The vectors cover null, empty, binary and large keys and values, and repeated, empty and null headers.
"""

import base64
import hashlib
import json
import time

RECORDS = 40
# Recent, so that retention does not delete the records during the test.
BASE_MS = int(time.time()) * 1000 - 600_000
STEP_MS = 1_000
# The records from which the clients also read: by its offset, and by its timestamp.
OFFSET = 17
TIMED = 23


def noise(seed: int, length: int) -> bytes:
    out = b""
    counter = 0
    while len(out) < length:
        out += hashlib.sha256(f"{seed}/{counter}".encode()).digest()
        counter += 1
    return out[:length]


def text(data):
    return None if data is None else base64.b64encode(data).decode()


def record(i: int) -> dict:
    key = [None, b"", f"key-{i}".encode(), noise(i, 33)][i % 4]
    value = [noise(1000 + i, 700), f"value {i} ".encode() * 40, b"", noise(i, 1)][i % 4]
    if i == 7:
        value = None
    if i == 11:
        value = noise(77, 100_000)
    headers = []
    if i % 3 == 1:
        headers = [("trace", noise(i, 16)), ("trace", b"again"), ("empty", b"")]
    if i % 3 == 2:
        headers = [("h\u00e9ader", b"\x00\xff")]
    if i % 6 == 2:
        headers.append(("nothing", None))
    return {"key": key, "value": value, "headers": headers, "timestamp": BASE_MS + i * STEP_MS}


VECTORS = [record(i) for i in range(RECORDS)]


def write(path):
    """Writes the vectors for the programs in other languages: one line of JSON each, with bytes in base64."""
    with path.open("w", encoding="utf-8") as out:
        for vector in VECTORS:
            headers = [[name, text(value)] for name, value in vector["headers"]]
            print(
                json.dumps({**vector, "key": text(vector["key"]), "value": text(vector["value"]), "headers": headers}),
                file=out,
            )


def compare(got, first, vectors=VECTORS):
    """Compares the consumed records byte for byte with the vectors from index `first`."""
    assert len(got) == len(vectors) - first
    for offset, consumed in enumerate(got, first):
        assert consumed == {**vectors[offset], "offset": offset}
