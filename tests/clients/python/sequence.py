#!/usr/bin/env python3
"""An idempotent confluent-kafka producer of numbered records. See tests/system/cluster/workload.py."""

import itertools
import signal
import sys
import threading
import time

from confluent_kafka import Producer

BOOTSTRAP, TOPIC, PARTITIONS, NAME = sys.argv[1:]


def report(error, message):
    line = f"E {error}" if error else f"A {message.partition()} {message.offset()} {message.value().decode()}"
    print(line, flush=True)


stopping = threading.Event()
signal.signal(signal.SIGTERM, lambda *_: stopping.set())
timeouts = {
    "request.timeout.ms": 5000,
    "socket.timeout.ms": 5000,
    "message.timeout.ms": 0,
    "reconnect.backoff.max.ms": 500,
}
producer = Producer({"bootstrap.servers": BOOTSTRAP, "enable.idempotence": True, "acks": "all", **timeouts})
for number in itertools.takewhile(lambda _: not stopping.is_set(), itertools.count()):
    for partition in range(int(PARTITIONS)):
        producer.produce(TOPIC, f"{NAME} {number}", partition=partition, on_delivery=report)
    time.sleep(0.2)
    producer.poll(0)
producer.flush()
