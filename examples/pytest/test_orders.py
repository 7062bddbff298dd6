"""Tests that use the `broker` fixture of conftest.py."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from confluent_kafka import Consumer, Producer


def test_reads_what_a_kafka_client_produced(broker):
    producer = Producer({"bootstrap.servers": broker.address})
    producer.produce("orders", b"two apples", b"alice")
    assert producer.flush(30) == 0
    assert broker.fetch("orders") == [(0, b"alice", b"two apples")]


def test_feeds_a_consumer_group(broker):
    broker.produce("orders", b"one pear")
    consumer = Consumer({"bootstrap.servers": broker.address, "group.id": "billing", "auto.offset.reset": "earliest"})
    consumer.subscribe(["orders"])
    assert consumer.poll(30).value() == b"one pear"
    consumer.close()


def test_each_test_starts_with_an_empty_broker(broker):
    broker.check_health()
    with pytest.raises(RuntimeError, match="UNKNOWN_TOPIC_OR_PARTITION"):
        broker.fetch("orders")


def test_null_and_empty_bytes_differ(broker):
    broker.produce("orders", None, key=b"")
    broker.produce("orders", b"\0")
    assert broker.fetch("orders") == [(0, b"", None), (1, None, b"\0")]
    assert broker.fetch("orders", offset=2) == []


def test_threads_share_a_broker(broker):
    with ThreadPoolExecutor(4) as threads:
        offsets = threads.map(lambda number: broker.produce("orders", b"%d" % number), range(20))
    assert sorted(offsets) == list(range(20))
