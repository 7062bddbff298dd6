"""Clusters that lose nodes and disks, and are restored from the bucket or from disk snapshots."""

import json
import re
import shlex
import shutil
from pathlib import Path

import pytest

from system.harness.cluster import AUTHORIZER, Node
from system.harness.stores import http
from system.harness.web import request
from system.tiered.records import FIRST_TIMESTAMP_MS, CompactedTopic, Sequence
from system.tiered.tiered_cluster import EARLIEST_LOCAL, LATEST

PARTITIONS = 3
GROUP, COMMITTED_OFFSET = "billing", 5


def describe(deployment):
    """Returns what a restore must preserve besides records."""
    commands = [(name, "list") for name in ("acls", "users", "quotas")] + [
        ("topics", "describe", name, "--configs") for name in ("events", "table")
    ]
    found = [deployment.rows(*words) for words in commands]
    found.append([(row["partition"], row["committed_offset"]) for row in deployment.rows("groups", "lag", GROUP)])
    assert all(found), found
    return found


def replace_disk(deployment, node):
    """Checks that a node with an empty disk copies nothing that the leaders have only in the bucket."""
    node.kill()
    shutil.rmtree(node.data)
    deployment.wait(
        f"{node} leads nothing",
        lambda: all(deployment.leader("events", index) is not node for index in range(PARTITIONS)),
    )
    starts = deployment.wait(
        "local segments are deleted", lambda: all(found := deployment.offsets("events", EARLIEST_LOCAL)) and found
    )
    node.start()
    deployment.wait_until_replicated()
    deployment.wait(
        "the new replicas have skipped the remote records",
        lambda: node.metric("remote_replica_attaches_total") >= PARTITIONS,
    )
    replicas = {it["partition"]: it for it in json.loads(http(f"http://{node.admin}/v1/partitions"))["partitions"]}
    assert all(replicas[f"events-{index}"]["local_start_offset"] >= start for index, start in enumerate(starts)), (
        replicas
    )
    deployment.say(f"{node} has a new disk, and copied {node.metric('replication_bytes_in_total') / 1e6:.0f} MB")


def kill_in_turn(deployment, events, megabytes):
    """Kills each node while records are in flight, and restarts it with the current key flags."""
    for node in deployment.running():
        events.send(megabytes / 6)
        node.kill()
        events.write(megabytes / 6)
        node.start()
        deployment.wait_until_replicated()
    deployment.say("each node was killed under load")


def rotate_key(deployment, events, old, megabytes):
    """Follows the rolling rotation of docs/encryption.md, with kills instead of restarts."""
    new = deployment.generate_key("new.key")
    for current, previous in ((old, new), (new, old)):
        deployment.key_flags = ["--encryption-key", current, "--encryption-previous-key", previous]
        kill_in_turn(deployment, events, megabytes / 2)
    outputs = [
        deployment.cli.text("keys", "rotate", "--remote-storage", deployment.url, *deployment.key_flags)
        for _ in range(2)
    ]
    first, second = (int(re.search(r"rewrapped (\d+) key", output)[1]) for output in outputs)
    assert first > 0 and second == 0, outputs
    deployment.key_flags = ["--encryption-key", new]


def wait_for_snapshots(deployment, topics):
    """Waits until a restore would include all that these compacted topics have now."""
    ends = {topic: deployment.offsets(topic, LATEST) for topic in topics}

    def is_complete():
        reports = deployment.restore(deployment.work / "dry-run", "--dry-run")
        return all(
            report["end_offset"] >= end
            for topic in topics
            for report, end in zip(reports[topic], ends[topic], strict=True)
        )

    deployment.wait(f"{topics} are backed up", is_complete)


def grow(deployment, first, *others):
    """Makes a cluster of a standalone broker, as docs/cluster.md describes."""
    first.stop()
    joined = ["--voters", first.voter, "--cluster-secret-file", deployment.secret_file()]
    first.start_and_wait("--convert-to-cluster", *joined)
    for node in others:
        node.start(*joined, "--cluster-advertise", node.cluster_address)
    deployment.wait_until_replicated()
    for node in others:
        deployment.command("cluster", "add-voter", node.id, "--yes")
    deployment.command("cluster", "rebalance", "--replication-factor", 3, "--yes")
    deployment.wait_until_replicated()


@pytest.mark.parametrize("megabytes", [30, pytest.param(4000, marks=[pytest.mark.slow, pytest.mark.timeout(3600)])])
def test_disaster(deployment, megabytes):
    old_key = deployment.generate_key("old.key")
    deployment.key_flags = ["--encryption-key", old_key]
    deployment.configure(AUTHORIZER).start(*deployment.remote_flags, "--cluster-secret-file", deployment.secret_file())
    nodes = deployment.running()
    segment_bytes = max(1, min(32, megabytes // 100)) << 20
    deployment.create_tiered(
        "events", PARTITIONS, {"segment.bytes": segment_bytes, "local.retention.bytes": segment_bytes}
    )
    events, table = Sequence(deployment.bootstrap, "events", [0] * PARTITIONS), CompactedTopic(deployment, "table")
    events.write(megabytes * 0.4)
    table.write(80)
    deployment.command("users", "add", "alice", stdin="wonderland\n")
    deployment.command("acls", "allow", "alice", "read", "topic:events")
    deployment.command("quotas", "set", "--user", "alice", "produce=1MB")
    deployment.command("groups", "reset", GROUP, "--topic", "events", "--to", COMMITTED_OFFSET, "--execute")
    before = describe(deployment)

    replace_disk(deployment, deployment.leader("events", 0))
    rotate_key(deployment, events, old_key, megabytes * 0.5)
    table.write(25)
    wait_for_snapshots(deployment, ["table", "__consumer_offsets"])
    deployment.wait("all records are uploaded", lambda: deployment.uploaded("events") == events.ends)
    events.write(megabytes * 0.1)
    uploaded = deployment.uploaded("events")
    deployment.lose_disks()

    first = nodes[0]
    deployment.cli.run(
        "restore", deployment.url, "--data-dir", first.data, "--encryption-key", old_key, status=1, says="master key"
    )
    reports = deployment.restore(first.data, "--cluster")["events"]
    ends = [report["end_offset"] for report in reports]
    deployment.say(
        f"all disks were lost; written up to {events.ends}, uploaded at least up to {uploaded}, restored up to {ends}"
    )
    for report, least, most in zip(reports, uploaded, events.ends, strict=True):
        assert report["start_offset"] == 0 and least <= report["end_offset"] <= most, report
        assert report["max_timestamp_ms"] == FIRST_TIMESTAMP_MS + report["end_offset"] - 1, report
    deployment.start_restored()
    assert {len(state["replica_nodes"]) for state in first.partitions().values()} == {3}
    events = Sequence(deployment.bootstrap, "events", ends)
    events.check()
    table.check(first.address)
    after = describe(deployment)
    assert after == before, f"restored {after}, expected {before}"
    deployment.say("records, configurations, ACLs, users, quotas and offsets are restored")

    first.kill()
    events.write(1)
    deployment.wait("the new cluster uploads", lambda: deployment.uploaded("events") == events.ends)
    events.check()
    table.write(5)
    table.check()
    deployment.verify()


@pytest.mark.parametrize("store", ["file"], indirect=True)
@pytest.mark.parametrize("is_cluster", [False, True])
def test_empty_nodes_wait_for_a_restore(deployment, is_cluster):
    if is_cluster:
        deployment.start(*deployment.remote_flags)
    else:
        deployment.start_standalone()
    nodes = deployment.running()
    deployment.create_diskless("events", 1)
    deployment.command("produce", "events", "kept")

    def return_with_empty_disks(*flags):
        deployment.lose_disks()
        for node in nodes:
            node.start(*flags)

    return_with_empty_disks()
    for node in nodes:
        node.wait_for_log("waiting for a restore")
        response = request("GET", f"http://{node.admin}/readyz")
        assert response.status == 503 and b"--remote-new-cluster" in response.body, response
        assert request("GET", f"http://{node.admin}/healthz").status == 200

    # The logged command works while the nodes wait, and they continue by themselves.
    deployment.cli.run(*shlex.split(re.search("`tailwater (restore .*?)`", nodes[-1].log.read_text())[1]))
    deployment.wait_until_replicated()
    assert deployment.command("consume", "events", "-p", 0, "-n", 1).strip() == "kept"

    return_with_empty_disks("--remote-new-cluster")
    deployment.wait_until_replicated()
    assert not nodes[0].partitions("events")


def start_from_snapshots(deployment):
    """Checks that the copy rejects writes and says why. Returns the bucket's objects from before its startup."""
    for node in deployment.running():
        node.kill()
    objects = deployment.objects()
    for node in deployment.nodes.values():
        shutil.rmtree(node.data)
        shutil.copytree(node.data.with_suffix(".snapshot"), node.data)
        node.start()
    deployment.wait_until_replicated()
    deployment.cli.run("produce", "events", "rejected", status=1, says="cluster bucket --help")
    deployment.cli.run("cluster", "status", says="another copy of this cluster")
    assert "bucket conflict" in deployment.cli.text("check", "cluster", status=2)
    return objects


@pytest.mark.slow
@pytest.mark.parametrize("store", ["file"], indirect=True)
def test_disk_snapshots(deployment):
    nodes = deployment.start(*deployment.remote_flags).running()
    deployment.create_tiered("events", 1)
    events, table = Sequence(deployment.bootstrap, "events", [0]), CompactedTopic(deployment, "table")
    events.write(2)
    table.write(20)
    snapshot_ends = list(events.ends)
    for node in nodes:
        node.kill()
    for node in nodes:
        shutil.copytree(node.data, node.data.with_suffix(".snapshot"))
        node.start()
    events.write(4)
    table.write(25)
    deployment.wait_until_offloaded("events")
    wait_for_snapshots(deployment, ["table"])

    for resolution, ends in (("detach", snapshot_ends), ("adopt", events.ends)):
        objects = start_from_snapshots(deployment)
        deployment.command("cluster", "bucket", resolution, "--yes")
        copy = Sequence(deployment.bootstrap, "events", ends)
        for node in nodes:
            for topic in ("events", "table"):
                deployment.move_leader(topic, 0, node)
            copy.write(1)
            copy.check()
        if resolution == "detach":
            assert deployment.objects() == objects
    table.check()
    deployment.wait_until_offloaded("events")
    deployment.verify()


@pytest.mark.parametrize("store", ["file"], indirect=True)
@pytest.mark.parametrize("is_cluster", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_current_copy_leaves_the_bucket_to_the_running_original(deployment, is_cluster):
    # The original has six intervals to reject the copy.
    flags = deployment.remote_flags = [flag.replace("=200ms", "=2s") for flag in deployment.remote_flags]
    nodes = deployment.start(*flags).running() if is_cluster else [deployment.start_standalone()]
    deployment.create_tiered("events", 1)
    events = Sequence(deployment.bootstrap, "events", [0])
    events.write(1)
    deployment.wait_until_offloaded("events")
    copies = [Node(deployment, node.id, flags, host=node.id + 3) for node in nodes]
    for node, copy in zip(nodes, copies):
        with node.paused():
            shutil.copytree(node.data, copy.data)
    for copy in copies:
        copy.start(*(["--voters", ",".join(each.voter for each in copies)] if is_cluster else []))
    deployment.wait(
        "the copy has noticed", lambda: any("another copy of this cluster" in copy.log.read_text() for copy in copies)
    )
    deployment.command("topics", "delete", "events", "--yes", at=copies[0])
    events.write(1)
    deployment.wait_until_offloaded("events")
    events.check()
    deployment.verify()


@pytest.mark.slow
@pytest.mark.parametrize("store", ["file"], indirect=True)
def test_new_node_of_a_copy_leaves_the_bucket_to_the_running_original(deployment):
    flags = [flag.replace("=200ms", "=3s") for flag in deployment.remote_flags]
    original = deployment.add(2, *flags)
    original.start_and_wait("--voters", original.voter)
    deployment.create_tiered("events", 1)
    events = Sequence(original.address, "events", [0])
    events.write(1)
    deployment.wait_until_offloaded("events")
    # The node with the lowest ID writes the metadata backups, and this one does not wait for its first check.
    copy, newcomer = Node(deployment, 2, flags, host=5), Node(deployment, 1, deployment.remote_flags, host=4)
    with original.paused():
        shutil.copytree(original.data, copy.data)
    backups = deployment.objects("/metadata/")
    newcomer.start("--voters", copy.voter, "--cluster-advertise", newcomer.cluster_address)
    copy.start_and_wait("--voters", copy.voter)
    deployment.command("topics", "delete", "events", "--yes", at=copy)
    newcomer.wait_for_log("copied cluster")
    assert deployment.objects("/metadata/") == backups
    events.check()
    deployment.verify()


@pytest.mark.slow
@pytest.mark.parametrize("store", ["file"], indirect=True)
def test_status_shows_a_lost_manifest(deployment):
    deployment.start(*deployment.remote_flags).create_tiered("events", 1)
    events = Sequence(deployment.bootstrap, "events", [0])
    events.write(1)
    # A replica that still had the records would upload them again.
    for node in deployment.running():
        deployment.move_leader("events", 0, node)
        deployment.wait_until_offloaded("events")
    [topics] = Path(deployment.url.removeprefix("file://")).glob("*/topics")
    shutil.rmtree(topics)
    leader = deployment.leader("events", 0)
    deployment.move_leader("events", 0, next(node for node in deployment.running() if node is not leader))
    deployment.wait("the status shows it", lambda: "damaged" in deployment.command("cluster", "status"))
    deployment.command("topics", "trim", "events", "-p", 0, "-o", events.ends[0], "--yes")
    deployment.wait("the status is healthy", lambda: "damaged" not in deployment.command("cluster", "status"))


def check_every_leader(deployment, events, table):
    for node in deployment.running():
        for topic in ("events", "table"):
            deployment.move_leader(topic, 0, node)
        events.write(0.1)
        table.write(3)
        deployment.wait_until_offloaded("events")
        events.check()
        table.check()
    deployment.verify()


@pytest.mark.slow
@pytest.mark.parametrize("store", ["file"], indirect=True)
def test_standalone_drill_then_overwrite(deployment):
    node, snapshot = deployment.start_standalone(), deployment.work / "snapshot"
    deployment.create_tiered("events", 1)
    events, table = Sequence(node.address, "events", [0]), CompactedTopic(deployment, "table")
    events.write(1)
    deployment.wait_until_offloaded("events")
    node.stop()
    shutil.copytree(node.data, snapshot)
    node.start_and_wait()
    deployment.command("produce", "events", "only in the original")
    deployment.wait_until_offloaded("events")
    node.stop()
    shutil.rmtree(node.data)
    snapshot.rename(node.data)

    objects = deployment.objects()
    node.start_and_wait("--set", "remote.storage.conflict=detach")
    events.write(1)
    node.stop()
    node.start_and_wait()
    deployment.cli.run("produce", "events", "rejected", status=1, says="cluster bucket --help")
    deployment.cli.run("cluster", "status", says="another copy of this cluster")
    deployment.cli.run("cluster", "bucket", "overwrite", "--yes", status=1, says="Convert a standalone broker")
    deployment.cli.run("configs", "unset", "remote.storage.conflict", status=1, says="cannot be removed")
    assert deployment.objects() == objects

    node.stop()
    node.start_and_wait(
        "--convert-to-cluster", "--voters", node.voter, "--cluster-secret-file", deployment.secret_file()
    )
    deployment.command("cluster", "bucket", "overwrite", "--yes")
    grow(deployment, node, *(deployment.add(node_id, *deployment.remote_flags) for node_id in (2, 3)))
    check_every_leader(deployment, events, table)


@pytest.mark.slow
@pytest.mark.parametrize("store", ["file"], indirect=True)
def test_recover_quorum_from_a_stale_node(deployment):
    survivor, intact, lost = deployment.start(*deployment.remote_flags).running()
    deployment.create_tiered("events", 1)
    events, table = Sequence(deployment.bootstrap, "events", [0]), CompactedTopic(deployment, "table")
    deployment.tool("TopicCommand", "--create", "--topic", "elsewhere", "--replica-assignment", "3:2")
    elsewhere = Sequence(deployment.bootstrap, "elsewhere", [0])
    elsewhere.write(1)
    events.write(1)
    table.write(20)
    survivor.stop()
    events.write(1)
    table.write(25)
    deployment.wait_until_offloaded("events")
    wait_for_snapshots(deployment, ["table"])
    for node in (intact, lost):
        node.kill()
    shutil.rmtree(lost.data)

    deployment.cli.run("cluster", "recover", "--data-dir", survivor.data, "--yes", says="wipe any intact disk")
    survivor.start_and_wait()
    intact.start_and_wait("--restored-from-backup")
    lost.start_and_wait()
    for node in (intact, lost):
        deployment.command("cluster", "add-voter", node.id, "--yes")
    deployment.tool("LeaderElectionCommand", "--election-type", "UNCLEAN", "--topic", "elsewhere", "--partition", 0)
    deployment.wait_until_replicated()
    deployment.move_leader("elsewhere", 0, lost)
    elsewhere.write(1)
    elsewhere.check()
    check_every_leader(deployment, events, table)
