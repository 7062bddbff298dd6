"""A user floods a partition with producer IDs. Another user's retry is still recognized."""

import re
import time

from system.harness.batches import batch
from system.harness.cluster import TwoShardBroker
from system.harness.node import Login
from system.harness.web import request

UNKNOWN_SERVER_ERROR = -1
# An eighth of a shard's memory.
BUDGET_BYTES = 2 << 20


class SmallBroker(TwoShardBroker):
    memory = "32MiB"


def start_producers(node, login, producer_ids, timestamp):
    """Sends the first batch of each producer in one request, and returns the error codes and offsets."""
    data = [{"index": 0, "records": batch([b"x"], timestamp, producer=(number, 0, 0))} for number in producer_ids]
    produce = {"acks": -1, "timeout_ms": 30_000, "topic_data": [{"name": "shared", "partition_data": data}]}
    results = node.call(0, 9, produce, login)["responses"][0]["partition_responses"]
    return [(result["error_code"], result["base_offset"]) for result in results]


def metric(broker, prefix):
    """Returns the sum of the series that start with `prefix`."""
    user = f"admin:{(broker.secure / 'admin.password').read_text().strip()}"
    text = request("GET", f"https://{broker.node.admin}/metrics", ca=broker.ca, user=user).body.decode()
    return sum(float(value) for value in re.findall(rf"^tailwater_{re.escape(prefix)}\S* (\S+)$", text, re.MULTILINE))


def test_flood_of_producer_ids_evicts_only_the_flooder(deploy):
    with deploy("producer-ids", SmallBroker) as broker:
        broker.enable_secure_mode().start()
        broker.create_topic("shared", 1, factor=1)
        alice, eve = (Login(*broker.user(name, "topic:shared=write").split(":")) for name in ("alice", "eve"))
        node = broker.node
        now_ms = int(time.time() * 1000)

        assert start_producers(node, alice, [1], now_ms) == [(0, 0)]
        for first in range(1000, 101_000, 1000):
            results = start_producers(node, eve, range(first, first + 1000), now_ms)
            assert {error_code for error_code, _ in results} == {0}

        broker.wait("producers are evicted", lambda: "producer memory limit reached" in node.log.read_text())
        assert start_producers(node, alice, [1], now_ms) == [(0, 0)]
        assert start_producers(node, eve, [1000], now_ms) == [(UNKNOWN_SERVER_ERROR, -1)]
        assert start_producers(node, eve, [2], now_ms) == [(0, 100_001)]

        def is_accounted():
            return metric(broker, "producer_states") + metric(broker, "producers_evicted_total") == 100_002

        broker.wait("the metrics count every producer", is_accounted)
        assert BUDGET_BYTES / 2 < metric(broker, 'memory_used_bytes{pool="producers"}') < BUDGET_BYTES * 9 / 8
