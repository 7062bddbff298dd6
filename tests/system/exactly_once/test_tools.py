"""Runs Kafka's tools against open transactions and against the transaction coordinator's log."""

import base64
import json
import re
import uuid

from confluent_kafka import KafkaError, KafkaException, Producer, TopicCollection

TOPIC = "inspected"
LOG = "__transaction_state"
ONGOING, COMPLETE_COMMIT, COMPLETE_ABORT = 1, 4, 5


def producer_of(broker, name):
    producer = Producer({"bootstrap.servers": broker.bootstrap, "transactional.id": name, "log_level": 0})
    producer.init_transactions(20)
    return producer


def write(producer, value):
    producer.begin_transaction()
    producer.produce(TOPIC, value, partition=0)
    assert producer.flush(20) == 0


def test_kafka_transactions_tool(broker, applications):
    """Runs each kafka-transactions command and expects the same output as with Apache Kafka."""

    def rows(*words):
        """Runs the tool and returns its table rows, without the header and with cells stripped."""
        output = applications.tool("TransactionsCommand", "--bootstrap-server", broker.bootstrap, *words)
        return [[cell.strip() for cell in line.split("\t")] for line in output.splitlines()[1:]]

    where = ["--topic", TOPIC, "--partition", 0]
    broker.topic(name=TOPIC)
    stuck, ended = producer_of(broker, "stuck"), producer_of(broker, "ended")
    write(ended, "first")
    ended.commit_transaction(20)
    write(stuck, "never shown")
    listed = {row[0]: row[3] for row in rows("list")}
    assert listed == {"stuck": "Ongoing", "ended": "CompleteCommit"}, listed
    [described] = rows("describe", "--transactional-id", "stuck")
    assert described[4] == "Ongoing" and described[8] == f"{TOPIC}-0", described
    starts = {row[0]: row[5] for row in rows("describe-producers", *where)}
    # The first transaction occupies offsets 0 and 1: one record and its marker.
    assert starts.pop(described[2]) == "2" and set(starts.values()) == {"None"}, starts
    assert rows("find-hanging", "--topic", TOPIC, "--max-transaction-timeout", 0) == [], (
        "a transaction known to its coordinator is not hanging"
    )
    rows("abort", *where, "--start-offset", 2)
    assert {row[5] for row in rows("describe-producers", *where)} == {"None"}
    rows("forceTerminateTransaction", "--transactionalId", "stuck")
    [described] = rows("describe", "--transactional-id", "stuck")
    assert described[4] == "Empty", described
    try:
        stuck.commit_transaction(20)
        raise AssertionError("the producer was not fenced")
    except KafkaException as error:
        assert error.args[0].code() == KafkaError._FENCED, error  # noqa: SLF001 - there is no public alias
    applications.end(TOPIC, 1)
    shown = [message.value() for messages in applications.read(TOPIC, 1) for message in messages]
    assert shown == [b"first"], shown


def test_dump_log_segments(broker, applications):
    """Runs DumpLogSegments on __transaction_state, whose segments are complete after a clean shutdown."""
    broker.topic(name=TOPIC)
    for name, ends in (("commits", "commit_transaction"), ("aborts", "abort_transaction")):
        producer = producer_of(broker, name)
        write(producer, name)
        getattr(producer, ends)(20)
    write(producer_of(broker, "open"), "open")
    topics = broker.admin.describe_topics(TopicCollection([LOG]), request_timeout=20)
    topic = uuid.UUID(bytes=base64.urlsafe_b64decode(f"{topics[LOG].result(20).topic_id}=="))
    broker.node.stop()
    segments = (broker.node.data / str(topic)).glob("*/*.log")
    output = applications.tool("DumpLogSegments", "--transaction-log-decoder", "--files", ",".join(map(str, segments)))
    batches = re.findall(r"isvalid: (\w+)", output)
    assert batches and set(batches) == {"true"}, output
    states = {}
    for key, payload in re.findall(r" key: (\{.*?\}) payload: (\{.*\})$", output, re.MULTILINE):
        states[json.loads(key)["data"]["transactionalId"]] = json.loads(payload)["data"]["transactionStatus"]
    assert states == {"commits": COMPLETE_COMMIT, "aborts": COMPLETE_ABORT, "open": ONGOING}, states
    print(f"{len(batches)} batches")
