"""Runs stock clients against a broker with shard-direct routing. The clients must connect to the owning shard, so
that the broker counts no cross-shard requests.
"""

import re
import signal
import subprocess
from collections import Counter

from system.clients import matrix
from system.clients.group_steps import PROTOCOLS, finish, start_groups
from system.clients.group_workload import Workload
from system.clients.target import Target
from system.harness.cluster import TwoShardBroker
from system.harness.group import PARTITIONS
from system.harness.installation import JARS, JAVA
from system.harness.waiting import wait_until

SHARDS = 3
FLAGS = ["--shard-direct", "--shard-port-base", "0"]
RECORDS, RECORD_BYTES = 20_000, 1000


def counted(broker):
    """Returns the broker's counters since startup, by name."""
    log = broker.node.log
    before = log.stat().st_size
    broker.node.process.send_signal(signal.SIGUSR1)
    block = re.compile(r"counters since startup:\n((?:\w+ \d+\n)+)")
    counters = wait_until("the broker logs its counters", lambda: block.search(log.read_bytes()[before:].decode()), 20)
    return {name: int(number) for name, number in (line.split() for line in counters[1].splitlines())}


def java_producer(broker):
    broker.topic(PARTITIONS, name="sizes")
    props = ["--producer-props", f"bootstrap.servers={broker.bootstrap}", "acks=all", "batch.size=8192"]
    load = ["--num-records", str(RECORDS), "--record-size", str(RECORD_BYTES), "--throughput", "-1"]
    words = [*JAVA, "-cp", JARS, "org.apache.kafka.tools.ProducerPerformance", "--topic", "sizes", *load, *props]
    output = subprocess.run(words, check=True, timeout=60, capture_output=True, text=True).stdout
    assert f"{RECORDS} records sent" in output, output


def log_dirs(broker):
    """Checks that exactly one shard reports each partition, with the right size."""
    output = broker.tool("LogDirsCommand", "--describe", "--topic-list", "sizes")
    assert len(set(re.findall(r'"broker":(\d+)', output))) == SHARDS, output
    sizes = re.findall(r'"partition":"(sizes-\d+)","size":(\d+)', output)
    assert len(sizes) == len(dict(sizes)) == 6, output
    total = sum(int(size) for _, size in sizes)
    least = RECORDS * RECORD_BYTES
    assert least <= total <= least * 1.05, f"{total} bytes reported for {least} produced: {output}"


def consumer_groups(broker, groups):
    listed = Counter(broker.tool("consumer.group.ConsumerGroupCommand", "--list").split())
    assert listed == Counter(groups), f"listed {listed}, expected {groups}"
    output = broker.tool("consumer.group.ConsumerGroupCommand", "--describe", "--all-groups", "--offsets")
    missing = [group for group in groups if group not in output]
    assert not missing, f"not described: {missing}: {output}"


def brokers_are_shards(broker):
    nodes = broker.admin.list_topics(timeout=20).brokers
    assert sorted(nodes) == [1000 + shard for shard in range(SHARDS)], nodes
    assert broker.bootstrap not in [f"{node.host}:{node.port}" for node in nodes.values()], nodes


def no_cross_shard_requests(broker):
    counters = counted(broker)
    assert counters.get("wal_writes", 0) > 0, counters
    assert "cross_shard_requests" not in counters, (
        f"{counters['cross_shard_requests']} cross-shard requests: {counters}"
    )


def test_clients_connect_to_the_owning_shard(deploy, report, subtests):
    with deploy("direct", TwoShardBroker) as broker:
        broker.node.shards = SHARDS
        workload = Workload(broker, report, 6000, *FLAGS)
        lanes = workload.add_groups("direct", PROTOCOLS)
        for lane in lanes:
            lane.label += ", direct"

        with subtests.test("direct each shard is advertised as a broker"):
            brokers_are_shards(broker)
        finish(workload, start_groups(workload, lanes))
        with subtests.test("direct a Java producer to many partitions"):
            java_producer(broker)
        with subtests.test("direct kafka-log-dirs lists each partition once, with its size"):
            log_dirs(broker)
        with subtests.test("direct kafka-consumer-groups lists each group once"):
            consumer_groups(broker, [lane.group for lane in lanes])
        matrix.franz_go(Target(broker.bootstrap, broker.work), subtests)
        with subtests.test("direct no cross-shard requests"):
            no_cross_shard_requests(broker)
