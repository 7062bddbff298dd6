"""A rolling upgrade, which tests the promises of docs/stability.md under load.

The old release is 0.1.0, the build of tests/old-release. The new one is the current build, which supports one more
level of the metadata format.
"""

import functools
import hashlib
import subprocess

import pytest

from system import TESTS
from system.cluster import faults, replicas
from system.cluster.workload import COPIED, EVENTS, PARTITIONS, Workload
from system.harness.cli import BINARY
from system.harness.cluster import NamespaceCluster
from system.links import commands

FORMAT = "tailwater.metadata.version"
OLD_LEVEL, NEW_LEVEL = 1, 2
INVALID_UPDATE_VERSION = 95
# With the default timeouts, an unoptimized build keeps dropping out of ISRs on a busy machine.
SETTINGS = {
    "replica.stall.time.max.ms": 0,
    "broker.session.timeout.ms": 15_000,
    "controller.quorum.election.timeout.ms": 2000,
    "offsets.topic.num.partitions": 6,
    "transaction.state.log.num.partitions": 6,
}

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]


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


@functools.cache
def old_binary():
    return subprocess.check_output([TESTS / "old-release"], text=True).strip()


def install(node, is_new):
    """Chooses the release that the node runs from its next startup."""
    node.binary = BINARY if is_new else old_binary()


class Upgrade:
    """A cluster of the old release, with a diskless topic, a link and clients."""

    def __init__(self, cluster, source):
        class OldNode(cluster.node_class):
            binary = old_binary()

        cluster.node_class = OldNode
        self.cluster = cluster.configure(SETTINGS)
        bucket = cluster.work / "bucket"
        bucket.mkdir()
        cluster.start("--remote-storage", bucket.as_uri())
        cluster.command("topics", "create", EVENTS, "-p", PARTITIONS, "--storage-mode", "diskless")
        self.mirror = Mirror(cluster, source)
        self.workload = Workload(cluster)

    def inject(self, fault, role, node):
        faults.inject(self.cluster, self.workload, fault, role, node)
        self.mirror.check()

    def upgrade(self, node):
        install(node, is_new=True)
        self.inject(faults.stopped, "for its upgrade, a node", node)

    def roll_back(self, node):
        install(node, is_new=False)
        self.inject(faults.killed, "for its rollback, a node", node)


def check_level_cannot_rise(cluster, upgraded):
    supported, before = upgraded.features()
    update = {"feature": FORMAT, "max_version_level": supported[FORMAT], "upgrade_type": 1}
    request = {"timeout_ms": 10_000, "feature_updates": [update]}
    cluster.wait(
        "the new level is rejected", lambda: upgraded.call(57, 2, request)["error_code"] == INVALID_UPDATE_VERSION
    )
    assert upgraded.features()[1] == before


def check_downgrade_is_refused(cluster, node):
    # After a kill, a startup that gets as far as recovery has the most to rewrite.
    with faults.killed(cluster, node):
        before = digests(node)
        install(node, is_new=False)
        node.start()
        status = node.wait_for_exit()
        install(node, is_new=True)
        assert digests(node) == before
        assert status > 0 and "use a newer version" in node.log.read_text().splitlines()[-1]
    cluster.say(f"the old release refused the directory of {node}, and changed nothing")


def test_upgrade(cluster, deploy, cleanup):
    upgrade = Upgrade(cluster, cleanup.enter_context(deploy("source", NamespaceCluster)))
    last = cluster.controller()
    first, second = cluster.others(last)
    assert [levels[FORMAT] for levels in last.features()] == [OLD_LEVEL, OLD_LEVEL]
    upgrade.upgrade(first)
    assert [levels[FORMAT] for levels in first.features()] == [NEW_LEVEL, OLD_LEVEL]
    upgrade.upgrade(second)

    # An upgraded node becomes the controller of an old one.
    upgrade.inject(faults.killed, "the last old node", last)
    check_level_cannot_rise(cluster, first)

    # The old release must recover the WAL and the metadata log that the new one has written.
    rolled_back = second if cluster.controller() is second else first
    upgrade.roll_back(rolled_back)
    upgrade.upgrade(last)
    upgrade.upgrade(rolled_back)

    # Once all nodes are new, they compare logs and hand leaderships over. A node can still roll back after that.
    upgrade.inject(faults.stopped, "a leader among new nodes", cluster.leader(COPIED, 0))
    replicas.restart_all(cluster)
    controller = cluster.controller()
    upgrade.roll_back(controller)
    upgrade.upgrade(controller)
    assert first.features()[1][FORMAT] == OLD_LEVEL

    cluster.tool("FeatureCommand", "upgrade", f"--feature={FORMAT}={NEW_LEVEL}")
    cluster.wait(
        "all nodes use the new level",
        lambda: all(node.features()[1][FORMAT] == NEW_LEVEL for node in cluster.running()),
    )
    check_downgrade_is_refused(cluster, second)
    faults.recover(cluster, upgrade.workload)

    for topic in (EVENTS, "orders"):
        upgrade.inject(faults.killed, f"a leader of {topic}", cluster.leader(topic, 0))
    check_downgrade_is_refused(cluster, first)
    faults.recover(cluster, upgrade.workload)
    replicas.finish(cluster, upgrade.workload, [EVENTS])
    upgrade.mirror.check()
