"""A rolling upgrade from the release in OLD_BROKER_BIN, which tests the promises of docs/stability.md under load."""
import hashlib
import os
import subprocess

import pytest

from cli import BINARY
from system.cluster import faults, replicas
from system.cluster.workload import EVENTS, PARTITIONS, Workload
from system.harness.cluster import NamespaceCluster
from system.links import commands

OLD_BINARY = os.environ.get("OLD_BROKER_BIN")
FORMAT = "tailwater.metadata.version"
INVALID_UPDATE_VERSION = 95
# With the default timeouts, the unoptimized old build keeps dropping out of ISRs on a busy machine.
SETTINGS = {
    "replica.stall.time.max.ms": 0,
    "broker.session.timeout.ms": 15_000,
    "controller.quorum.election.timeout.ms": 2000,
    "offsets.topic.num.partitions": 6,
    "transaction.state.log.num.partitions": 6,
}

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800), pytest.mark.skipif(not OLD_BINARY, reason="OLD_BROKER_BIN does not name an earlier release")]


def digests(node):
    return {path: path.is_file() and hashlib.sha256(path.read_bytes()).digest() for path in node.data.rglob("*")}


class Mirror:
    """A link into the cluster from a standalone broker."""

    def __init__(self, cluster, source):
        self.cluster, self.source, self.values = cluster, source, []
        node = source.add(4)
        node.start_and_wait("--listen", node.address)
        source.create_topic("orders", 1)
        commands.mirror(cluster, source)
        cluster.wait("all nodes know the mirror", lambda: all(each.partitions("orders") for each in cluster.running()))

    def check(self):
        """Checks that the mirror gets a new record, and still has all others."""
        self.values.append(str(len(self.values)))
        commands.write(self.source, self.values[-1])
        commands.wait_for_records(self.cluster, *self.values)
        self.cluster.wait("the link reports no lag", lambda: commands.status(self.cluster).get("lag") == 0)


class Upgrade:
    """A cluster of the old release and its clients. If that release has them, it uses a diskless topic and a link."""

    def __init__(self, cluster, source):
        self.cluster, self.mirror = cluster.configure(SETTINGS), None
        has_level_6 = b"--remote-journal-interval" in subprocess.check_output([OLD_BINARY, "serve", "--help"])
        self.diskless = [EVENTS] * has_level_6
        (bucket := cluster.work / "bucket").mkdir()
        for node in cluster.add_voters(*["--remote-storage", bucket.as_uri()] * has_level_6):
            node.binary = OLD_BINARY
            node.start()
        cluster.wait_until_replicated()
        if has_level_6:
            cluster.command("topics", "create", EVENTS, "-p", PARTITIONS, "--storage-mode", "diskless")
            self.mirror = Mirror(cluster, source)
        self.workload = Workload(cluster)

    def inject(self, fault, role, node):
        faults.inject(self.cluster, self.workload, fault, role, node)
        if self.mirror:
            self.mirror.check()

    def switch(self, node, binary, fault=faults.stopped):
        node.binary = binary
        self.inject(fault, f"for its {'upgrade' if binary == BINARY else 'rollback'}, a node", node)


def check_level_cannot_rise(cluster, upgraded):
    supported, before = upgraded.features()
    update = {"feature": FORMAT, "max_version_level": supported[FORMAT], "upgrade_type": 1}
    request = {"timeout_ms": 10_000, "feature_updates": [update]}
    cluster.wait("the new level is rejected", lambda: upgraded.call(57, 2, request)["error_code"] == INVALID_UPDATE_VERSION)
    assert upgraded.features()[1] == before


def raise_levels(cluster):
    supported, _ = cluster.controller().features()
    levels = {name: supported[name] for name in (FORMAT, "share.version", "streams.version")}
    cluster.tool("FeatureCommand", "upgrade", *(f"--feature={name}={level}" for name, level in levels.items()))
    cluster.wait("all nodes use the new levels", lambda: all(levels.items() <= node.features()[1].items() for node in cluster.running()))
    cluster.say(f"the levels are {levels}")


def check_downgrade_is_refused(cluster, node):
    # After a kill, a startup that gets as far as recovery has the most to rewrite.
    with faults.killed(cluster, node):
        before, node.binary = digests(node), OLD_BINARY
        node.start()
        status, node.binary = node.wait_for_exit(), BINARY
        assert digests(node) == before
        assert status > 0 and "use a newer version" in node.log.read_text().splitlines()[-1]
    cluster.say(f"the old release refused the directory of {node}, and changed nothing")


def test_upgrade(cluster, deploy, cleanup):
    upgrade = Upgrade(cluster, cleanup.enter_context(deploy("source", NamespaceCluster)))
    last = cluster.controller()
    first, second = cluster.others(last)
    old_level = last.features()[0][FORMAT]
    upgrade.switch(first, BINARY)
    assert first.features()[0][FORMAT] > old_level, "OLD_BROKER_BIN must name a release with a lower feature level"
    upgrade.switch(second, BINARY)
    # An upgraded node becomes the controller of an old one.
    upgrade.inject(faults.killed, "the last old node", last)
    check_level_cannot_rise(cluster, first)
    # The old release must recover the WAL and the metadata log that the new one has written.
    rolled_back = second if cluster.controller() is second else first
    upgrade.switch(rolled_back, OLD_BINARY, faults.killed)
    upgrade.switch(last, BINARY)
    upgrade.switch(rolled_back, BINARY)
    assert first.features()[1][FORMAT] == old_level

    # The smallest step must be enough.
    cluster.tool("FeatureCommand", "upgrade", f"--feature={FORMAT}={old_level + 1}")
    cluster.wait(f"{second} uses the next level", lambda: second.features()[1][FORMAT] > old_level)
    check_downgrade_is_refused(cluster, second)
    faults.recover(cluster, upgrade.workload)

    raise_levels(cluster)
    upgrade.workload.wait_for_progress()
    for topic in [EVENTS, "orders"] if upgrade.mirror else [EVENTS]:
        upgrade.inject(faults.killed, f"a leader of {topic}", cluster.leader(topic, 0))
    check_downgrade_is_refused(cluster, first)
    faults.recover(cluster, upgrade.workload)
    replicas.finish(cluster, upgrade.workload, upgrade.diskless)
    if upgrade.mirror:
        upgrade.mirror.check()
