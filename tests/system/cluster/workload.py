"""The applications that run during a scenario, and the checks of their results.

Three producers (Java, librdkafka and franz-go) write `NAME NUMBER` to every partition of one topic, with consecutive
numbers, idempotently and with acks=all. Each prints `A PARTITION OFFSET VALUE` for an acknowledged record and `E TEXT`
for a failed one, and flushes and exits on SIGTERM. The topic is read by a classic group and a consumer group, each with
a member of every client, by a transactional copy, and by a Kafka Streams word count with exactly_once_v2.
"""

import subprocess
import sys
import threading
from collections import Counter

from confluent_kafka import Consumer, TopicPartition

from system import TESTS
from system.harness.group import PARTITIONS, Group
from system.harness.installation import CLASSPATH, JAVA, SCRATCH
from system.harness.members import Client, clients
from system.harness.process import TIMEOUT_S

EVENTS, COPIED, COUNTS = "events", "copied", "counts"
PRODUCERS = {
    "java": [*JAVA, "-cp", CLASSPATH, "Sequence"],
    "librdkafka": [sys.executable, TESTS / "clients/python/sequence.py"],
    "franz": [SCRATCH / "go" / "matrix", "sequence"],
}
SESSION_MS = 30_000


def start_thread(target):
    thread = threading.Thread(target=target, daemon=True)
    thread.start()
    return thread


class SequenceProducer:
    def __init__(self, cluster, name):
        self.name, self.errors = name, []
        self.acknowledged = [[] for _ in range(PARTITIONS)]  # (offset, value) pairs
        with (cluster.work / f"producer-{name}.log").open("a") as log:
            words = [*PRODUCERS[name], cluster.bootstrap, EVENTS, str(PARTITIONS), name]
            self.process = subprocess.Popen(words, stdout=subprocess.PIPE, stderr=log, text=True)
        self.reader = start_thread(self._read)

    def _read(self):
        for line in self.process.stdout:
            if line.startswith("A "):
                _, partition, offset, value = line.rstrip("\n").split(" ", 3)
                # librdkafka reports no offset if only the response to a later batch acknowledged the record.
                self.acknowledged[int(partition)].append((None if offset == "None" else int(offset), value))
            else:
                self.errors.append(line)

    def check(self):
        assert not self.errors, f"the {self.name} producer failed: {self.errors[0]}"
        assert self.process.poll() in (None, 0), (
            f"the {self.name} producer exited with status {self.process.returncode}"
        )


class TopicReader:
    """Reads the committed records of a topic in the background."""

    def __init__(self, cluster, topic):
        self.topic, self.error = topic, None
        self.records = [[] for _ in range(PARTITIONS)]  # (offset, key, value) triples
        config = {
            "bootstrap.servers": cluster.bootstrap,
            "group.id": "unused",
            "enable.auto.commit": False,
            "log_level": 0,
        }
        timeouts = {"reconnect.backoff.max.ms": 500, "socket.timeout.ms": 5000}
        self.consumer = Consumer(
            {**config, **timeouts, "isolation.level": "read_committed", "auto.offset.reset": "error"}
        )
        self.consumer.assign([TopicPartition(topic, partition, 0) for partition in range(PARTITIONS)])
        self.positions = [0] * PARTITIONS
        self.is_reading = True
        self.thread = start_thread(self._read)
        cluster.cleanup.callback(self.stop)

    def stop(self):
        self.is_reading = False
        self.thread.join()

    def _read(self):
        while self.is_reading:
            for message in self.consumer.consume(10_000, 0.2):
                if message.error():
                    self.error = message.error()
                else:
                    self.records[message.partition()].append(
                        (message.offset(), (message.key() or b"").decode(), message.value().decode())
                    )
            # Only this thread may use the consumer.
            positions = self.consumer.position(
                [TopicPartition(self.topic, partition) for partition in range(PARTITIONS)]
            )
            self.positions = [max(position.offset, 0) for position in positions]

    def check(self):
        assert not self.error, f"reading {self.topic} failed: {self.error}"

    def wait_for_end(self, cluster):
        """Waits until no transaction is open, and all records have been read. Then stops reading."""

        def is_at_end(partition):
            wanted = {"partition_index": partition, "current_leader_epoch": -1, "timestamp": -1}
            request = {"replica_id": -1, "topics": [{"name": self.topic, "partitions": [wanted]}]}
            end = cluster.leader(self.topic, partition).call(2, 5, request)["topics"][0]["partitions"][0]
            return end["error_code"] == 0 and self.positions[partition] >= end["offset"]

        cluster.wait(f"{self.topic} is read to its end", lambda: all(map(is_at_end, range(PARTITIONS))))
        self.stop()
        self.check()


class Application:
    """An exactly-once Java application. It is restarted if it exits, as it may after a transaction timeout."""

    def __init__(self, cluster, name, *words):
        self.cluster, self.name, self.restarts = cluster, name, 0
        self.words = [*JAVA, "-Xmx512m", "-cp", CLASSPATH, name, cluster.bootstrap, *words]
        self._start()

    def _start(self):
        with (self.cluster.work / f"{self.name}.log").open("a") as log:
            self.process = subprocess.Popen(self.words, stdout=log, stderr=log)

    def check(self):
        if self.process.poll() is not None:
            self.restarts += 1
            assert self.restarts <= 3, f"{self.name} keeps exiting without progress"
            self.cluster.say(f"{self.name} exited with status {self.process.returncode}; restarting it")
            self._start()


class Workload:
    """The three producers and, unless `producers_only` is set, everything that reads their records."""

    def __init__(self, cluster, producers_only=False):
        self.cluster, self.groups, self.applications, self.readers = cluster, [], [], {}
        for topic in [EVENTS] if producers_only else [EVENTS, COPIED, COUNTS]:
            cluster.create_topic(topic, PARTITIONS)
            self.readers[topic] = TopicReader(cluster, topic)
        self.producers = [SequenceProducer(cluster, name) for name in PRODUCERS]
        cluster.cleanup.callback(self._kill_clients)
        if not producers_only:
            self.groups = [self._start_group(protocol) for protocol in ("classic", "consumer")]
            self.applications = [
                Application(cluster, "Copy", EVENTS, COPIED, "consumer", "copy"),
                Application(cluster, "Words", EVENTS, COUNTS, cluster.work / "streams"),
            ]
        cluster.monitors += [each.check for each in (*self.producers, *self.applications, *self.readers.values())]
        self.wait_for_progress()
        cluster.say("all clients are running")

    def _kill_clients(self):
        members = [process for group in self.groups for process in group.members.values()]
        for process in [*members, *(each.process for each in (*self.producers, *self.applications))]:
            process.kill()

    def _start_group(self, protocol):
        known = clients(self.cluster.bootstrap)
        group = Group(known["java"], protocol, EVENTS, self.cluster.work / "members.log")
        group.group = f"{protocol}-group"
        if protocol == "classic":
            known["franz-go"] = Client("franz-go", self.cluster.bootstrap, [SCRATCH / "go" / "matrix-old", "member"])
        for name in ("java", "confluent", "franz-go"):
            group.client = known[name]
            group.start(f"{name}-", session_ms=SESSION_MS)

        def check():
            assert not group.failure, f"{group.group}: {group.failure}"
            for name, process in group.members.items():
                assert process.poll() is None, f"{name} of {group.group} exited with status {process.returncode}"

        self.cluster.monitors.append(check)
        return group

    def _wait_for_growth(self, counters):
        before = counters()
        for name in before:
            self.cluster.wait(f"{name} makes progress", lambda name=name: counters()[name] > before[name])

    def wait_for_acknowledgements(self):
        """Waits until every producer has another acknowledgement from every partition."""
        self._wait_for_growth(
            lambda: {
                f"the {each.name} producer on partition {p}": len(each.acknowledged[p])
                for each in self.producers
                for p in range(PARTITIONS)
            }
        )

    def wait_for_progress(self):
        """Waits for new acknowledgements, committed offsets and committed transactions."""

        def counters():
            offsets = {
                f"{group.group} on partition {p}": group.committed.get(p, 0)
                for group in self.groups
                for p in range(PARTITIONS)
            }
            return offsets | {
                f"the reader of {topic}": sum(map(len, reader.records)) for topic, reader in self.readers.items()
            }

        self.wait_for_acknowledgements()
        self._wait_for_growth(counters)
        for application in self.applications:
            application.restarts = 0

    def finish(self):
        """Stops the clients, and checks their results."""
        for producer in self.producers:
            producer.process.terminate()
        for producer in self.producers:
            producer.process.wait(TIMEOUT_S)
            producer.reader.join()
            producer.check()
        events = self._check_events()
        for group in self.groups:
            self._check_group(group, events)
        if self.applications:
            self._check_transactions(events)
        self.cluster.monitors.clear()

    def _check_events(self):
        """Checks that the topic consists of exactly the acknowledged records. Returns (offset, value) by partition."""
        early, final = self.readers[EVENTS], TopicReader(self.cluster, EVENTS)
        for reader in (early, final):
            reader.wait_for_end(self.cluster)
        events = [[(offset, value) for offset, _, value in records] for records in final.records]
        for partition, records in enumerate(events):
            assert_equal(
                f"partition {partition} as read during the faults", early.records[partition], final.records[partition]
            )
            for producer in self.producers:
                what, acknowledged = (
                    f"the records of {producer.name} in partition {partition}",
                    producer.acknowledged[partition],
                )
                own = [(offset, value) for offset, value in records if value.split()[0] == producer.name]
                assert_equal(
                    what,
                    [value for _, value in own],
                    [f"{producer.name} {number}" for number in range(len(acknowledged))],
                )
                moved = {pair for pair in acknowledged if pair[0] is not None} - set(own)
                assert not moved, f"{what} are not at their acknowledged offsets: {sorted(moved)[:5]}"
        self.cluster.say(f"{sum(map(len, events))} acknowledged records are there once and in order")
        return events

    def _check_group(self, group, events):
        acknowledged = {(p, offset): value for p, records in enumerate(events) for offset, value in records}
        self.cluster.wait(f"{group.group} has received all records", lambda: group.missing(acknowledged) == 0)
        assert len(group.seen) == len(acknowledged), f"{group.group} received records that are not in the log"
        group.end()
        self.cluster.say(f"{group.group} received all of them, and none again after committing it")

    def _check_transactions(self, events):
        copied, counts = self.readers[COPIED], self.readers[COUNTS]
        words = Counter(value.split()[0] for records in events for _, value in records)

        def last_counts():
            return {key: int(value) for records in counts.records for _, key, value in list(records)}

        self.cluster.wait("all records are copied", lambda: sum(map(len, copied.records)) >= words.total())
        self.cluster.wait("all words are counted", lambda: sum(last_counts().values()) >= words.total())
        for application in self.applications:
            self.cluster.monitors.remove(application.check)
            application.process.kill()
        for reader in (copied, counts):
            reader.wait_for_end(self.cluster)
        for partition, records in enumerate(copied.records):
            assert_equal(
                f"{COPIED}-{partition}", [value for *_, value in records], [value for _, value in events[partition]]
            )
        assert last_counts() == words, f"Kafka Streams counted {last_counts()}, not {words}"
        self.cluster.say("the transactional copy and the Kafka Streams counts are exact")


def assert_equal(what, found, expected):
    """Compares two lists, and reports the first difference."""
    for index, (one, other) in enumerate(zip(found, expected)):
        assert one == other, f"{what}: entry {index} is {one!r:.200}, expected {other!r:.200}"
    assert len(found) == len(expected), f"{what}: {len(found)} entries, expected {len(expected)}"
