"""Helpers shared by the Python client tests: test vectors, record comparison and result reporting."""
import base64
import json
import os
import sys
import time
import traceback

from waiting import wait_until

CODECS = os.environ.get("CODECS", "none gzip snappy lz4 zstd").split()
ACKS = os.environ.get("ACKS", "0 1 all").split()
MECHANISM = os.environ.get("SASL_MECHANISM")  # SASL mechanism, used over TLS; unset for no authentication
RUN = os.environ.get("RUN", "run")
NODE_COUNT = int(os.environ.get("NODE_COUNT", "1"))
OFFSET = 17
TIMED = 23


def secured():
    """Returns librdkafka's TLS and SASL settings, or none if no mechanism is set."""
    if not MECHANISM:
        return {}
    config = {"security.protocol": "SASL_SSL", "ssl.ca.location": os.environ["SSL_CA"], "sasl.mechanisms": MECHANISM}
    if MECHANISM == "OAUTHBEARER":
        return {**config, "oauth_cb": lambda _: (os.environ["SASL_TOKEN"], time.time() + 3600)}
    return {**config, "sasl.username": os.environ["SASL_USER"], "sasl.password": os.environ["SASL_PASSWORD"]}


def await_leader(topic, list_offsets):
    """In a cluster, retries `list_offsets` for a new topic until it succeeds.

    The leader may learn of the topic after the client does. It rejects the first batches in that case, so that acks=0
    loses them and a producer without idempotence reorders them.
    """
    errors = []

    def succeeds():
        try:
            list_offsets()
            return True
        except Exception as error:  # noqa: BLE001 - each client has its own exceptions
            errors.append(error)
            return False

    if NODE_COUNT > 1:
        try:
            wait_until(f"the leader serves {topic}", succeeds)
        except TimeoutError as timeout:
            raise TimeoutError(f"{timeout}: {errors[-1]}") from None


def unbase(text):
    return None if text is None else base64.b64decode(text)


def vectors():
    with open(os.environ["VECTORS"], encoding="utf-8") as lines:
        for line in lines:
            record = json.loads(line)
            yield {
                "key": unbase(record["key"]),
                "value": unbase(record["value"]),
                "headers": [(k, unbase(v)) for k, v in record["headers"]],
                "timestamp": record["timestamp"],
            }


VECTORS = list(vectors())
if os.environ.get("NULL_HEADERS_AS_EMPTY"):  # kafkajs cannot send null header values
    for v in VECTORS:
        v["headers"] = [(k, h if h is not None else b"") for k, h in v["headers"]]


def compare(got, first):
    """Compares the consumed records byte for byte with the test vectors from index `first`."""
    want = VECTORS[first:]
    if len(got) != len(want):
        raise AssertionError(f"{len(got)} records, expected {len(want)}")
    for i, (g, w) in enumerate(zip(got, want)):
        for field in ("key", "value", "headers", "timestamp"):
            if g[field] != w[field]:
                raise AssertionError(f"record {first + i}: {field} is {g[field]!r:.80}, expected {w[field]!r:.80}")
        if g["offset"] != first + i:
            raise AssertionError(f"record {first + i} has offset {g['offset']}")


def report(name, test):
    """Runs a test and prints one PASS or FAIL line, which the runner counts."""
    try:
        test()
        print(f"PASS {name}", flush=True)
    except Exception as error:  # noqa: BLE001 - any exception is reported as a failure
        if os.environ.get("VERBOSE"):
            traceback.print_exc(file=sys.stderr)
        print(f"FAIL {name}: {type(error).__name__}: {error}", flush=True)
