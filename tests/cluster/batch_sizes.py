"""A scenario with batches of 100 MB, which are larger than the WAL and than the memory for replication."""
import os

import replicas
from confluent_kafka import Consumer, Producer, TopicPartition
from nodes import TIMEOUT_S

TOPIC = "huge"
BATCH_BYTES_MAX = 100_000_000


def produce(cluster, values):
    """Produces with acks=all, and checks that every value is acknowledged."""
    producer = Producer({"bootstrap.servers": cluster.bootstrap, "message.max.bytes": BATCH_BYTES_MAX, "enable.idempotence": True})
    errors = []
    for value in values:
        producer.produce(TOPIC, value, on_delivery=lambda error, _: errors.append(error))
    producer.flush(TIMEOUT_S)
    assert errors == [None] * len(values), errors


def consume(cluster, count):
    consumer, messages = Consumer({"bootstrap.servers": cluster.bootstrap, "group.id": "unused", "enable.auto.commit": False}), []
    consumer.assign([TopicPartition(TOPIC, 0, 0)])
    cluster.wait(f"{count} records are read", lambda: messages.extend(consumer.consume(count - len(messages), 1)) or len(messages) == count)
    consumer.close()
    return [message.value() for message in messages]


def huge_batches(cluster):
    """Replicates one batch to an in-sync follower and by reassignment, and another to a follower that was down."""
    cluster.memory = "2GiB"
    cluster.configure({"message.max.bytes": BATCH_BYTES_MAX})
    cluster.form()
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
