"""Brokers whose addresses and directories are the same in every run, and their records."""

import hashlib

from system.analytics.service import AnalyticsService
from system.harness.cluster import StableCluster, Standalone
from system.harness.deployment import ACL_SETTINGS
from system.harness.node import Node
from system.released.clock import START_MS
from system.tiered.records import consume

SETTINGS = {
    "offsets.topic.num.partitions": 2,
    "transaction.state.log.num.partitions": 2,
    "group.initial.rebalance.delay.ms": 0,
    # The stored members send no heartbeats, and must outlast a test on a slow machine.
    "group.consumer.session.timeout.ms": 1_800_000,
    "group.consumer.max.session.timeout.ms": 1_800_000,
    "group.streams.session.timeout.ms": 1_800_000,
    "group.streams.max.session.timeout.ms": 1_800_000,
    "group.streams.initial.rebalance.delay.ms": 0,
}
SECURITY = ACL_SETTINGS | {"delegation.token.secret.key": "the token key of the released data"}
WAL_SIZE = "32MiB"


class FixedNode(Node):
    """A node whose ports follow from its host number. They are free, because each test has its own network."""

    def __init__(self, cluster, node_id, flags):
        super().__init__(cluster, node_id, flags, host=cluster.first_host + node_id - 1)

    def choose_addresses(self):
        return [f"127.0.0.1:{9000 + 10 * self.host + index}" for index in range(3)]


class Broker(Standalone):
    """A standalone broker with the data directory `hHOST`."""

    node_class, wal_size, memory = FixedNode, WAL_SIZE, "256MiB"

    def __init__(self, work, host=1, shards=1):
        self.first_host, self.shapes = host, ((None, shards),)
        super().__init__(work)
        self.configure(SETTINGS)

    def enable_acls(self):
        self.sasl_bootstrap = self.listeners["SASL_PLAINTEXT"] = f"127.0.0.1:{9005 + 10 * self.first_host}"
        return self.configure(SECURITY)


class ThreeNodes(StableCluster):
    node_class, wal_size, first_host = FixedNode, WAL_SIZE, 1
    shapes = ((None, 2), (None, 1), (None, 1))

    def __init__(self, work):
        super().__init__(work)
        self.configure(SETTINGS | SECURITY)

    def node_flags(self):
        return [*super().node_flags(), "--cluster-secret-file", self.secret_file()]


def start_analytics(broker, *flags):
    return AnalyticsService(broker, *flags, directory=broker.work / "analytics").start()


def when_running(broker, send):
    """Returns the body of a request to a job. Its stored status says that it runs even before it has started again."""
    response = broker.wait("the job is running", lambda: (response := send()).status != 503 and response)
    return response.ok()


def produce(broker, topic, values, **options):
    broker.produce(topic, values, timestamp=START_MS, **options)


def abridged(data):
    return data if data is None or len(data) <= 400 else f"sha256:{hashlib.sha256(data).hexdigest()}"


def messages(broker, topic, isolation="read_committed"):
    """Returns the messages of all partitions, in the order of partitions and offsets."""
    partitions = broker.wait(f"{topic} exists", lambda: broker.running()[0].partitions(topic))
    earliest = -2
    found = consume(broker.bootstrap, topic, [earliest] * len(partitions), isolation)
    return sorted(found, key=lambda message: (message.partition(), message.offset()))


def records(broker, topic, isolation="read_committed"):
    """Returns all that a client sees of each record."""
    return [
        [each.partition(), each.offset(), each.timestamp()[1], each.key(), abridged(each.value()), each.headers()]
        for each in messages(broker, topic, isolation)
    ]


def values(broker, topic):
    """Returns the values of a topic that a job writes, whose offsets depend on the number of its commits."""
    return [message.value() for message in messages(broker, topic)]
