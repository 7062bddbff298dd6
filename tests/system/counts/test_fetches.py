"""Counts what fetches cost when their topic has many partitions or shards (docs/scaling.md).

librdkafka has no fetch sessions, so each of its fetches lists every partition. The consumers have default settings.
"""

import contextlib
import json
import re
import subprocess
import time

import pytest
from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from system.counts.test_shards import Counted
from system.harness.installation import CLASSPATH, JAVA
from system.harness.waiting import wait_until

pytestmark = pytest.mark.timeout(600)


@contextlib.contextmanager
def started(work, shards, engine):
    with Counted(work, shards, engine=engine, memory=f"{128 * shards}MiB") as broker:
        broker.wait_until_started()
        yield broker


def create_on_all_shards(broker, shards, partitions):
    admin = AdminClient({"bootstrap.servers": broker.bootstrap})
    admin.create_topics([NewTopic("t", partitions, config={"shard.width": str(shards)})])["t"].result(60)


def consumer_of(broker, partitions, **config):
    consumer = Consumer({"bootstrap.servers": broker.bootstrap, "group.id": "g", **config})
    consumer.assign([TopicPartition("t", partition, OFFSET_BEGINNING) for partition in range(partitions)])
    return contextlib.closing(consumer)


def disk_bytes_read(broker):
    """Returns the bytes that the broker has read from the disk, apart from those of the background scrub."""
    total = int(re.search(r"^read_bytes: (\d+)", (broker.proc / "io").read_text(), re.M)[1])
    return total - broker.counter("scrubbed_bytes")


# The usual limit of 8 MiB of locked memory is enough for only 32 shards on Glommio.
@pytest.mark.parametrize(("engine", "shards"), [("glommio", 32), ("uring", 64), ("epoll", 64)])
def test_empty_fetch_of_1000_partitions_takes_under_4_messages(work, engine, shards):
    partitions = 1000
    # The fetches so far and the partitions that they list, from each report of the client's statistics.
    reports = []

    def record_statistics(text):
        statistics = json.loads(text)
        fetches = sum(node["req"].get("Fetch", 0) for node in statistics["brokers"].values())
        states = statistics["topics"].get("t", {}).get("partitions", {}).values()
        reports.append((fetches, sum(state["fetch_state"] == "active" for state in states)))

    with started(work, shards, engine) as broker:
        create_on_all_shards(broker, shards, partitions)
        with consumer_of(broker, partitions, stats_cb=record_statistics, **{"statistics.interval.ms": 250}) as consumer:

            def wait_for_fetches(count):
                """Waits until the client has sent `count` more fetches of all partitions."""

                def fetches_so_far():
                    assert consumer.poll(0.1) is None
                    return reports and reports[-1][1] == partitions and reports[-1][0]

                first = wait_until("all partitions are fetched", fetches_so_far)
                wait_until(f"{count} more fetches are sent", lambda: fetches_so_far() >= first + count)

            wait_for_fetches(3)
            before = broker.counter("mesh_messages")
            fetches = 10
            wait_for_fetches(fetches)
            messages = (broker.counter("mesh_messages") - before) / fetches
        broker.kill()

    print(f"\n{engine}: {messages:.1f} messages per empty fetch")
    assert before > 0
    assert messages < 4


@pytest.mark.parametrize("engine", ["glommio", "uring"])
def test_backlog_of_500_partitions_is_read_once_and_not_copied(work, engine):
    shards, partitions = 16, 500
    # Each partition has more than the 1 MiB that one fetch takes from it.
    records, value = 150, b"x" * 10_000

    with started(work, shards, engine) as broker:
        create_on_all_shards(broker, shards, partitions)
        producer = Producer({"bootstrap.servers": broker.bootstrap, "batch.size": 100_000})
        for partition in range(partitions):
            for _ in range(records):
                producer.produce("t", value, partition=partition)
            if partition % 50 == 49:
                assert producer.flush(120) == 0
        del producer

    # After a restart, only the few records that are replayed from the WAL are in memory.
    with started(work, shards, engine) as broker:
        before = disk_bytes_read(broker)
        delivered, deadline = 0, time.monotonic() + 300
        with consumer_of(broker, partitions) as consumer:
            while delivered < partitions * records * len(value):
                assert time.monotonic() < deadline, f"only {delivered} bytes were delivered"
                for message in consumer.consume(1000, 0.1):
                    assert message.error() is None
                    delivered += len(message)
        read = (disk_bytes_read(broker) - before) / delivered
        copied = broker.counter("fetch_bytes_copied") / delivered
        broker.kill()

    print(f"\n{engine}: {read:.3f} bytes read and {copied:.3f} copied per byte delivered")
    assert 0.8 <= read <= 1.1
    assert copied <= 0.1


def test_java_consumer_reads_a_backlog_of_96_partitions_once(work):
    partitions, records, value = 96, 400, b"x" * 10_000

    with Counted(work, 1, engine="glommio", memory="256MiB") as broker:
        broker.wait_until_started()
        create_on_all_shards(broker, 1, partitions)
        producer = Producer({"bootstrap.servers": broker.bootstrap, "batch.size": 100_000})
        for partition in range(partitions):
            for _ in range(records):
                producer.produce("t", value, partition=partition)
        assert producer.flush(120) == 0
        del producer

    with Counted(work, 1, engine="glommio", memory="256MiB") as broker:
        broker.wait_until_started()
        before = disk_bytes_read(broker)
        tool = [*JAVA, "-cp", CLASSPATH, "org.apache.kafka.tools.ConsumerPerformance"]
        words = ["--bootstrap-server", broker.bootstrap, "--topic", "t", "--messages", str(partitions * records)]
        subprocess.run([*tool, *words, "--timeout", "60000"], check=True, timeout=300)
        read = (disk_bytes_read(broker) - before) / (partitions * records * len(value))
        broker.kill()

    print(f"\n{read:.3f} bytes read per byte delivered")
    assert 0.9 <= read <= 1.1
