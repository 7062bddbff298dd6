"""A share consumer with default settings that prints the partition and offset of each record: worker.py BOOTSTRAP TOPIC GROUP."""

import sys

from confluent_kafka import ShareConsumer

bootstrap, topic, group = sys.argv[1:]
consumer = ShareConsumer({"bootstrap.servers": bootstrap, "group.id": group})
consumer.subscribe([topic])
while True:
    for message in consumer.poll(1):
        if message.error():
            print(message.error(), file=sys.stderr)
        else:
            print(message.partition(), message.offset(), flush=True)
