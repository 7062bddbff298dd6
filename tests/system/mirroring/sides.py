"""The two clusters in the mirror tests: Apache Kafka (a controller and up to two brokers) and its Tailwater mirror."""
import re
import signal
import subprocess
import uuid
from pathlib import Path

import brokers
from cli import Cli
from confluent_kafka import TopicCollection
from confluent_kafka.admin import AdminClient
from waiting import wait_until

CONTROLLER = 9
LINK = "old"
QUIET = {"log_level": 0}


def java(*words):
    return ["java", "-Xmx512m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-cp", brokers.jars(), *map(str, words)]


def tool(name, *words):
    return subprocess.run(java(name, *words), check=True, capture_output=True, text=True, timeout=600).stdout


class Source(Cli):
    """The source cluster. Clients of `address` are super users; broker 1 also has a SASL listener at `sasl_address`."""

    def __init__(self, work):
        self.work, self.processes = Path(work), {}
        self.at = {node: f"127.0.0.1:{brokers.free_port()}" for node in (1, 2, CONTROLLER)}
        self.sasl_address = f"localhost:{brokers.free_port()}"
        super().__init__("Kafka", f"{self.at[1]},{self.at[2]}", work)
        self.admin = AdminClient({"bootstrap.servers": self.address, **QUIET})

    def properties(self, node):
        listeners = {1: f"PLAINTEXT://{self.at[1]},SASL_PLAINTEXT://{self.sasl_address}", 2: f"PLAINTEXT://{self.at[2]}"}
        module = "org.apache.kafka.common.security.scram.ScramLoginModule required;"
        return [
            f"process.roles={'broker' if node in listeners else 'controller'}",
            f"node.id={node}",
            f"listeners={listeners.get(node, f'CONTROLLER://{self.at[node]}')}",
            f"controller.quorum.voters={CONTROLLER}@{self.at[CONTROLLER]}",
            f"log.dirs={self.work}/{node}",
            *brokers.ACL_CONFIGS,
            *(f"listener.name.sasl_plaintext.scram-sha-{bits}.sasl.jaas.config={module}" for bits in (256, 512)),
            *"""controller.listener.names=CONTROLLER auto.create.topics.enable=false group.initial.rebalance.delay.ms=0
            listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,SASL_PLAINTEXT:SASL_PLAINTEXT
            offsets.topic.replication.factor=1 offsets.topic.num.partitions=2 transaction.state.log.num.partitions=2
            transaction.state.log.replication.factor=1 transaction.state.log.min.isr=1 broker.heartbeat.interval.ms=500
            broker.session.timeout.ms=5000 unclean.leader.election.interval.ms=500 log.cleaner.backoff.ms=300
            log.cleaner.dedupe.buffer.size=8000000 log.retention.check.interval.ms=300 log.initial.task.delay.ms=0""".split(),
        ]

    def up(self, *nodes):
        for node in nodes:
            config = self.work / f"{node}.properties"
            if not config.exists():
                config.write_text("\n".join(self.properties(node)))
                subprocess.run(java("kafka.tools.StorageTool", "format", "-t", brokers.CLUSTER_ID, "-c", config), check=True, capture_output=True)
            self.processes[node] = subprocess.Popen(java("kafka.Kafka", config), stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        for node in set(nodes) - {CONTROLLER}:
            wait_until(f"broker {node} is ready", lambda at=self.at[node]: at.encode() in self.start("info", "-b", at).communicate()[0], 180)

    def down(self, node, how=signal.SIGKILL):
        process = self.processes.pop(node)
        process.send_signal(how)
        process.wait()

    def partitions(self, topic):
        return self.admin.list_topics(topic, 60).topics[topic].partitions

    def create(self, new):
        self.admin.create_topics([new])[new.topic].result(60)
        wait_until(f"{new.topic} exists", lambda: self.partitions(new.topic))
        for node in set(self.processes) - {CONTROLLER}:
            listed = lambda at=self.at[node]: self.start("topics", "list", "-b", at).communicate()[0].split()
            wait_until(f"broker {node} knows {new.topic}", lambda listed=listed: new.topic.encode() in listed())

    def segments(self, topic, index):
        """Returns the segment files of the partition's leader."""
        return sorted((self.work / str(self.partitions(topic)[index].leader) / f"{topic}-{index}").glob("*.log"))


class Mirror(Cli):
    """A Tailwater broker with a link that has `flags`, used as a context manager."""

    def __init__(self, work, *flags, secrets=None):
        self.secrets = secrets or work
        self.work, self.flags, self.admin_address = Path(work), flags, f"127.0.0.1:{brokers.free_port()}"
        super().__init__("mirror", f"127.0.0.1:{brokers.free_port()}", str(work))
        self.work.mkdir()

    def __enter__(self):
        self.up()
        # The command fails if the link does not work yet, which some cases expect.
        self.start("links", "create", LINK, *self.flags, "--refresh", "500ms", "--on-source-loss", "follow", "--timeout", "1s").communicate()
        return self

    def __exit__(self, failed, *_):
        if failed:
            print(self.start("links", "status", LINK).communicate()[0].decode(), (self.work / "log").read_text()[-3000:])
        self.down()

    def up(self, shards=2):
        own = ["--listen", self.address, "--admin", self.admin_address, "--data-dir", self.work / "data", "--shards", shards]
        with (self.work / "log").open("a") as log:
            self.process = self.start("serve", *own, "--wal-size", "128MiB", "--link-secrets-dir", self.secrets, stdout=log, stderr=log)
        brokers.wait_port(self.process, self.address)

    def down(self, how=signal.SIGKILL):
        self.process.send_signal(how)
        self.process.wait()

    def status(self, topic):
        return next((row for row in self.rows("links", "status", LINK) if row["topic"] == topic), {})

    def wait_for_message(self, topic, words):
        wait_until(f"the status of {topic} contains {words!r}", lambda: words in (self.status(topic).get("message") or ""))

    def wait_in_sync(self, topic, *flags):
        """Waits until `links verify` reports that the topic is fully mirrored. Returns its rows."""

        def rows():
            try:
                found = self.status(topic).get("lag") == 0 and self.rows("links", "verify", LINK, "--topics", topic, *flags)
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
            own = uuid.UUID(int=own.get_most_significant_bits() % 2**64 << 64 | own.get_least_significant_bits() % 2**64)
            places += [(row["from"], source.segments(topic, row["partition"]), self.work / f"data/{own}/{row['partition']}") for row in rows]
        theirs = dump([(start, files) for start, files, _ in places])

        def is_same():
            # Shutdown flushes to segments only within a time limit; the next shutdown continues the flush.
            self.down(signal.SIGTERM)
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
