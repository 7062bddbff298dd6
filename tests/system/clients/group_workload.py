"""A background producer that runs while the groups of a test consume, and what the test asks their broker."""

import threading
import time

from confluent_kafka import (
    ConsumerGroupTopicPartitions,
    ConsumerGroupType,
    KafkaError,
    KafkaException,
    Producer,
    TopicPartition,
)
from confluent_kafka.admin import AdminClient

from system.harness.group import PARTITIONS, Group
from system.harness.members import clients
from system.harness.waiting import wait_until

KINDS = {ConsumerGroupType.CLASSIC: "Classic", ConsumerGroupType.CONSUMER: "Consumer"}


class Workload:
    """The groups and the producer of one test. It starts `broker`, and records results with the fixture `report`."""

    def __init__(self, broker, report, consumer_session_ms, *flags):
        self.broker = broker
        self.report = report
        self.acknowledged = {}  # topic -> {(partition, offset): value}
        self.errors = []
        self.sending = threading.Event()
        self.sender = None

        broker.configure(
            {"group.consumer.session.timeout.ms": consumer_session_ms, "group.consumer.heartbeat.interval.ms": 500}
        )
        broker.start(*flags)
        broker.cleanup.callback(self.sending.clear)
        self._connect()

    def _connect(self):
        self.admin = AdminClient(
            {"bootstrap.servers": self.broker.bootstrap, "reconnect.backoff.max.ms": 500, "log_level": 2}
        )

    def restart_broker(self):
        self.broker.restart()
        # Use a new admin client, because the requests that were pending when the broker died are lost.
        self._connect()

    def add_groups(self, prefix, protocols):
        """Returns a `Group` without members, and with its own topic, for each protocol of each client."""
        known = clients(self.broker.bootstrap)
        groups = []
        for name, own_protocols in protocols.items():
            for protocol in own_protocols:
                topic = self.broker.topic(PARTITIONS, name=f"{prefix}-{name}-{protocol}")
                group = Group(known[name], protocol, topic, self.broker.work / "members.log")
                self.broker.cleanup.callback(group.kill_members)
                groups.append(group)
        return groups

    def produce(self, topics):
        """Starts producing ten records per second to every partition, until `stop_producing` is called."""
        self.acknowledged.update({topic: {} for topic in topics})
        self.sending.set()
        self.sender = threading.Thread(target=self._send, args=(topics,), daemon=True)
        self.sender.start()

    def stop_producing(self):
        """Stops the producer. Raises unless every record sent was acknowledged."""
        self.sending.clear()
        self.sender.join(90)
        if self.sender.is_alive() or self.errors:
            raise AssertionError(f"the producer failed: {self.errors[:2]}")

    def _send(self, topics):
        config = {
            "bootstrap.servers": self.broker.bootstrap,
            "enable.idempotence": True,
            "reconnect.backoff.max.ms": 500,
        }
        producer = Producer({**config, "linger.ms": 5, "message.timeout.ms": 60_000, "log_level": 2})

        def delivered(error, message):
            if error is not None:
                self.errors.append(error)
            else:
                where = message.partition(), message.offset()
                self.acknowledged[message.topic()][where] = message.value().decode()

        number = 0
        while self.sending.is_set():
            for topic in topics:
                for partition in range(PARTITIONS):
                    value = f"{topic}-{partition}-{number}"
                    producer.produce(topic, value.encode(), partition=partition, on_delivery=delivered)
            number += 1
            until = time.monotonic() + 0.1
            while (left := until - time.monotonic()) > 0:
                producer.poll(left)
        if producer.flush(60):
            self.errors.append("some records were never acknowledged")

    def end_offsets(self, topic):
        """Returns the offset after the last acknowledged record, by partition."""
        return {partition: offset + 1 for partition, offset in sorted(self.acknowledged[topic].copy())}

    def committed(self, group, topic):
        """Returns the group's committed offsets on the broker, by partition."""
        wanted = [TopicPartition(topic, each) for each in range(PARTITIONS)]

        def partitions():
            asked = self.admin.list_consumer_group_offsets([ConsumerGroupTopicPartitions(group, wanted)])
            try:
                return asked[group].result(20).topic_partitions
            except KafkaException as error:
                # After a restart, the coordinator returns this error until it has loaded the groups.
                if error.args[0].code() != KafkaError.COORDINATOR_LOAD_IN_PROGRESS:
                    raise
                return None

        found = wait_until(f"the coordinator has loaded {group}", partitions, 30)
        return {each.partition: each.offset for each in found if each.offset >= 0}

    def reset(self, group, topic, offset):
        wanted = [TopicPartition(topic, partition, offset) for partition in range(PARTITIONS)]
        self.admin.alter_consumer_group_offsets([ConsumerGroupTopicPartitions(group, wanted)])[group].result(20)

    def describe(self, group, topic):
        """Returns the group's type and its committed offsets by partition."""
        listed = self.admin.list_consumer_groups().result(20).valid
        kinds = [KINDS.get(each.type, str(each.type)) for each in listed if each.group_id == group]
        return kinds[0] if kinds else None, self.committed(group, topic)
