"""Brokers on loopback that share a prefix of a bucket."""

import json
import re
import shutil

from system.harness.cluster import Cluster

INTERVALS = {"task": "200ms", "roll": "1s", "backup": "1s", "sweep": "2s"}
# The special timestamps of ListOffsets.
LATEST, EARLIEST, MAX_TIMESTAMP, EARLIEST_LOCAL, LATEST_TIERED = -1, -2, -3, -4, -5


class TieredCluster(Cluster):
    def __init__(self, work, store):
        super().__init__(work)
        self.store, self.url, self.environment = store, store.url(work.name), store.client_environment()
        self.key_flags = []  # for every broker, and every command that opens the bucket
        self.remote_flags = [
            "--remote-storage",
            self.url,
            *(f"--remote-{name}-interval={time}" for name, time in INTERVALS.items()),
        ]
        self.settings = {
            "log.retention.check.interval.ms": 200,
            "offsets.topic.num.partitions": 2,
            "transaction.state.log.num.partitions": 2,
        }

    def node_flags(self):
        return [*super().node_flags(), *self.key_flags]

    def start_standalone(self, engine="glommio"):
        node = self.add(1, *self.remote_flags)
        node.engine = engine
        node.start_and_wait()
        return node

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

    def create_diskless(self, topic, partitions, *flags):
        self.command("topics", "create", topic, "-p", partitions, "--storage-mode", "diskless", *flags)
        self.wait(f"all nodes know {topic}", lambda: all(node.partitions(topic) for node in self.running()))

    def lose_disks(self):
        nodes = self.running()
        for node in nodes:
            node.kill()
        for node in nodes:
            shutil.rmtree(node.data)

    def start_restored(self):
        """Starts all nodes after `restore --cluster`, and waits until they have their replicas and votes."""
        for node in self.nodes.values():
            node.start()
        self.wait_until_replicated()
        self.wait(
            "all nodes vote", lambda: len((self.nodes[1].quorum() or {}).get("current_voters", ())) == len(self.nodes)
        )

    def offsets(self, topic, timestamp):
        """Returns the result of ListOffsets for each partition."""
        indexes = range(len(self.running()[0].partitions(topic)))
        return [self.leader(topic, index).list_offset(topic, index, timestamp) for index in indexes]

    def uploaded(self, topic):
        """Returns the offset after the last uploaded record of each partition."""
        return [offset + 1 for offset in self.offsets(topic, LATEST_TIERED)]

    def wait_until_offloaded(self, topic):
        self.wait(
            f"{topic} has no local records", lambda: self.offsets(topic, EARLIEST_LOCAL) == self.offsets(topic, LATEST)
        )

    def objects(self, part=""):
        """Returns the names of the objects that contain `part`."""
        return [name for name in self.store.names(self.work.name) if part in name]

    def verify(self):
        """Waits until the bucket has no orphaned objects. Fails at once if it has any other problem."""
        self.wait(
            "no objects are orphaned",
            lambda: re.search(r"\b0 orphaned", self.cli.text("verify", self.url, *self.key_flags)),
        )

    def restore(self, data_dir, *flags):
        """Runs `tailwater restore`, and returns the reports of each topic's partitions."""
        words = ["restore", self.url, "--data-dir", data_dir, "--node-id", 1, "--json", *self.key_flags, *flags]
        topics = {}
        for report in sorted(json.loads(self.cli.text(*words))["partitions"], key=lambda it: it["partition"]):
            topics.setdefault(report["topic"], []).append(report)
        return topics
