"""Writes and checks records whose contents follow from their partition and offset, so that gigabytes need no memory."""

import contextlib
import random
import time

from confluent_kafka import Consumer, KafkaError, Producer, TopicPartition

from system.harness.process import TIMEOUT_S

# A string that is part of every key, value and header.
MARKER = b"plaintext-marker-5f0c1e"
VALUE_BYTES = 20_000
NOISE = random.Random(0).randbytes(1 << 20)
FIRST_TIMESTAMP_MS = int(time.time() * 1000) - 3_600_000
CLIENT = {"log_level": 0, "reconnect.backoff.max.ms": 500}


def record(partition, offset):
    """Returns the key, value, headers and timestamp of a record."""
    start = (offset * 7919 + partition * 104_729) % (len(NOISE) - VALUE_BYTES)
    key = b"%b %d %d" % (MARKER, partition, offset)
    return key, MARKER + NOISE[start : start + VALUE_BYTES], [("header", key)], FIRST_TIMESTAMP_MS + offset


def new_producer(bootstrap, config=None):
    limits = {"batch.size": 250_000, "queue.buffering.max.kbytes": 32_000}
    return Producer({**CLIENT, "bootstrap.servers": bootstrap, "enable.idempotence": True, **limits, **(config or {})})


def consume(bootstrap, topic, starts, isolation="read_committed"):
    """Yields a topic's records from the given offset of each partition to its end."""
    config = {
        "bootstrap.servers": bootstrap,
        "group.id": "unused",
        "enable.auto.commit": False,
        "isolation.level": isolation,
    }
    strict = {"check.crcs": True, "auto.offset.reset": "error", "enable.partition.eof": True}
    with contextlib.closing(
        Consumer({**CLIENT, **config, **strict, "fetch.wait.max.ms": 50, "fetch.queue.backoff.ms": 10})
    ) as consumer:
        consumer.assign([TopicPartition(topic, *start) for start in enumerate(starts)])
        unfinished = set(range(len(starts)))
        while unfinished:
            message = consumer.poll(TIMEOUT_S)
            assert message is not None, f"timed out reading the partitions {unfinished} of {topic}"
            if message.error():
                assert message.error().code() == KafkaError._PARTITION_EOF, f"reading {topic}: {message.error()}"
                unfinished.discard(message.partition())
            else:
                yield message


def write_transactions(deployment):
    """Writes transactions that span segments to `payments`, and aborts every other one. Returns all keys, and the committed ones."""
    producer = new_producer(deployment.bootstrap, {"transactional.id": "payments"})
    producer.init_transactions(TIMEOUT_S)
    written, committed = [], []
    for is_committed in (False, True, False, True):
        producer.begin_transaction()
        for _ in range(35):
            key, value, *_ = record(0, len(written))
            producer.produce("payments", value, key)
            written.append(key)
            committed += [key] * is_committed
        producer.flush(TIMEOUT_S)
        (producer.commit_transaction if is_committed else producer.abort_transaction)(TIMEOUT_S)
    return written, committed


class Sequence:
    """The only producer of a topic. `ends` has the next offset of each partition."""

    def __init__(self, bootstrap, topic, ends):
        self.bootstrap, self.topic, self.ends, self.errors = bootstrap, topic, list(ends), []
        errors = self.errors
        self.producer = new_producer(bootstrap, {"on_delivery": lambda error, _: error and errors.append(error)})

    def send(self, megabytes):
        """Sends records to all partitions, without waiting for the last acknowledgements."""
        for _ in range(max(1, int(megabytes * 1e6 / VALUE_BYTES / len(self.ends)))):
            for partition, offset in enumerate(self.ends):
                key, value, headers, timestamp = record(partition, offset)
                while len(self.producer) >= 1000:
                    self.producer.poll(0.1)
                self.producer.produce(self.topic, value, key, partition, headers=headers, timestamp=timestamp)
                self.ends[partition] += 1

    def write(self, megabytes):
        self.send(megabytes)
        assert self.producer.flush(TIMEOUT_S) == 0 and not self.errors, (
            f"producing to {self.topic} failed: {self.errors[:1]}"
        )

    def check(self, starts=None, bootstrap=None):
        """Checks that the topic has exactly the expected records, byte for byte, from `starts` on."""
        positions = list(starts or [0] * len(self.ends))
        for message in consume(bootstrap or self.bootstrap, self.topic, list(positions)):
            partition, offset = message.partition(), message.offset()
            assert offset == positions[partition], (
                f"{self.topic}-{partition} has offset {offset} instead of {positions[partition]}"
            )
            found = message.key(), message.value(), message.headers(), message.timestamp()[1]
            assert found == record(partition, offset), f"{self.topic}-{partition} has {found!r:.200} at offset {offset}"
            positions[partition] += 1
        assert positions == self.ends, f"{self.topic} ends at {positions} instead of {self.ends}"


class CompactedTopic:
    """A compacted topic with one partition, and the latest value of each key."""

    def __init__(self, deployment, topic):
        deployment.create(topic, 1, {"cleanup.policy": "compact", "min.cleanable.dirty.ratio": 0.01})
        self.deployment, self.topic, self.latest, self.end = deployment, topic, {}, 0

    def write(self, count):
        """Overwrites ten keys in turn. Every seventh record is a tombstone."""
        producer = new_producer(self.deployment.bootstrap)
        for offset in range(self.end, self.end + count):
            key = b"%b %d" % (MARKER, offset % 10)
            self.latest[key] = record(0, offset)[1] if offset % 7 else None
            producer.produce(self.topic, self.latest[key], key)
        assert producer.flush(TIMEOUT_S) == 0
        self.end += count

    def check(self, bootstrap=None):
        """Checks the latest values, and returns the number of records."""
        found = [(it.key(), it.value()) for it in consume(bootstrap or self.deployment.bootstrap, self.topic, [0])]
        assert dict(found) == self.latest, f"{self.topic} has other values than were written last"
        return len(found)
