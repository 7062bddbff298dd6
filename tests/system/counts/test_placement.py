"""Checks that more shards do not make a request more expensive, with default settings (docs/scaling.md).

The brokers run with more shards than CPUs, so this compares counts and no times. Each test prints its counts.
"""

import contextlib
import resource
import time
from pathlib import Path

import pytest

from system.counts.probes import wait_until_stable
from system.counts.shard_workloads import APIS, call, one_record
from system.harness.cluster import StableCluster, Standalone
from system.harness.metrics import Scrape
from system.harness.protocol import Connection

pytestmark = [pytest.mark.timeout(1200), pytest.mark.parametrize("engine", ["glommio", "uring"])]

REQUESTS = 100
# The pause between two requests. It keeps a shard of a debug build far from saturation.
REQUEST_INTERVAL_S = 0.03
# The limit on a count with many shards, as a multiple of the count that it is compared with.
RATIO_MAX = 1.5
# The state ESTABLISHED in /proc/net/tcp.
ESTABLISHED = "01"


@contextlib.contextmanager
def started(deploy, engine, *shard_counts):
    """Yields a standalone broker or a cluster whose nodes have these numbers of shards."""
    with deploy("placement", Standalone if len(shard_counts) == 1 else StableCluster) as deployment:
        deployment.shapes = [(engine, shards) for shards in shard_counts]
        for node in deployment.nodes.values():
            node.engine, node.shards = deployment.shapes[0]
        deployment.memory = f"{max(512, 64 * max(shard_counts))}MiB"
        deployment.wal_size = "32MiB"
        yield deployment.start()


def create_topic(deployment, name, partitions, configs=None):
    topic = {"name": name, "num_partitions": partitions, "replication_factor": -1}
    topic["configs"] = [{"name": key, "value": value} for key, value in (configs or {}).items()]

    with contextlib.closing(Connection(deployment.running()[0].address, APIS, timeout=120)) as connection:
        call(connection, "CreateTopics", 5, topics=[topic], timeout_ms=120_000)
    deployment.wait(f"all nodes know {name}", lambda: all(node.partitions(name) for node in deployment.running()))


def produce(connection, topic, partitions):
    """Sends one request with a batch for each partition, as the Java producer does for keyed records."""
    batches = [{"index": index, "records": one_record()} for index in partitions]
    call(connection, "Produce", 7, acks=-1, timeout_ms=60_000, topic_data=[{"name": topic, "partition_data": batches}])


def keyed_request_costs(deploy, engine, *shard_counts):
    """Returns the WAL fsyncs and follower fetches of all nodes, for each keyed write to 32 partitions."""
    with started(deploy, engine, *shard_counts) as deployment, contextlib.ExitStack() as stack:
        nodes = deployment.running()
        create_topic(deployment, "keyed", 32)
        deployment.wait_until_replicated()
        states = nodes[0].partitions("keyed")
        led = {node: [index for (_, index), state in states.items() if state["leader_id"] == node.id] for node in nodes}
        connections = {node: stack.enter_context(contextlib.closing(Connection(node.address, APIS))) for node in nodes}

        def write():
            for node in nodes:
                produce(connections[node], "keyed", led[node])
            time.sleep(REQUEST_INTERVAL_S)

        def counts():
            scrapes = [Scrape(node.admin) for node in nodes]
            fsyncs = sum(sum(scrape.values("wal_fsyncs_total")) for scrape in scrapes)
            return fsyncs, sum(sum(scrape.values("request_seconds_count", api="Fetch")) for scrape in scrapes)

        write()
        before = counts()
        for _ in range(REQUESTS):
            write()
        fsyncs, fetches = ((late - early) / REQUESTS for early, late in zip(before, counts(), strict=True))

    print(f"{engine}, shards {shard_counts}: {fsyncs:.2f} WAL fsyncs and {fetches:.2f} follower fetches per write")
    return fsyncs, fetches


def test_keyed_request_takes_at_most_2_fsyncs_on_32_shards(deploy, engine):
    fsyncs, _ = keyed_request_costs(deploy, engine, 32)
    assert 1 <= fsyncs <= 2


@pytest.mark.slow
def test_replicated_keyed_request_costs_the_same_on_12_shards(deploy, engine):
    one_shard = keyed_request_costs(deploy, engine, 1, 1, 1)
    twelve_shards = keyed_request_costs(deploy, engine, 12, 12, 12)
    for few, many in zip(one_shard, twelve_shards, strict=True):
        assert 0 < many <= RATIO_MAX * few


def test_write_to_three_leaders_takes_one_fsync_for_each_replica(deploy, engine):
    fsyncs, _ = keyed_request_costs(deploy, engine, 1, 1, 1)
    assert 8 <= fsyncs <= 10


def test_as_many_busy_topics_as_shards_leave_none_idle(deploy, engine):
    shards, rounds = 64, 5
    # Glommio locks 256 KiB for each shard, so the usual limit of 8 MiB allows only 32.
    locked_bytes_max, _ = resource.getrlimit(resource.RLIMIT_MEMLOCK)
    if engine == "glommio" and 0 <= locked_bytes_max < 16 << 20:
        shards = 32

    with started(deploy, engine, shards) as broker:
        topics = [f"topic-{number}" for number in range(shards)]
        for topic in topics:
            create_topic(broker, topic, 1)

        before = Scrape(broker.node.admin).values("wal_writes_total")
        with contextlib.closing(Connection(broker.node.address, APIS)) as connection:
            for topic in topics * rounds:
                produce(connection, topic, [0])

        # The broker repeats a scrape's result for up to a second.
        time.sleep(1)
        after = Scrape(broker.node.admin).values("wal_writes_total")

    # A shard without a topic may write an empty batch, but not one for each round.
    idle = [shard for shard in range(shards) if after[shard] - before[shard] < rounds]
    print(f"{engine}: {len(idle)} of {shards} shards are idle")
    assert not idle


def cluster_connections(cluster):
    """Returns the number of connections between the nodes, once it is stable. A few belong to the control plane."""
    ports = {int(node.cluster_address.rpartition(":")[2]) for node in cluster.running()}

    def count():
        sockets = (line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:])
        return sum(state == ESTABLISHED and int(local[-4:], 16) in ports for _, local, _, state, *_ in sockets)

    cluster.wait_until_replicated()
    wait_until_stable("the number of connections", count, seconds=2)
    return count()


def connections_by_stage(deploy, engine, *shard_counts):
    """Returns the connections between the nodes after each addition to the cluster."""
    counts = {}
    with started(deploy, engine, *shard_counts) as cluster:
        create_topic(cluster, "narrow", 1000)
        counts["1,000 partitions"] = cluster_connections(cluster)

        # The first lookup of a group creates `__consumer_offsets`, which uses all shards.
        with contextlib.closing(Connection(cluster.running()[0].address, APIS, timeout=120)) as connection:
            call(connection, "FindCoordinator", 1, key="group", key_type=0)
        counts["and a consumer group"] = cluster_connections(cluster)

        create_topic(cluster, "wide", 1000, configs={"shard.width": "1024"})
        counts["and 1,000 partitions on all shards"] = cluster_connections(cluster)

    print(f"{engine}, shards {shard_counts}: connections between nodes: {counts}")
    return counts


@pytest.mark.slow
def test_unequal_nodes_need_no_more_connections(deploy, engine):
    equal = connections_by_stage(deploy, engine, 12, 12, 12)
    unequal = connections_by_stage(deploy, engine, 12, 11, 10)
    for stage, count in unequal.items():
        assert 0 < count <= RATIO_MAX * equal[stage], stage
