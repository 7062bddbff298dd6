"""Producers get past a partition that has reached `max.partition.bytes`, once there is room again."""

import os

import pytest
from confluent_kafka import KafkaException

pytestmark = [pytest.mark.slow, pytest.mark.brokers("cluster")]
LIMIT = {"max.partition.bytes": "200000"}


@pytest.fixture(scope="module")
def broker(unstarted_broker):
    return unstarted_broker.configure({"log.retention.check.interval.ms": 200, "log.cleaner.backoff.ms": 200}).start()


def send(producer, topic):
    """Sends a tenth of the limit, and returns the name of the error, if any."""
    errors = []
    producer.produce(
        topic, os.urandom(20_000), b"key", on_delivery=lambda error, _: errors.append(error and error.name())
    )
    assert producer.flush(120) == 0
    return errors[0]


def fill(producer, topic):
    assert [send(producer, topic) for _ in range(11)] == [None] * 10 + ["POLICY_VIOLATION"]


@pytest.mark.parametrize("remedy", ["deletion", "compaction"])
def test_removing_older_records_makes_room(broker, remedy):
    fill(producer := broker.producer(), topic := broker.topic(configs=LIMIT))
    if remedy == "deletion":
        broker.delete_records(topic, 5)
    else:
        broker.command("configs", "set", "--topic", topic, "cleanup.policy=compact", "-y")
    broker.wait("a record is accepted", lambda: send(producer, topic) is None)


def test_transactional_producer_aborts_and_continues(broker):
    def commits():
        producer.begin_transaction()
        send(producer, topic)
        try:
            producer.commit_transaction(120)
        except KafkaException as error:
            assert error.args[0].txn_requires_abort()
            producer.abort_transaction(120)
            return False
        return True

    fill(broker.producer(), topic := broker.topic(configs=LIMIT))
    producer = broker.producer({"transactional.id": topic})
    producer.init_transactions(120)
    assert not commits()
    broker.command("configs", "set", "--topic", topic, "max.partition.bytes=-1")
    broker.wait("a transaction commits", commits)
    broker.wait("its record is readable", lambda: len(broker.consume(topic)) == 11)
