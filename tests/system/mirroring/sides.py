"""The two clusters in the mirror tests: Apache Kafka (a controller and up to two brokers) and its Tailwater mirror."""

import re
import signal
import subprocess
import uuid

from confluent_kafka import TopicCollection
from confluent_kafka.admin import AdminClient

from system.harness.cli import Cli
from system.harness.deployment import ACL_SETTINGS
from system.harness.installation import JARS, JAVA
from system.harness.kafka import SASL_SETTINGS, KafkaNode
from system.harness.ports import free_address, free_port
from system.harness.waiting import wait_until

CONTROLLER = 9
LINK = "old"
QUIET = {"log_level": 0}
# Small internal topics, and short intervals for elections, compaction and retention.
SOURCE_SETTINGS = {
    "auto.create.topics.enable": "false",
    "offsets.topic.num.partitions": 2,
    "transaction.state.log.num.partitions": 2,
    "broker.heartbeat.interval.ms": 500,
    "broker.session.timeout.ms": 5000,
    "unclean.leader.election.interval.ms": 500,
    "log.cleaner.backoff.ms": 300,
    "log.cleaner.dedupe.buffer.size": 8_000_000,
    "log.retention.check.interval.ms": 300,
    "log.initial.task.delay.ms": 0,
}


def java(*words):
    return [*JAVA, "-Xmx512m", "-cp", JARS, *map(str, words)]


def tool(name, *words):
    return subprocess.run(java(name, *words), check=True, capture_output=True, text=True, timeout=600).stdout


class Source(Cli):
    """The source cluster. Clients of `address` are super users; broker 1 also has a SASL listener at `sasl_address`."""

    def __init__(self, deployment):
        self.deployment = deployment
        self.nodes = {}
        self.at = {node_id: free_address() for node_id in (1, 2, CONTROLLER)}
        self.sasl_address = f"localhost:{free_port()}"
        super().__init__("Kafka", f"{self.at[1]},{self.at[2]}", str(deployment.work))
        self.admin = AdminClient({"bootstrap.servers": self.address, **QUIET})
        deployment.configure(
            {
                **ACL_SETTINGS,
                **SASL_SETTINGS,
                **SOURCE_SETTINGS,
                "controller.quorum.voters": f"{CONTROLLER}@{self.at[CONTROLLER]}",
            }
        )

    def settings(self, node_id):
        if node_id == CONTROLLER:
            return {"process.roles": "controller", "listeners": f"CONTROLLER://{self.at[node_id]}"}
        sasl = f",SASL_PLAINTEXT://{self.sasl_address}" if node_id == 1 else ""
        return {"process.roles": "broker", "listeners": f"PLAINTEXT://{self.at[node_id]}{sasl}"}

    def running_brokers(self):
        return [node_id for node_id, node in self.nodes.items() if node.process and node_id != CONTROLLER]

    def up(self, *node_ids):
        """Starts those of the nodes that are not running, and waits for all brokers."""
        for node_id in node_ids:
            if node_id not in self.nodes:
                self.nodes[node_id] = KafkaNode(self.deployment, node_id, self.settings(node_id))
            if not self.nodes[node_id].process:
                self.nodes[node_id].start()
        for node_id in self.running_brokers():
            wait_until(
                f"broker {node_id} is ready",
                lambda at=self.at[node_id]: at.encode() in self.start("info", "-b", at).communicate()[0],
                180,
            )

    def down(self, node_id, how=signal.SIGKILL):
        self.nodes[node_id].process.send_signal(how)
        self.nodes[node_id].wait_for_exit()

    def partitions(self, topic):
        return self.admin.list_topics(topic, 60).topics[topic].partitions

    def create(self, new):
        self.admin.create_topics([new])[new.topic].result(60)
        wait_until(f"{new.topic} exists", lambda: self.partitions(new.topic))
        for node in self.running_brokers():
            listed = lambda at=self.at[node]: self.start("topics", "list", "-b", at).communicate()[0].split()
            wait_until(f"broker {node} knows {new.topic}", lambda listed=listed: new.topic.encode() in listed())

    def segments(self, topic, index):
        """Returns the segment files of the partition's leader."""
        return sorted((self.nodes[self.partitions(topic)[index].leader].data / f"{topic}-{index}").glob("*.log"))


class Mirror(Cli):
    """A Tailwater broker with a link that has `flags`. This starts the broker and creates the link."""

    def __init__(self, broker, *flags, secrets=None):
        super().__init__("mirror", broker.bootstrap, str(broker.work))
        self.work = broker.work
        self.node = broker.node
        broker.wal_size = "128MiB"
        broker.start("--link-secrets-dir", secrets or broker.work)
        # The command fails if the link does not work yet, which some tests expect.
        self.start(
            "links", "create", LINK, *flags, "--refresh", "500ms", "--on-source-loss", "follow", "--timeout", "1s"
        ).communicate()

    def up(self, shards=2):
        self.node.shards = shards
        self.node.start_and_wait()

    def status(self, topic):
        return next((row for row in self.rows("links", "status", LINK) if row["topic"] == topic), {})

    def wait_for_message(self, topic, words):
        wait_until(
            f"the status of {topic} contains {words!r}", lambda: words in (self.status(topic).get("message") or "")
        )

    def wait_in_sync(self, topic, *flags):
        """Waits until `links verify` reports that the topic is fully mirrored. Returns its rows."""

        def rows():
            try:
                found = self.status(topic).get("lag") == 0 and self.rows(
                    "links", "verify", LINK, "--topics", topic, *flags
                )
            except AssertionError:
                return None
            return found and all(row["lag"] == 0 for row in found) and found

        return wait_until(f"{topic} equals its source", rows, 180)

    def same_segments(self, source, *topics):
        """Asserts that DumpLogSegments shows identical batches on both clusters, from the log start offset. Returns
        the number of batches.
        """
        admin = AdminClient({"bootstrap.servers": self.address, **QUIET})
        places = []
        for topic in topics:
            rows = self.wait_in_sync(topic)
            own = admin.describe_topics(TopicCollection([topic]))[topic].result(60).topic_id
            own = uuid.UUID(
                int=own.get_most_significant_bits() % 2**64 << 64 | own.get_least_significant_bits() % 2**64
            )
            places += [
                (row["from"], source.segments(topic, row["partition"]), self.node.data / f"{own}/{row['partition']}")
                for row in rows
            ]
        theirs = dump([(start, files) for start, files, _ in places])

        def is_same():
            # Shutdown flushes to segments only within a time limit; the next shutdown continues the flush.
            self.node.stop()
            ours = dump([(start, sorted(folder.glob("*.log"))) for start, _, folder in places])
            self.up()
            return ours == theirs

        assert theirs and any(is_same() for _ in range(5)), f"the segments of {topics} differ"
        return len(theirs)


def dump(partitions):
    """Returns DumpLogSegments' line for each batch, without its file position, given (log start offset, files)
    pairs.
    """
    starts = {str(file): start for start, files in partitions for file in files}
    words = java("org.apache.kafka.tools.DumpLogSegments", "--files", ",".join(starts))
    lines = []
    for line in subprocess.run(words, capture_output=True, text=True, timeout=600).stdout.splitlines():
        if line.startswith("Dumping "):
            start = starts[line.split()[1]]
        elif line.startswith("baseOffset") and int(line.split()[3]) >= start:
            lines.append(re.sub(r" position: \d+", "", line))
    return lines
