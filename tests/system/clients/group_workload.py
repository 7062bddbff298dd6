"""The broker under test, and a background producer that runs while the groups consume."""
import sys
import threading
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "python"))
import brokers  # noqa: E402
from confluent_kafka import ConsumerGroupTopicPartitions, KafkaError, KafkaException, Producer, TopicPartition  # noqa: E402
from confluent_kafka.admin import AdminClient, NewTopic  # noqa: E402
from waiting import wait_until  # noqa: E402

from lane import PARTITIONS  # noqa: E402


class TestBroker:
    def __init__(self, work, consumer_session_ms, flags=()):
        self.work = Path(work)
        self.work.mkdir(parents=True)
        self.flags = [
            *("--set", f"group.consumer.session.timeout.ms={consumer_session_ms}"),
            *("--set", "group.consumer.heartbeat.interval.ms=500"),
            *("--wal-size", "64MiB"),
            *flags,
        ]
        self.port = brokers.free_port()
        self.log = open(self.work / "broker.log", "ab")
        self.start()
        self.acknowledged = {}  # topic -> {(partition, offset): value}
        self.errors = []
        self.sending = threading.Event()
        self.sender = None

    def start(self):
        self.broker, self.address = brokers.start_ours(self.work, self.flags, self.port, self.log)
        brokers.wait_port(self.broker, self.address)
        # Use a new admin client after each restart, because requests pending when the broker died are lost.
        self.admin = AdminClient({"bootstrap.servers": self.address, "reconnect.backoff.max.ms": 500, "log_level": 2})

    def kill(self):
        self.broker.kill()
        self.broker.wait()

    def topics(self, names, partitions=PARTITIONS):
        for future in self.admin.create_topics([NewTopic(name, partitions, 1) for name in names]).values():
            future.result(20)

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
        config = {"bootstrap.servers": self.address, "enable.idempotence": True, "reconnect.backoff.max.ms": 500}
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

    def close(self):
        self.sending.clear()
        self.kill()
        self.log.close()
