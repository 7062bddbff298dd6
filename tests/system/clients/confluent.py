#!/usr/bin/env python3
"""Tests confluent-kafka (librdkafka): admin requests, every codec and acks level, and manual assignment."""
import sys

from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, ConfigResource, NewPartitions, NewTopic, OffsetSpec

from common import ACKS, CODECS, NODE_COUNT, OFFSET, RUN, TIMED, VECTORS, await_leader, compare, report, secured
from waiting import wait_until

BOOTSTRAP = sys.argv[1]
admin = AdminClient({**secured(), "bootstrap.servers": BOOTSTRAP})
admin.poll(1 if secured().get("oauth_cb") else 0)  # triggers the OAuth token callback


def end_offset(topic, partition):
    # A new client each time, because librdkafka caches that a topic is unknown.
    client = AdminClient({**secured(), "bootstrap.servers": BOOTSTRAP})
    (listed,) = client.list_offsets({TopicPartition(topic, partition): OffsetSpec.latest()}).values()
    return listed.result(20).offset


def create(topic, partitions=1, **config):
    created = admin.create_topics([NewTopic(topic, partitions, -1, config=config)])
    created[topic].result(20)
    await_leader(topic, lambda: end_offset(topic, 0))


def produce(topic, codec, acks, **more):
    config = {**secured(), "bootstrap.servers": BOOTSTRAP, "compression.codec": codec, "acks": acks, "linger.ms": 5}
    producer = Producer({**config, **more})
    failures = []

    def delivered(error, _message):
        if error is not None:
            failures.append(error)

    for v in VECTORS:
        producer.produce(
            topic,
            key=v["key"],
            value=v["value"],
            headers=v["headers"],
            timestamp=v["timestamp"],
            partition=0,
            on_delivery=delivered,
        )
    left = producer.flush(30)
    if left or failures:
        raise AssertionError(f"{left} unsent, failures {failures[:2]}")


def read(topic, start, count, partition=0, at=None):
    consumer = Consumer(
        {
            **secured(),
            "bootstrap.servers": BOOTSTRAP,
            "group.id": "unused",
            "enable.auto.commit": False,
            "auto.offset.reset": "error",
            "check.crcs": True,
        }
    )
    try:
        where = TopicPartition(topic, partition, start if at is None else at)
        if at is not None:
            where = consumer.offsets_for_times([where], timeout=20)[0]
        consumer.assign([where])
        got = []
        while len(got) < count:
            message = consumer.poll(20)
            if message is None:
                raise AssertionError(f"timed out after {len(got)} records")
            if message.error():
                raise AssertionError(str(message.error()))
            got.append(
                {
                    "key": message.key(),
                    "value": message.value(),
                    "headers": message.headers() or [],
                    "timestamp": message.timestamp()[1],
                    "offset": message.offset(),
                }
            )
        return got
    finally:
        consumer.close()


def all_reads(topic):
    n = len(VECTORS)
    compare(read(topic, OFFSET_BEGINNING, n), 0)
    compare(read(topic, OFFSET, n - OFFSET), OFFSET)
    compare(read(topic, None, n - TIMED, at=VECTORS[TIMED]["timestamp"]), TIMED)


def cell(codec, acks):
    def test():
        topic = f"{RUN}-confluent-{codec}-{acks}"
        create(topic)
        produce(topic, codec, acks)
        all_reads(topic)

    return test


def idempotent():
    topic = f"{RUN}-confluent-idempotent"
    create(topic)
    produce(topic, "lz4", "all", **{"enable.idempotence": True})
    all_reads(topic)


def await_metadata(what, condition):
    """Waits for a metadata change, which other nodes apply later. A standalone broker must show it at once."""
    wait_until(what, condition, 60 if NODE_COUNT > 1 else 0)


def administration():
    topic = f"{RUN}-confluent-admin"
    create(topic, 2, **{"retention.ms": "3600000"})
    admin.create_partitions([NewPartitions(topic, 4)])[topic].result(20)

    def partition_count():
        listed = admin.list_topics(timeout=20).topics.get(topic)
        return len(listed.partitions) if listed else 0

    await_metadata("the partitions are added", lambda: partition_count() == 4)
    await_leader(topic, lambda: end_offset(topic, 3))
    resource = ConfigResource(ConfigResource.Type.TOPIC, topic)
    config = admin.describe_configs([resource])[resource].result(20)
    if config["retention.ms"].value != "3600000":
        raise AssertionError(f"retention.ms is {config['retention.ms'].value}")
    low, high = Consumer({**secured(), "bootstrap.servers": BOOTSTRAP, "group.id": "unused"}).get_watermark_offsets(
        TopicPartition(topic, 3), timeout=20
    )
    if (low, high) != (0, 0):
        raise AssertionError(f"watermarks {(low, high)}")
    admin.delete_topics([topic])[topic].result(20)
    await_metadata("the topic is no longer listed", lambda: topic not in admin.list_topics(timeout=20).topics)


if __name__ == "__main__":
    if len(sys.argv) > 2 and sys.argv[2] == "read":
        for topic in sys.argv[3:]:
            report(f"confluent reads {topic}", lambda t=topic: compare(read(t, OFFSET_BEGINNING, len(VECTORS)), 0))
        sys.exit(0)
    for codec in CODECS:
        for acks in ACKS:
            report(f"confluent {codec} acks={acks}", cell(codec, acks))
    report("confluent idempotent", idempotent)
    report("confluent admin", administration)
