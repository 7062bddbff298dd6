#!/usr/bin/env python3
"""A consumer group member using confluent-kafka. The output format is documented in tests/system/harness/group.py."""

import os
import signal
import sys

from confluent_kafka import Consumer, KafkaException, TopicPartition

BOOTSTRAP, TOPIC, GROUP, PROTOCOL, NAME, SESSION_MS, *INSTANCE = sys.argv[1:]
leaving = False


def leave(*_):
    global leaving
    leaving = True


def say(line):
    os.write(1, f"{NAME} {line}\n".encode())


def on_assign(_, partitions):
    say(" ".join(["+", *(str(each.partition) for each in partitions)]))


def on_revoke(_, partitions):
    # A later commit for a revoked partition could overwrite a higher offset of its next owner.
    for each in partitions:
        uncommitted.pop(each.partition, None)
    say(" ".join(["-", *(str(each.partition) for each in partitions)]))


def config():
    settings = {
        "bootstrap.servers": BOOTSTRAP,
        "group.id": GROUP,
        "client.id": NAME,
        "auto.offset.reset": "earliest",
        "enable.auto.commit": False,
        "reconnect.backoff.max.ms": 500,
        "fetch.wait.max.ms": 100,
        "client.rack": os.environ.get("CLIENT_RACK", ""),
    }
    if PROTOCOL == "consumer":
        settings["group.protocol"] = "consumer"
    else:
        settings["session.timeout.ms"] = int(SESSION_MS)
        settings["heartbeat.interval.ms"] = 500
        strategy = "cooperative-sticky" if PROTOCOL == "cooperative" else "range"
        settings["partition.assignment.strategy"] = strategy
    if INSTANCE:
        settings["group.instance.id"] = INSTANCE[0]
    return settings


def commit(consumer, ends):
    if not ends:
        return
    try:
        offsets = [TopicPartition(TOPIC, partition, end) for partition, end in ends.items()]
        done = consumer.commit(offsets=offsets, asynchronous=False)
        good = [f"{each.partition}:{each.offset}" for each in done if each.error is None]
        if good:
            say(" ".join(["C", *good]))
    except KafkaException as error:
        say(f"E commit: {error}")


signal.signal(signal.SIGTERM, leave)
members = Consumer(config())
# The offset after the last record that was received, for each partition that needs a commit.
uncommitted = {}
members.subscribe([TOPIC], on_assign=on_assign, on_revoke=on_revoke, on_lost=on_revoke)
while not leaving:
    # Poll single records. `consume` runs the callbacks while it collects a batch, so that batch could have records
    # of a partition whose revocation was already reported.
    for index in range(200):
        message = members.poll(0.1 if index == 0 else 0)
        if message is None:
            break
        if message.error():
            say(f"E poll: {message.error()}")
            continue
        say(f"R {message.partition()} {message.offset()} {message.value().decode()}")
        uncommitted[message.partition()] = message.offset() + 1
    commit(members, uncommitted)
    uncommitted.clear()
members.close()
