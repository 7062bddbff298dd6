"""Tests transactions with confluent-kafka (librdkafka) and aiokafka.

The tests for the clients in other languages use the same scenario. A producer runs three transactions (commit,
abort, commit), each of which writes to all partitions and includes a group offset. read_committed must return the
committed records and read_uncommitted all records, in order. Then a second producer with the same transactional ID
starts while the first has an open transaction: the first must be fenced, and its last records must stay invisible.
"""

import asyncio

import aiokafka
from aiokafka.errors import ProducerFenced
from confluent_kafka import Consumer, ConsumerGroupTopicPartitions, KafkaError, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from system.harness.waiting import wait_until

PARTITIONS, EACH = 3, 20


def create(target, topic):
    admin = AdminClient({"bootstrap.servers": target.bootstrap})
    admin.create_topics([NewTopic(topic, PARTITIONS, -1)])[topic].result(20)


def values(word):
    return [f"{word} {i}".encode() for i in range(EACH)]


def read(target, topic, isolation):
    """Returns the values in each partition, up to the end offset visible at this isolation level."""
    config = {"bootstrap.servers": target.bootstrap, "group.id": "unused", "enable.auto.commit": False}
    consumer = Consumer({**config, "isolation.level": isolation, "enable.partition.eof": True})
    got, open_ones = [[] for _ in range(PARTITIONS)], set(range(PARTITIONS))
    consumer.assign([TopicPartition(topic, partition, 0) for partition in range(PARTITIONS)])
    while open_ones:
        message = consumer.poll(20)
        assert message is not None, f"{isolation}: timed out after receiving {got}"
        if message.error() is None:
            got[message.partition()].append(message.value())
        elif message.error().code() == KafkaError._PARTITION_EOF:  # noqa: SLF001 - there is no public alias
            open_ones.discard(message.partition())
        else:
            raise KafkaException(message.error())
    consumer.close()
    return got


def compare(target, topic, isolation, *words):
    wanted = [value for word in words for value in values(word)]
    # EndTxn returns before the markers are written.
    wait_until("all records are visible", lambda: min(map(len, read(target, topic, isolation))) >= len(wanted), 20)
    got = read(target, topic, isolation)
    assert got == [wanted] * PARTITIONS, f"{isolation}: {got}"


def compare_offset(target, topic, offset):
    admin = AdminClient({"bootstrap.servers": target.bootstrap})
    asked = [ConsumerGroupTopicPartitions(topic, [TopicPartition(topic, 0)])]
    [committed] = admin.list_consumer_group_offsets(asked, require_stable=True)[topic].result(20).topic_partitions
    assert committed.offset == offset, f"committed offset is {committed.offset}, expected {offset}"


def confluent(target):
    topic = f"{target.prefix}-confluent-transactions"
    create(target, topic)
    config = {"bootstrap.servers": target.bootstrap, "transactional.id": topic}
    first, second = Producer(config), Producer(config)
    member = Consumer({"bootstrap.servers": target.bootstrap, "group.id": topic})

    def write(producer, word, offset):
        producer.begin_transaction()
        for partition in range(PARTITIONS):
            for value in values(word):
                producer.produce(topic, value, partition=partition)
        producer.send_offsets_to_transaction([TopicPartition(topic, 0, offset)], member.consumer_group_metadata(), 20)
        producer.flush(20)

    first.init_transactions(20)
    write(first, "kept", 5)
    first.commit_transaction(20)
    write(first, "dropped", 9)
    first.abort_transaction(20)
    write(first, "also kept", 7)
    first.commit_transaction(20)
    compare(target, topic, "read_committed", "kept", "also kept")
    compare(target, topic, "read_uncommitted", "kept", "dropped", "also kept")
    write(first, "late", 11)
    second.init_transactions(20)
    try:
        first.commit_transaction(20)
        raise AssertionError("the first producer was not fenced")
    except KafkaException as error:
        assert error.args[0].fatal() and error.args[0].code() == KafkaError._FENCED, error  # noqa: SLF001
    write(second, "last", 8)
    second.commit_transaction(20)
    compare(target, topic, "read_committed", "kept", "also kept", "last")
    compare_offset(target, topic, 8)
    member.close()


async def aio(target):
    topic = f"{target.prefix}-aiokafka-transactions"
    create(target, topic)
    first, second = (
        aiokafka.AIOKafkaProducer(bootstrap_servers=target.bootstrap, transactional_id=topic) for _ in range(2)
    )

    async def write(producer, word, offset):
        await producer.begin_transaction()
        for partition in range(PARTITIONS):
            for value in values(word):
                await producer.send(topic, value, partition=partition)
        await producer.send_offsets_to_transaction({aiokafka.TopicPartition(topic, 0): offset}, topic)
        await producer.flush()

    try:
        await first.start()
        await write(first, "kept", 5)
        await first.commit_transaction()
        await write(first, "dropped", 9)
        await first.abort_transaction()
        await write(first, "also kept", 7)
        await first.commit_transaction()
        compare(target, topic, "read_committed", "kept", "also kept")
        compare(target, topic, "read_uncommitted", "kept", "dropped", "also kept")
        await write(first, "late", 11)
        await second.start()
        try:
            await first.commit_transaction()
            raise AssertionError("the first producer was not fenced")
        except ProducerFenced:
            pass
        await write(second, "last", 8)
        await second.commit_transaction()
        compare(target, topic, "read_committed", "kept", "also kept", "last")
        compare_offset(target, topic, 8)
    finally:
        await second.stop()
        await first.stop()


def check(target, subtests):
    with subtests.test("confluent transactions"):
        confluent(target)
    with subtests.test("aiokafka transactions"):
        asyncio.run(asyncio.wait_for(aio(target), 60))
