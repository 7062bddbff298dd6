"""Scenarios that follow docs/cluster.md to convert a standalone broker, and to add and remove nodes."""

import json

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

from system.cluster import faults, replicas
from system.cluster.workload import Workload
from system.harness.cluster import AUTHORIZER, VOTERS
from system.harness.node import NamespaceNode

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]


TOPIC, GROUP, RECORDS = "orders", "billing", 3000
PARTITIONS = 3
FIRST_VOTER = "1@h1:9093"
LISTEN = ["--listen", "0.0.0.0:9092"]


def write_history(cluster, node):
    """Writes committed and aborted transactions of 1 KB records, and has a group consume a third of them."""
    cluster.create_topic(TOPIC, PARTITIONS)
    producer = Producer({"bootstrap.servers": node.address, "transactional.id": "history"})
    producer.init_transactions(120)
    for first in range(0, RECORDS, 500):
        for end_transaction in (producer.abort_transaction, producer.commit_transaction):
            producer.begin_transaction()
            for number in range(first, first + 500):
                producer.produce(TOPIC, f"{number:1000}", partition=number % PARTITIONS)
            producer.flush(120)
            end_transaction(120)
    return consume(cluster, node.address, RECORDS // 3)


def consume(cluster, bootstrap, count):
    """Consumes `count` more records in the group, commits, and returns their numbers."""
    config = {
        "bootstrap.servers": bootstrap,
        "group.id": GROUP,
        "auto.offset.reset": "earliest",
        "enable.auto.commit": False,
    }
    consumer, messages = Consumer(config), []
    consumer.subscribe([TOPIC])
    cluster.wait(
        f"{GROUP} has read {count} records",
        lambda: messages.extend(consumer.consume(count - len(messages), 1)) or len(messages) == count,
    )
    ends = {message.partition(): message.offset() + 1 for message in messages}
    consumer.commit(offsets=[TopicPartition(TOPIC, *end) for end in ends.items()], asynchronous=False)
    consumer.close()
    return [int(message.value()) for message in messages]


def describe(cluster, node):
    """Returns what a conversion must preserve, as a node reports it."""
    commands = [("acls", "list"), ("users", "list"), ("quotas", "list"), ("groups", "lag", GROUP)]
    found = [json.loads(cluster.command(*words, "--format", "json", at=node)) for words in commands]
    assert all(found), found
    found[-1] = [(row["partition"], row["committed_offset"], row["log_end_offset"]) for row in found[-1]]
    metadata = node.metadata()
    return (
        found,
        metadata["cluster_id"],
        next(topic["topic_id"] for topic in metadata["topics"] if topic["name"] == TOPIC),
    )


def grow(cluster, first, consumed):
    """Converts the running standalone broker `first`, grows it to three nodes under load, and checks what it had."""
    cluster.command("users", "add", "alice", stdin="wonderland\n")
    cluster.command("acls", "allow", "alice", "read", f"topic:{TOPIC}")
    cluster.command("quotas", "set", "--user", "alice", "produce=1MB")
    before = describe(cluster, first)
    first.stop()
    secret = cluster.secret_file()
    joined = ["--voters", FIRST_VOTER, "--cluster-secret-file", secret]
    first.flags = joined
    first.start()
    first.expect_error("--convert-to-cluster")
    first.start("--convert-to-cluster")
    cluster.wait_until_replicated()
    cluster.say("node 1 is converted")
    # The producers' bootstrap list must have the new nodes, because nothing makes them refresh their metadata in time.
    added = [cluster.add(node_id, *joined, "--cluster-advertise", f"h{node_id}:9093") for node_id in (2, 3)]
    workload = Workload(cluster, producers_only=True)
    for node in added:
        node.start()
    cluster.wait_until_replicated()
    for node_id in (2, 3):
        cluster.command("cluster", "add-voter", node_id, "--yes")
    cluster.command("cluster", "rebalance", "--replication-factor", 3, "--yes")
    cluster.say("the cluster has three voters and three replicas")
    for node in cluster.running():
        node.flags = ["--voters", VOTERS, "--cluster-secret-file", secret]
    cluster.wait_until_replicated()
    with faults.replaced(cluster, first):
        faults.wait_for_failover(cluster, workload, first)
        for node in cluster.running():
            after = describe(cluster, node)
            assert after == before, f"{node} has {after}, but the standalone broker had {before}"
        consumed += consume(cluster, cluster.bootstrap, RECORDS - len(consumed))
        assert sorted(consumed) == list(range(RECORDS)), f"{GROUP} missed records or read some twice"
        cluster.say("without the original disk, records, offsets, users, ACLs and quotas are unchanged")
    faults.recover(cluster, workload)
    replicas.finish(cluster, workload)


def start_standalone(node):
    node.start_and_wait(*LISTEN, "--advertise", node.address)


def test_convert(cluster):
    cluster.configure(AUTHORIZER)
    first = cluster.add(1)
    start_standalone(first)
    grow(cluster, first, write_history(cluster, first))


def roll_back(cluster, promoted, source):
    """Promotes a second topic, writes to it, and copies the new record back, as docs/migrate.md describes."""
    cluster.command("links", "switchover", "old", "--one-way", "--topics", "returns")
    cluster.command("produce", "returns", "after", at=promoted)
    added = cluster.command("consume", "returns", "-p", 0, "-o", 1, "--format", "jsonl", at=promoted)
    cluster.command("produce", "returns", "-p", 0, "--input", "jsonl", at=source, stdin=added)
    source.kill()
    start_standalone(source)
    cluster.command("produce", "returns", "again", at=source)
    assert cluster.command("consume", "returns", "-o", 0, at=source).split() == ["before", "after", "again"]


def test_convert_mirror(cluster):
    cluster.configure(AUTHORIZER)
    source = cluster.nodes[1] = NamespaceNode(cluster, 1, [], host=6)
    # After a restart, the source allocates producer IDs from a range that the mirror uses too.
    start_standalone(source)
    source.stop()
    start_standalone(source)
    consumed = write_history(cluster, source)
    cluster.create_topic("returns", 1)
    cluster.command("produce", "returns", "before")
    first = cluster.add(1)
    start_standalone(first)
    cluster.command(
        "links", "create", "old", "--from", source.address, "--topics", f"{TOPIC}|returns", "--groups", GROUP
    )
    cluster.command("links", "switchover", "old", "--one-way", "--topics", TOPIC)
    roll_back(cluster, first, source)
    source.kill()
    grow(cluster, first, consumed)


def test_resize(cluster):
    """Adds a fourth node, moves the vote and replicas of node 1 to it, and puts a node into maintenance."""
    cluster.start()
    workload = Workload(cluster)
    first, fourth = (
        cluster.nodes[1],
        cluster.add(4, "--rack", "a", "--voters", VOTERS, "--cluster-advertise", "h4:9093"),
    )
    fourth.start()
    cluster.wait_until_replicated()
    cluster.command("cluster", "rebalance", "--yes")
    assert any(4 in state["replica_nodes"] for state in fourth.partitions().values()), "node 4 has no replicas"
    cluster.say("node 4 has joined, and has replicas")
    faults.recover(cluster, workload)
    cluster.command("cluster", "maintenance", 2, "--yes")
    faults.wait_for_failover(cluster, workload, cluster.nodes[2])
    cluster.command("cluster", "maintenance", 2, "--end", "--yes")
    cluster.say("node 2 was in maintenance")
    cluster.command("cluster", "add-voter", 4, "--yes")
    cluster.command("cluster", "decommission", 1, "--yes")
    del cluster.nodes[1]
    first.expect_error("no longer registered")
    for node in cluster.running():
        node.flags = ["--rack", node.flags[1], "--voters", "2@h2:9093,3@h3:9093,4@h4:9093"]
    faults.recover(cluster, workload)
    faults.inject(cluster, workload, faults.killed, "a voter", cluster.nodes[2])
    cluster.command("cluster", "status")
    replicas.finish(cluster, workload)
