#!/usr/bin/env python3
"""Produces two records with acks=all, then reads them back.

python3 examples/produce_consume.py HOST:PORT
"""

import sys

from confluent_kafka import Consumer, Producer, TopicPartition

broker = {"bootstrap.servers": sys.argv[1] if len(sys.argv) > 1 else "127.0.0.1:9092"}
offsets = []


def on_delivery(error, message):
    if error:
        sys.exit(f"produce failed: {error}")
    offsets.append(message.offset())
    print(f"durable at offset {message.offset()}")


producer = Producer(broker | {"acks": "all", "enable.idempotence": True})
for word in ("alpha", "beta"):
    producer.produce("words", partition=0, key=word[0], value=word, on_delivery=on_delivery)
producer.flush()

consumer = Consumer(broker | {"group.id": "words-reader", "enable.auto.commit": False})
consumer.assign([TopicPartition("words", 0, offsets[0])])
for _ in offsets:
    message = consumer.poll()
    if message.error():
        sys.exit(f"fetch failed: {message.error()}")
    print(message.offset(), message.key().decode(), message.value().decode())
consumer.close()
