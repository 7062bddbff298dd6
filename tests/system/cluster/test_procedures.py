"""Scenarios that follow the recovery procedures of docs/cluster.md while producers run."""

import shutil

import pytest
from confluent_kafka import OFFSET_BEGINNING, Consumer, TopicPartition

from system.cluster import faults, replicas
from system.cluster.workload import EVENTS, PARTITIONS, Workload
from system.harness.cluster import VOTERS
from system.harness.node import NamespaceNode

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


def finish(cluster, workload):
    faults.recover(cluster, workload)
    faults.inject(cluster, workload, faults.killed, "a leader", cluster.leader(EVENTS, 0))
    replicas.finish(cluster, workload)


def read_every_partition(cluster, node):
    consumer, seen = (
        Consumer(
            {"bootstrap.servers": node.address, "group.id": "unused", "enable.auto.commit": False, "log_level": 0}
        ),
        set(),
    )
    consumer.assign([TopicPartition(EVENTS, index, OFFSET_BEGINNING) for index in range(PARTITIONS)])
    cluster.wait(
        f"{node} serves all partitions",
        lambda: (
            seen.update(it.partition() for it in consumer.consume(100, 1) if not it.error()) or len(seen) == PARTITIONS
        ),
    )
    consumer.close()


def test_recover(cluster):
    # The survivor must be in sync when the others fail.
    cluster.configure({"broker.session.timeout.ms": 3000, "replica.stall.time.max.ms": 0})
    cluster.cli.run("keys", "generate", cluster.work / "key")
    key = ["--encryption-key", f"file:{cluster.work / 'key'}"]
    survivor, *lost = cluster.start(*key).running()
    workload = Workload(cluster, producers_only=True)
    recover = ["cluster", "recover", "--data-dir", survivor.data, *key]
    with faults.stopped(cluster, survivor):
        cluster.cli.run(*recover, "--yes", status=1, says="is running at")
    faults.recover(cluster, workload)
    for node in lost:
        node.kill()
    read_every_partition(cluster, survivor)
    assert cluster.command("consume", EVENTS, "--from-beginning", "--follow", "-n", 3, at=survivor).count("\n") == 3
    survivor.stop()
    segment = max(survivor.data.glob("*-*/*/*.log"), key=lambda path: path.stat().st_size)
    moved = segment.rename(cluster.work / "segment")
    cluster.cli.run(*recover, "--yes", status=1, says="is damaged")
    assert cluster.cli.rows(*recover, "--skip-verify", says="dry run")["node"] == survivor.id
    moved.rename(segment)
    cluster.cli.run(*recover, "--yes", says="recovered")
    survivor.start()
    workload.wait_for_progress()
    for node in lost:
        node.start()
        node.expect_error("recovered without this node")
        shutil.rmtree(node.data)
        node.start_and_wait()
        cluster.command("cluster", "add-voter", node.id, "--yes")
    finish(cluster, workload)


def test_restore_node_and_change_addresses(cluster):
    node, backup = cluster.start().nodes[2], cluster.work / "backup"
    workload = Workload(cluster, producers_only=True)
    with faults.stopped(cluster, node):
        shutil.copytree(node.data, backup)
    faults.recover(cluster, workload)
    node.kill()
    shutil.rmtree(node.data)
    backup.rename(node.data)
    faults.wait_for_failover(cluster, workload, node)
    node.start("--restored-from-backup")
    faults.recover(cluster, workload)
    with faults.stopped(cluster, node):
        next(node.data.rglob("*.log")).unlink()
    node.wait_for_log("keeping the files of a discarded replica")
    faults.recover(cluster, workload)
    for node in cluster.running():
        node.stop()
    for node in cluster.nodes.values():
        node.flags[-1] = VOTERS.replace("9093", "9193")
        node.start()
    finish(cluster, workload)


def test_node_that_is_restored_without_the_flag_asks_for_it(cluster):
    controller, backup = cluster.start().controller(), cluster.work / "backup"
    node = next(it for it in cluster.running() if it is not controller)
    with node.paused():
        shutil.copytree(node.data, backup)
    topic = cluster.topic()
    cluster.produce(topic, ["kept"])
    cluster.wait_until_replicated()
    node.kill()
    shutil.rmtree(node.data)
    backup.rename(node.data)
    node.start()
    node.wait_for_log("start it once with --restored-from-backup")
    node.stop()
    node.start_and_wait("--restored-from-backup")
    cluster.wait_until_replicated()
    cluster.move_leader(topic, 0, node)
    assert [it.value() for it in cluster.consume(topic)] == [b"kept"]


def test_replace_node_on_another_host(cluster):
    old, voters = cluster.start().nodes[3], VOTERS.replace("h3", "h4")
    workload = Workload(cluster, producers_only=True)
    old.kill()
    faults.wait_for_failover(cluster, workload, old)
    new = cluster.nodes[3] = NamespaceNode(cluster, 3, old.flags, host=4)
    for node in cluster.nodes.values():
        node.flags[-1] = voters
    new.start()
    finish(cluster, workload)


@pytest.mark.parametrize("replicas", [1, 3])
def test_status_names_a_damaged_last_replica(cluster, replicas):
    cluster.start().command("topics", "create", "only", "-p", 1, "--replication-factor", replicas)
    cluster.command("produce", "only", stdin="x" * 500_000)
    survivor = cluster.leader("only", 0)
    for node in cluster.running():
        if replicas > 1 and node is not survivor:
            node.kill()
    survivor.stop()
    max(survivor.data.glob("*-*/*/*.log"), key=lambda path: path.stat().st_size).unlink()
    if replicas > 1:
        cluster.cli.run("cluster", "recover", "--data-dir", survivor.data, "--skip-verify", "--yes")
    survivor.start_and_wait()
    cluster.wait("the status shows the damage", lambda: "damaged" in cluster.command("cluster", "status", at=survivor))
    assert "1 damaged partition" in cluster.cli.text("check", "cluster", "-b", survivor.address, status=2)


def test_copy_beside_the_original(cluster):
    originals, flags = cluster.start().running(), ["--voters", "1@h4:9093,2@h5:9093,3@h6:9093"]
    workload = Workload(cluster, producers_only=True)
    copies = [NamespaceNode(cluster, node.id, flags, host=node.id + 3) for node in originals]
    for node in originals:
        node.kill()
    for node, copy in zip(originals, copies):
        shutil.copytree(node.data, copy.data)
        node.start()
    faults.recover(cluster, workload)
    for copy in copies:
        copy.start()
    cluster.wait(
        "the copy has formed",
        lambda: {broker["host"] for broker in copies[0].metadata()["brokers"]} == {"h4", "h5", "h6"},
    )
    finish(cluster, workload)
