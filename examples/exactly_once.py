#!/usr/bin/env python3
"""Copies the topic `numbers` to the topic `copied` exactly once, and exits at the end of the input.

Each transaction commits the output records together with the input offsets, so a restart after a crash neither
skips nor duplicates a record.
"""

import argparse
import os
import sys

from confluent_kafka import Consumer, KafkaError, Producer

RECORDS_PER_TRANSACTION = 1000

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("bootstrap", nargs="?", default="127.0.0.1:9092", metavar="HOST:PORT")
parser.add_argument("--crash-after", type=int, metavar="N", help="exit after N records without committing")
arguments = parser.parse_args()
broker = {"bootstrap.servers": arguments.bootstrap}

producer = Producer(broker | {"transactional.id": "copier"})
# Fences the previous instance and aborts its open transaction.
producer.init_transactions()

consumer = Consumer(
    broker
    | {
        "group.id": "copier",
        # A static member takes over its partitions without waiting for the crashed instance's session to time out.
        "group.instance.id": "copier-1",
        "enable.auto.commit": False,
        "auto.offset.reset": "earliest",
        "isolation.level": "read_committed",
        "enable.partition.eof": True,
    }
)
consumer.subscribe(["numbers"])


def records():
    """Yields input records until every assigned partition has reached its end."""
    finished = set()
    while not finished or len(finished) < len(consumer.assignment()):
        message = consumer.poll()
        if not message.error():
            yield message
        elif message.error().code() == KafkaError._PARTITION_EOF:
            finished.add(message.partition())
        else:
            sys.exit(f"fetch failed: {message.error()}")


def commit():
    positions = consumer.position(consumer.assignment())
    producer.send_offsets_to_transaction(positions, consumer.consumer_group_metadata())
    producer.commit_transaction()


count = 0
for message in records():
    if count % RECORDS_PER_TRANSACTION == 0:
        producer.begin_transaction()
    producer.produce("copied", message.value(), message.key())
    count += 1
    if count == arguments.crash_after:
        # Leave uncommitted records on the broker, and skip all cleanup.
        producer.flush()
        os._exit(1)
    if count % RECORDS_PER_TRANSACTION == 0:
        commit()
if count % RECORDS_PER_TRANSACTION:
    commit()
consumer.close()
print(f"copied {count} records")
