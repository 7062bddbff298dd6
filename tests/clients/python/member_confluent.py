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


def reporter(sign):
    return lambda _, partitions: say(" ".join([sign, *(str(each.partition) for each in partitions)]))


def config():
    settings = {
        "bootstrap.servers": BOOTSTRAP,
        "group.id": GROUP,
        "client.id": NAME,
        "auto.offset.reset": "earliest",
        "enable.auto.commit": False,
        "reconnect.backoff.max.ms": 500,
        "fetch.wait.max.ms": 100,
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
members.subscribe([TOPIC], on_assign=reporter("+"), on_revoke=reporter("-"), on_lost=reporter("-"))
while not leaving:
    next_ones = {}
    for message in members.consume(num_messages=200, timeout=0.1):
        if message.error():
            say(f"E poll: {message.error()}")
            continue
        say(f"R {message.partition()} {message.offset()} {message.value().decode()}")
        next_ones[message.partition()] = message.offset() + 1
    commit(members, next_ones)
members.close()
