"""Tests aiokafka: admin requests, every codec and acks level, and consuming by manual assignment."""

import asyncio
import ssl

from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition
from aiokafka.abc import AbstractTokenProvider
from aiokafka.admin import AIOKafkaAdminClient, NewTopic

from system.clients.vectors import OFFSET, TIMED, VECTORS, compare


class Token(AbstractTokenProvider):
    def __init__(self, file):
        self.file = file

    async def token(self):
        return self.file.read_text()


def connection(target):
    """Returns the arguments with which every aiokafka client connects."""
    options = {"bootstrap_servers": target.bootstrap}
    login = target.credentials
    if not login:
        return options

    tls = ssl.create_default_context(cafile=login.ca)
    options |= {"security_protocol": "SASL_SSL", "ssl_context": tls, "sasl_mechanism": login.mechanism}
    if login.is_oauth:
        return options | {"sasl_oauth_token_provider": Token(login.token_file)}
    return options | {"sasl_plain_username": login.user, "sasl_plain_password": login.password}


async def create(target, topic):
    admin = AIOKafkaAdminClient(**connection(target))
    await admin.start()
    try:
        # aiokafka cannot request the default replication factor.
        brokers = (await admin.describe_cluster())["brokers"]
        await admin.create_topics([NewTopic(topic, 1, len(brokers))])
    finally:
        await admin.close()


async def end_offset(target, topic):
    where = TopicPartition(topic, 0)
    async with AIOKafkaConsumer(**connection(target)) as consumer:
        consumer.assign([where])
        return (await consumer.end_offsets([where]))[where]


async def produce(target, topic, codec, acks):
    producer = AIOKafkaProducer(
        **connection(target),
        compression_type=None if codec == "none" else codec,
        acks=acks if acks == "all" else int(acks),
    )
    await producer.start()
    try:
        for v in VECTORS:
            await producer.send(
                topic,
                key=v["key"],
                value=v["value"],
                headers=v["headers"],
                timestamp_ms=v["timestamp"],
                partition=0,
            )
        await producer.flush()
    finally:
        await producer.stop()


async def read(target, topic, count, offset=None, time=None):
    consumer = AIOKafkaConsumer(**connection(target), enable_auto_commit=False, check_crcs=True)
    await consumer.start()
    try:
        where = TopicPartition(topic, 0)
        consumer.assign([where])
        if time is not None:
            offset = (await consumer.offsets_for_times({where: time}))[where].offset
        if offset is None:
            await consumer.seek_to_beginning(where)
        else:
            consumer.seek(where, offset)
        got = []
        while len(got) < count:
            m = await asyncio.wait_for(consumer.getone(), 20)
            got.append(
                {
                    "key": m.key,
                    "value": m.value,
                    "headers": list(m.headers),
                    "timestamp": m.timestamp,
                    "offset": m.offset,
                }
            )
        return got
    finally:
        await consumer.stop()


async def cell(target, codec, acks):
    topic = f"{target.prefix}-aiokafka-{codec}-{acks}"
    n = len(VECTORS)
    await create(target, topic)
    await asyncio.to_thread(target.await_leader, topic, lambda: asyncio.run(end_offset(target, topic)))
    await produce(target, topic, codec, acks)
    compare(await read(target, topic, n), 0)
    compare(await read(target, topic, n - OFFSET, offset=OFFSET), OFFSET)
    compare(await read(target, topic, n - TIMED, time=VECTORS[TIMED]["timestamp"]), TIMED)


def check(target, subtests):
    for codec, acks in target.cells():
        with subtests.test(f"aiokafka {codec} acks={acks}"):
            asyncio.run(cell(target, codec, acks))
