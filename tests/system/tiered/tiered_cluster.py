"""Brokers on loopback that share a prefix of a bucket."""
import json
import re

from brokers import free_port
from cli import Cli
from metrics_cases import Scrape
from nodes import Cluster, Node
from stores import CHILD

INTERVALS = {"task": "200ms", "roll": "1s", "backup": "1s", "sweep": "2s"}
# The special timestamps of ListOffsets.
LATEST, EARLIEST, MAX_TIMESTAMP, EARLIEST_LOCAL, LATEST_TIERED = -1, -2, -3, -4, -5


class LoopbackNode(Node):
    def __init__(self, deployment, node_id, flags):
        super().__init__(deployment, node_id, flags)
        self.address, self.admin, self.cluster_address = (f"127.0.0.1:{free_port()}" for _ in range(3))
        self.environment = {**self.environment, **deployment.store.environment()}
        self.listeners = self.address
        self.voter = f"{node_id}@{self.cluster_address}"

    def launcher(self):
        return CHILD

    def start(self, *flags):
        super().start("--listen", self.listeners, "--admin", self.admin, "--poll", "park", *self.cluster.key_flags, *flags)

    def start_and_wait(self, *flags):
        self.start(*flags)
        self.cluster.wait(f"{self} has started", self.metadata)

    def metric(self, name, **labels):
        """Returns the sum of the matching series."""
        return sum(Scrape(self.admin).values(name, **labels))

    def wait_for_log(self, pattern):
        self.cluster.wait(f"{self} logs {pattern!r}", lambda: re.search(pattern, self.log.read_text()))

    def list_offset(self, topic, index, timestamp):
        """Returns the result of ListOffsets, and retries after errors."""
        wanted = {"partition_index": index, "current_leader_epoch": -1, "timestamp": timestamp}
        request = {"replica_id": -1, "topics": [{"name": topic, "partitions": [wanted]}]}

        def attempt():
            found = self.call(2, 9, request)["topics"][0]["partitions"][0]
            return found["error_code"] == 0 and found

        return self.cluster.wait(f"ListOffsets({timestamp}) succeeds for {topic}-{index}", attempt)["offset"]


class Deployment(Cluster):
    def __init__(self, work, store, engine, megabytes):
        super().__init__(work, [])
        self.store, self.engine, self.megabytes, self.url = store, engine, megabytes, store.url(work.name)
        self.key_flags = []  # for every broker, and every command that opens the bucket
        self.remote_flags = ["--remote-storage", self.url, *(f"--remote-{name}-interval={time}" for name, time in INTERVALS.items())]
        self.cli = Cli("Tailwater", "", str(work))
        self.cli.environment.update(store.environment())
        self.settings = {
            "log.retention.check.interval.ms": 200,
            "offsets.topic.num.partitions": 2,
            "transaction.state.log.num.partitions": 2,
        }

    def add(self, node_id, *flags):
        self.nodes[node_id] = LoopbackNode(self, node_id, flags)
        return self.nodes[node_id]

    def start_standalone(self, *flags):
        node = self.add(1, *self.remote_flags, *flags)
        node.engine = self.engine
        node.start_and_wait()
        return node

    def close(self):
        for node in self.running():
            node.kill()

    def generate_key(self, name):
        """Creates a master key, and returns its source."""
        self.cli.run("keys", "generate", self.work / name)
        return f"file:{self.work / name}"

    def rows(self, *words):
        return json.loads(self.command(*words, "--format", "json", at=self.running()[0]))

    def create(self, topic, partitions, configs):
        flags = [f"--config={key}={value}" for key, value in {"segment.bytes": 1 << 20, **configs}.items()]
        self.command("topics", "create", topic, "-p", partitions, *flags)
        self.wait(f"all nodes know {topic}", lambda: all(node.partitions(topic) for node in self.running()))

    def create_tiered(self, topic, partitions, configs=None):
        """Creates a topic that by default keeps no local copy of what is uploaded."""
        self.create(topic, partitions, {"remote.storage.enable": "true", **(configs or {"local.retention.ms": 1})})

    def offsets(self, topic, timestamp):
        """Returns the result of ListOffsets for each partition."""
        indexes = range(len(self.running()[0].partitions(topic)))
        return [self.leader(topic, index).list_offset(topic, index, timestamp) for index in indexes]

    def uploaded(self, topic):
        """Returns the offset after the last uploaded record of each partition."""
        return [offset + 1 for offset in self.offsets(topic, LATEST_TIERED)]

    def wait_until_offloaded(self, topic):
        self.wait(f"{topic} has no local records", lambda: self.offsets(topic, EARLIEST_LOCAL) == self.offsets(topic, LATEST))

    def objects(self, part=""):
        """Returns the names of the objects that contain `part`."""
        return [name for name in self.store.names(self.work.name) if part in name]

    def verify(self):
        """Waits until the bucket has no orphaned objects. Fails at once if it has any other problem."""
        self.wait("no objects are orphaned", lambda: re.search(r"\b0 orphaned", self.cli.text("verify", self.url, *self.key_flags)))

    def restore(self, data_dir, *flags):
        """Runs `tailwater restore`, and returns the reports of each topic's partitions."""
        words = ["restore", self.url, "--data-dir", data_dir, "--node-id", 1, "--json", *self.key_flags, *flags]
        topics = {}
        for report in sorted(json.loads(self.cli.text(*words))["partitions"], key=lambda it: it["partition"]):
            topics.setdefault(report["topic"], []).append(report)
        return topics
