"""Tests of `deletion.protection` on mirrors."""

from system.links.commands import mirror, status


def test_each_cluster_protects_its_own_topic(east, west):
    east.cli.run("topics", "alter", "orders", "-c", "deletion.protection=true")
    mirror(west, east, "--on-source-loss", "follow")
    west.wait("the topic is mirrored", lambda: west.node.partitions("orders"))
    west.cli.run("topics", "alter", "orders", "-c", "deletion.protection=true")

    east.lift_protection("orders")
    east.delete_topic("orders")
    west.wait("the deletion is reported", lambda: "deleted" in (status(west).get("message") or ""))
    assert west.node.partitions("orders")

    west.lift_protection("orders")
    west.wait("the mirror is deleted", lambda: not west.node.partitions("orders"))
