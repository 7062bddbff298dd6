"""Scenarios with batches that bypass the WAL. Those of 100 MB are larger than the WAL and than the memory for replication."""

import os
import random

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

from system.cluster import replicas
from system.harness.process import TIMEOUT_S

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]


TOPIC = "huge"
BATCH_BYTES_MAX = 100_000_000


def produce(cluster, values):
    """Produces with acks=all, and checks that every value is acknowledged."""
    producer = Producer(
        {"bootstrap.servers": cluster.bootstrap, "message.max.bytes": BATCH_BYTES_MAX, "enable.idempotence": True}
    )
    errors = []
    for value in values:
        producer.produce(TOPIC, value, on_delivery=lambda error, _: errors.append(error))
    producer.flush(TIMEOUT_S)
    assert errors == [None] * len(values), errors


def consume(cluster, count):
    consumer, messages = (
        Consumer({"bootstrap.servers": cluster.bootstrap, "group.id": "unused", "enable.auto.commit": False}),
        [],
    )
    consumer.assign([TopicPartition(TOPIC, 0, 0)])
    cluster.wait(
        f"{count} records are read",
        lambda: messages.extend(consumer.consume(count - len(messages), 1)) or len(messages) == count,
    )
    consumer.close()
    return [message.value() for message in messages]


def test_huge_batches(cluster):
    """Replicates one batch to an in-sync follower and by reassignment, and another to a follower that was down."""
    cluster.memory = "2GiB"
    cluster.configure({"message.max.bytes": BATCH_BYTES_MAX})
    cluster.start()
    cluster.create_topic(TOPIC, 1, factor=2)
    values = [b"before", os.urandom(BATCH_BYTES_MAX - 1000), b"between", os.urandom(BATCH_BYTES_MAX - 1000), b"after"]
    produce(cluster, values[:3])
    cluster.command("cluster", "rebalance", "--replication-factor", 3, "--yes")
    cluster.wait_until_replicated()
    cluster.say("the first batch has three replicas")
    leader = cluster.leader(TOPIC, 0)
    leader.kill()
    produce(cluster, values[3:])
    leader.start()
    cluster.wait_until_replicated()
    cluster.say(f"{leader} was killed, and has fetched the second batch")
    replicas.restart_all(cluster)
    assert consume(cluster, len(values)) == values, "the records differ"
    replicas.compare(cluster)


def test_mixed_batches(cluster):
    """Kills the leader, a follower and then all nodes while small and large batches are in flight."""
    cluster.start()
    cluster.create_topic(TOPIC, 1)
    config = {"enable.idempotence": True, "batch.num.messages": 1, "reconnect.backoff.max.ms": 500, "log_level": 0}
    producer, values, errors = Producer({"bootstrap.servers": cluster.bootstrap, **config}), [], []
    for victims in ("leader", "follower", "all") * 2:
        leader = cluster.leader(TOPIC, 0)
        follower = next(node for node in cluster.nodes.values() if node is not leader)
        nodes = {"leader": [leader], "follower": [follower], "all": list(cluster.nodes.values())}[victims]
        kill_at = len(values) + random.randrange(5, 50)
        values += [os.urandom(random.choice((100, 100, 5000, 100_000, 900_000))) for _ in range(150)]
        for value in values[len(errors) :]:
            producer.produce(TOPIC, value, on_delivery=lambda error, _: errors.append(error))
        while len(errors) < kill_at:
            producer.poll(0.001)
        for node in nodes:
            node.kill()
        producer.poll(0)
        cluster.say(f"killed {nodes} with {len(values) - len(errors)} records unacknowledged")
        for node in nodes:
            node.start()
        producer.flush(TIMEOUT_S)
        assert errors == [None] * len(values), [error for error in errors if error]
        cluster.wait_until_replicated()
    replicas.restart_all(cluster)
    assert consume(cluster, len(values)) == values, "the records differ"
    replicas.compare(cluster)
