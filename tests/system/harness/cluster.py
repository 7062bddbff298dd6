"""Deployments of Tailwater, and the commands and tools that inspect them."""

import os
import shutil

from system.harness.cli import BINARY
from system.harness.deployment import AUTHORIZER_CLASS, Deployment
from system.harness.node import NamespaceNode, Node
from system.harness.ports import free_address

# The voters of a `NamespaceCluster`.
VOTERS = "1@h1:9093,2@h2:9093,3@h3:9093"
# Settings with which ACLs are enforced, but the test's clients need no credentials.
AUTHORIZER = {"authorizer.class.name": AUTHORIZER_CLASS, "super.users": "User:ANONYMOUS"}


class Brokers(Deployment):
    """The `nodes` of Tailwater or of Apache Kafka, each a `Broker`, by ID."""

    def __init__(self, work):
        super().__init__(work)
        self.nodes = {}

    def running(self):
        return [node for node in self.nodes.values() if node.process]

    def others(self, node):
        return [other for other in self.running() if other is not node]

    @property
    def bootstrap(self):
        return ",".join(node.address for node in self.nodes.values())

    def wait_until_replicated(self):
        """Waits until all running nodes see each other, and every partition has a leader and a full ISR."""

        def is_replicated(node):
            metadata = node.metadata()
            states = [state for topic in metadata["topics"] for state in topic["partitions"]]
            return {broker["node_id"] for broker in metadata["brokers"]} == {
                each.id for each in self.running()
            } and all(
                state["leader_id"] >= 0 and set(state["isr_nodes"]) == set(state["replica_nodes"]) for state in states
            )

        try:
            self.wait("all replicas are in sync", lambda: all(map(is_replicated, self.running())))
        except TimeoutError:
            for node in self.running():
                incomplete = {
                    key: state
                    for key, state in node.partitions().items()
                    if set(state["isr_nodes"]) != set(state["replica_nodes"])
                }
                self.say(f"{node} reports these incomplete ISRs: {incomplete}")
            raise

    def controller(self):
        return self.wait(
            "there is a controller", lambda: self.nodes.get((self.running()[0].quorum() or {}).get("leader_id"))
        )

    def leader(self, topic, index):
        def find():
            return self.nodes.get(self.running()[0].partitions(topic).get((topic, index), {}).get("leader_id"))

        return self.wait(f"{topic}-{index} has a leader", find)

    def move_leader(self, topic, index, node):
        """Makes an in-sync replica the preferred leader, and elects it."""

        def attempt():
            state = node.partitions(topic)[topic, index]
            moved = {
                "partition_index": index,
                "replicas": sorted(state["replica_nodes"], key=lambda replica: replica != node.id),
            }
            node.call(45, 0, {"timeout_ms": 10_000, "topics": [{"name": topic, "partitions": [moved]}]})
            node.call(43, 1, {"timeout_ms": 10_000, "topic_partitions": [{"topic": topic, "partitions": [index]}]})
            return state["leader_id"] == node.id

        self.wait(f"{node} leads {topic}-{index}", attempt)

    def create_topic(self, name, partitions, factor=-1):
        """Creates a topic with small segments. Unlike `topic`, this authenticates and outlasts a failover."""
        configs = [{"name": "segment.bytes", "value": str(1 << 20)}]
        topic = {"name": name, "num_partitions": partitions, "replication_factor": factor, "configs": configs}
        request = {"topics": [topic], "timeout_ms": 10_000}
        # TOPIC_ALREADY_EXISTS follows an attempt that timed out.
        self.wait(
            f"{name} is created", lambda: self.running()[0].call(19, 5, request)["topics"][0]["error_code"] in (0, 36)
        )
        self.wait(f"all nodes know {name}", lambda: all(node.partitions(name) for node in self.running()))


class Cluster(Brokers):
    """Any number of nodes on loopback. A node without --voters is a standalone broker."""

    node_class = Node
    # The engines and shard counts, which the nodes take in turn. None is the default engine.
    shapes = (("glommio", 2), ("uring", 1), ("epoll", 3))
    memory, wal_size = "512MiB", "64MiB"
    disk_reserve = "64MiB"

    def node_flags(self):
        """Returns the flags that all nodes have."""
        sizes = ["--memory", self.memory, "--wal-size", self.wal_size, "--disk-reserve", self.disk_reserve]
        return [*sizes, *(word for line in self.setting_lines() for word in ("--set", line))]

    def add(self, node_id, *flags):
        """Adds a node without starting it."""
        self.nodes[node_id] = self.node_class(self, node_id, flags)
        return self.nodes[node_id]

    def add_voters(self, *flags):
        nodes = [self.add(node_id, "--rack", rack, *flags) for node_id, rack in enumerate("abc", 1)]
        for node in nodes:
            node.flags += ["--voters", ",".join(each.voter for each in nodes)]
        return nodes

    def start(self, *flags):
        """Starts a cluster of three voters."""
        for node in self.add_voters(*flags):
            if self.sasl_bootstrap:
                sasl = self.sasl_bootstrap if node.id == 1 else free_address()
                node.listeners = f"PLAINTEXT://{node.address},SASL_PLAINTEXT://{sasl}"
                node.flags += ["--cluster-secret-file", self.secret_file()]
            node.start()
        self.wait_until_replicated()
        self.say("the cluster has formed")
        return self

    def start_secure(self, *flags):
        """Starts three voters with --secure. The first creates the credentials, and the others copy them."""
        first, *others = self.add_voters("--secure", *flags)
        first.start()
        first.wait_for_log("recovered")
        self.secure = first.data / "secure"

        for node in others:
            shutil.copytree(self.secure, node.data / "secure")
            node.start()
        self.wait_until_replicated()
        return self

    def secret_file(self):
        """Returns the argument for --cluster-secret-file."""
        file = self.work / "cluster.secret"
        if not file.exists():
            file.touch(0o600)
            file.write_text(os.urandom(24).hex())
        return file

    def command(self, *words, at=None, stdin=""):
        """Runs a `tailwater` command as the administrator, and returns its output."""
        return self._run([BINARY, *words, "-b", at.address if at else self.bootstrap, *self.admin_flags], stdin)


class NamespaceCluster(Cluster):
    """Nodes on the hosts of the test network."""

    node_class = NamespaceNode


class StableCluster(Cluster):
    """Nodes with one shard and long timeouts, so that a busy machine causes no elections or ISR changes."""

    shapes = ((None, 1),)

    def __init__(self, work):
        super().__init__(work)
        self.configure(
            {
                "broker.session.timeout.ms": 30_000,
                "controller.quorum.election.timeout.ms": 3000,
                "replica.stall.time.max.ms": 30_000,
            }
        )


class Standalone(Cluster):
    """One small standalone broker, `node`."""

    shapes = ((None, 1),)
    memory, wal_size = "128MiB", "32MiB"

    def __init__(self, work):
        super().__init__(work)
        self.node = self.add(1)

    def enable_secure_mode(self):
        """Adds --secure, with which all clients need TLS and a password."""
        self.secure = self.node.data / "secure"
        self.node.flags.append("--secure")
        return self

    def start(self, *flags):
        """Starts the broker. `flags` also apply to later startups."""
        if self.listeners:
            self.node.listeners = self.listener_list()
        self.node.flags += flags
        self.node.start_and_wait()
        return self

    def start_secure(self):
        """Starts the broker with --secure."""
        return self.enable_secure_mode().start()

    def restart(self):
        """Kills the broker and starts it again."""
        self.node.kill()
        self.start()


class TwoShardBroker(Standalone):
    """A standalone broker whose requests cross shards, and which logs its counters."""

    shapes = ((None, 2),)
    memory, wal_size = "1GiB", "64MiB"

    def __init__(self, work):
        super().__init__(work)
        self.node.environment["TAILWATER_LOG"] += ",tailwater::counters=info"
