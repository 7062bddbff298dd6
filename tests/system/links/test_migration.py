"""Applications move between clusters of three nodes, with leader changes in between, and see every record once."""

import contextlib
import itertools
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest
from confluent_kafka import Consumer, KafkaError, TopicPartition

from system.harness.cluster import Cluster
from system.harness.kafka import KafkaCluster
from system.harness.process import TIMEOUT_S
from system.links.commands import links, mirror

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]

PARTITIONS = 6
TOPICS = "orders,invoices"


class Applications:
    """A producer of `orders`, a transactional application that copies them to `invoices`, and a group that reads those."""

    def __init__(self):
        self.numbers, self.acknowledged, self.invoiced, self.seen = itertools.count(), [], 0, []
        self.is_cancelled = False

    def order(self, side, count=None):
        """Produces `count` records, or until the topic is read-only."""
        producer, errors = side.producer(), []
        producer.list_topics("orders", TIMEOUT_S)

        def on_delivery(error, message):
            errors.append(error.code()) if error else self.acknowledged.append(int(message.value()))

        for number in itertools.islice(self.numbers, count):
            producer.produce("orders", str(number), partition=number % PARTITIONS, on_delivery=on_delivery)
            if count is None and (producer.flush(TIMEOUT_S) or errors or self.is_cancelled):
                break
        assert producer.flush(TIMEOUT_S) == 0 and errors == ([] if count else [KafkaError.POLICY_VIOLATION])

    @contextlib.contextmanager
    def consume(self, side, group, topic, count):
        """Yields a member of a group, its next `count` values, and the offsets to commit."""
        config = {
            "bootstrap.servers": side.bootstrap,
            "group.id": group,
            "auto.offset.reset": "earliest",
            "enable.auto.commit": False,
            "log_level": 0,
        }
        with contextlib.closing(Consumer(config)) as consumer:
            consumer.subscribe([topic])
            messages = []
            side.wait(
                f"{group} has read {count} records",
                lambda: messages.extend(consumer.consume(count - len(messages), 1)) or len(messages) == count,
            )
            last = {each.partition(): each for each in messages}
            offsets = [
                TopicPartition(topic, index, each.offset() + 1, leader_epoch=each.leader_epoch())
                for index, each in last.items()
            ]
            yield consumer, [each.value() for each in messages], offsets

    def process(self, side, backlog):
        """Runs both groups until each has `backlog` records left."""
        producer = side.producer({"transactional.id": "billing"})
        producer.init_transactions(TIMEOUT_S)
        with self.consume(side, "billing", "orders", len(self.acknowledged) - self.invoiced - backlog) as (
            consumer,
            values,
            offsets,
        ):
            for end_transaction in (producer.abort_transaction, producer.commit_transaction):
                producer.begin_transaction()
                for value in values:
                    producer.produce("invoices", value, value)
                assert producer.flush(TIMEOUT_S) == 0
                producer.send_offsets_to_transaction(offsets, consumer.consumer_group_metadata(), TIMEOUT_S)
                end_transaction(TIMEOUT_S)
            self.invoiced += len(values)
        with self.consume(side, "audit", "invoices", self.invoiced - len(self.seen) - backlog) as (
            consumer,
            values,
            offsets,
        ):
            consumer.commit(offsets=offsets, asynchronous=False)
            self.seen += map(int, values)
        assert len(set(self.seen)) == len(self.seen)

    def run(self, side, backlog=100):
        self.order(side, 600)
        self.process(side, backlog)
        side.say(f"{len(self.seen)} records were seen, the last on {side.work.name}")


@contextlib.contextmanager
def killed(cluster, node):
    node.kill()
    cluster.wait(
        "its partitions have new leaders",
        lambda: all(each["leader_id"] not in (node.id, -1) for each in cluster.running()[0].partitions().values()),
    )
    yield
    node.start()
    cluster.wait_until_replicated()


def create_topics(side):
    for name in TOPICS.split(","):
        side.topic(PARTITIONS, name=name)


def migrate_from_kafka(kafka, east, applications):
    create_topics(kafka)
    applications.run(kafka)
    assert len(mirror(east, kafka, "--dry-run", topics=TOPICS, link="old")) == 2
    mirror(east, kafka, topics=TOPICS, link="old")
    leader = kafka.nodes[kafka.admin.list_topics(timeout=TIMEOUT_S).topics["orders"].partitions[0].leader]
    leader.process.send_signal(signal.SIGTERM)
    leader.wait_for_exit()
    with killed(east, east.leader("orders", 0)):
        applications.run(kafka)
    links(east, "switchover", link="old", says="does not mirror this cluster")
    assert {(row["status"], row["lag"]) for row in links(east, "verify", link="old")} == {("equal", 0)}
    links(east, "delete", "-y", link="old")
    for node in kafka.processes:
        node.kill()


def switch_while_producing(destination, source, applications):
    with ThreadPoolExecutor() as pool:
        before = len(applications.acknowledged)
        ordering = pool.submit(applications.order, source)
        try:
            source.wait("the producer is running", lambda: len(applications.acknowledged) > before)
            links(destination, "switchover", says="the source now mirrors")
        except BaseException:
            applications.is_cancelled = True
            raise
        ordering.result()


@pytest.mark.parametrize("origin", ["tailwater", pytest.param("kafka", marks=pytest.mark.kafka)])
def test_applications_migrate_switch_over_and_return(new, origin):
    applications, east = Applications(), new("east", Cluster).start()
    if origin == "kafka":
        migrate_from_kafka(new("kafka", KafkaCluster).start(), east, applications)
    else:
        create_topics(east)
    applications.run(east)
    west = new("west", Cluster).start()
    mirror(west, east, topics=TOPICS)
    with killed(east, east.leader("invoices", 0)), killed(west, west.controller()):
        applications.run(east)
    switch_while_producing(west, east, applications)
    applications.run(west)
    with killed(west, west.leader("orders", 0)), killed(east, east.leader("orders", 0)):
        applications.run(west)
        switch_while_producing(east, west, applications)
    with killed(east, east.leader("invoices", 0)):
        applications.run(east, backlog=0)
    expected = sorted(applications.acknowledged)
    assert sorted(applications.seen) == expected
    west.wait("the mirrors have caught up", lambda: all(row["lag"] == 0 for row in links(west, "verify")))
    for side, topic in itertools.product((east, west), TOPICS.split(",")):
        assert (
            sorted(int(each.value()) for index in range(PARTITIONS) for each in side.consume(topic, index)) == expected
        )
        assert all(len(each["replica_nodes"]) == 3 for each in side.nodes[1].partitions(topic).values())
