"""A confluent-kafka producer and consumer with default settings. See tests/system/cluster/test_client_failover.py."""

import itertools
import sys
import time

from confluent_kafka import Consumer, Producer, TopicPartition

BOOTSTRAP, TOPIC, INTERVAL_MS = sys.argv[1:]


def report(role, message):
    print(role, message.error() or message.value().decode(), flush=True)


producer = Producer({"bootstrap.servers": BOOTSTRAP})
consumer = Consumer({"bootstrap.servers": BOOTSTRAP, "group.id": TOPIC})
consumer.assign([TopicPartition(TOPIC, 0, 0)])
for number in itertools.count():
    value = f"{number}@{time.time_ns() // 1_000_000}"
    producer.produce(TOPIC, value, on_delivery=lambda _, message: report("producer", message))
    due = time.monotonic() + int(INTERVAL_MS) / 1000
    while time.monotonic() < due:
        time.sleep(0.01)
        producer.poll(0)
        while (received := consumer.poll(0)) is not None:
            report("consumer", received)
