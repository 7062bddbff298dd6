"""A user floods a partition with producer IDs. Another user's retry is still recognized."""

import time

from system.harness.batches import batch
from system.harness.cluster import TwoShardBroker
from system.harness.node import Login

PRODUCERS_MAX = 8192


def start_producers(node, login, producer_ids):
    """Sends the first batch of each producer in one request, and returns their offsets."""
    now_ms = int(time.time() * 1000)
    data = [{"index": 0, "records": batch([b"x"], now_ms, producer=(number, 0, 0))} for number in producer_ids]
    request = {"acks": -1, "timeout_ms": 30_000, "topic_data": [{"name": "shared", "partition_data": data}]}
    results = node.call(0, 9, request, login)["responses"][0]["partition_responses"]
    assert {result["error_code"] for result in results} == {0}
    return [result["base_offset"] for result in results]


def test_flood_of_producer_ids_evicts_only_the_flooder(deploy):
    with deploy("producer-ids", TwoShardBroker) as broker:
        broker.enable_secure_mode().start()
        broker.create_topic("shared", 1, factor=1)
        alice, eve = (Login(*broker.user(name, "topic:shared=write").split(":")) for name in ("alice", "eve"))
        node = broker.running()[0]

        assert start_producers(node, alice, [1]) == [0]
        for first in range(1000, 1000 + PRODUCERS_MAX, 512):
            start_producers(node, eve, range(first, first + 512))

        assert start_producers(node, alice, [1]) == [0]
        assert start_producers(node, eve, [1000]) == [1 + PRODUCERS_MAX]
