"""Tests confluent-kafka (librdkafka): admin requests, every codec and acks level, and manual assignment."""

from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, ConfigResource, NewPartitions, NewTopic, OffsetSpec

from system.clients.vectors import OFFSET, TIMED, VECTORS, compare
from system.harness.waiting import wait_until


def connection(target):
    return {**target.librdkafka_security(), "bootstrap.servers": target.bootstrap}


def admin_client(target):
    admin = AdminClient(connection(target))
    if target.credentials and target.credentials.is_oauth:
        admin.poll(1)  # triggers the OAuth token callback
    return admin


def end_offset(target, topic, partition):
    # A new client each time, because librdkafka caches that a topic is unknown.
    client = AdminClient(connection(target))
    (listed,) = client.list_offsets({TopicPartition(topic, partition): OffsetSpec.latest()}).values()
    return listed.result(20).offset


def create(target, topic, partitions=1, **config):
    admin = admin_client(target)
    created = admin.create_topics([NewTopic(topic, partitions, -1, config=config)])
    created[topic].result(20)
    target.await_leader(topic, lambda: end_offset(target, topic, 0))


def produce(target, topic, codec, acks, **more):
    config = {**connection(target), "compression.codec": codec, "acks": acks, "linger.ms": 5}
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


def read(target, topic, start, count, partition=0, at=None):
    consumer = Consumer(
        {
            **connection(target),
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


def all_reads(target, topic):
    n = len(VECTORS)
    compare(read(target, topic, OFFSET_BEGINNING, n), 0)
    compare(read(target, topic, OFFSET, n - OFFSET), OFFSET)
    compare(read(target, topic, None, n - TIMED, at=VECTORS[TIMED]["timestamp"]), TIMED)


def cell(target, codec, acks):
    topic = f"{target.prefix}-confluent-{codec}-{acks}"
    create(target, topic)
    produce(target, topic, codec, acks)
    all_reads(target, topic)


def idempotent(target):
    topic = f"{target.prefix}-confluent-idempotent"
    create(target, topic)
    produce(target, topic, "lz4", "all", **{"enable.idempotence": True})
    all_reads(target, topic)


def await_metadata(target, what, condition):
    """Waits for a metadata change, which other nodes apply later. A standalone broker must show it at once."""
    wait_until(what, condition, 60 if target.node_count > 1 else 0)


def administration(target):
    topic = f"{target.prefix}-confluent-admin"
    create(target, topic, 2, **{"retention.ms": "3600000"})
    admin = admin_client(target)
    admin.create_partitions([NewPartitions(topic, 4)])[topic].result(20)

    def partition_count():
        listed = admin.list_topics(timeout=20).topics.get(topic)
        return len(listed.partitions) if listed else 0

    await_metadata(target, "the partitions are added", lambda: partition_count() == 4)
    target.await_leader(topic, lambda: end_offset(target, topic, 3))
    resource = ConfigResource(ConfigResource.Type.TOPIC, topic)
    config = admin.describe_configs([resource])[resource].result(20)
    if config["retention.ms"].value != "3600000":
        raise AssertionError(f"retention.ms is {config['retention.ms'].value}")
    low, high = Consumer({**connection(target), "group.id": "unused"}).get_watermark_offsets(
        TopicPartition(topic, 3), timeout=20
    )
    if (low, high) != (0, 0):
        raise AssertionError(f"watermarks {(low, high)}")
    admin.delete_topics([topic])[topic].result(20)
    await_metadata(target, "the topic is no longer listed", lambda: topic not in admin.list_topics(timeout=20).topics)


def check(target, subtests):
    for codec, acks in target.cells():
        with subtests.test(f"confluent {codec} acks={acks}"):
            cell(target, codec, acks)
    with subtests.test("confluent idempotent"):
        idempotent(target)
    with subtests.test("confluent admin"):
        administration(target)
