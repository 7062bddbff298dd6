"""A KIP-848 group that is large enough for its assignments to be computed on a worker thread."""

import contextlib

from confluent_kafka import Consumer

from system.harness.cluster import Standalone

PARTITIONS = 600


def test_members_divide_the_partitions_after_joins_and_a_leave(deploy):
    with deploy("large-group", Standalone) as broker, contextlib.ExitStack() as stack:
        broker.configure({"group.consumer.heartbeat.interval.ms": 1000})
        broker.start()
        topic, settings = (
            broker.topic(PARTITIONS),
            {"bootstrap.servers": broker.bootstrap, "group.id": "large", "group.protocol": "consumer"},
        )
        consumers = [stack.enter_context(contextlib.closing(Consumer(settings))) for _ in range(3)]

        def is_balanced():
            for consumer in consumers:
                consumer.poll(0.05)
            shares = [{one.partition for one in consumer.assignment()} for consumer in consumers]
            return {len(share) for share in shares} == {PARTITIONS // len(shares)} and len(
                set().union(*shares)
            ) == PARTITIONS

        for consumer in consumers:
            consumer.subscribe([topic])
        broker.wait("three members have equal shares", is_balanced)
        consumers.pop().close()
        broker.wait("two members have equal shares", is_balanced)
