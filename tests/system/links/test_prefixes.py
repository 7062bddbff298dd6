"""Merging several sources into one cluster with topic prefixes."""

import json

import pytest

from system.links.commands import LINK, links, mirror, status, wait_for_records
from system.links.test_failures import interrupt_switchover


def values(side, topic):
    return side.cli.text("consume", topic).split()


def topics(side):
    return {row["topic"] for row in side.cli.rows("topics", "list")}


def commit_at_end(side, topic):
    side.cli.run("groups", "reset", "readers", "--topic", topic, "--to", "end", "--execute")


def offsets(side):
    return {row["topic"]: row["committed_offset"] for row in side.cli.rows("groups", "lag")}


def test_two_sources_are_merged_and_each_moves_on_its_own(east, west, new):
    north = new("north").start()
    north.cli.run("produce", "orders", stdin=b"one\ntwo\n")
    north.delete_records("orders", 1)
    for source in (east, north):
        commit_at_end(source, "orders")
    assert [row["topic"] for row in mirror(west, east, "--prefix", "east.", "--dry-run")] == ["east.orders"]
    mirror(west, east, "--prefix", "east.")
    mirror(west, north, "--prefix", "north.", link="north")
    west.wait("one group has both offsets", lambda: offsets(west) == {"east.orders": 1, "north.orders": 2})
    assert [(row["topic"], row["status"]) for row in links(west, "verify")] == [("east.orders", "equal")]

    # A switchover can be cancelled, and its reverse link takes back only the topics of its source.
    interrupt_switchover(west, east, "promote")
    links(west, "switchover", "--cancel")
    assert links(west, "switchover") == [{"topic": "east.orders", "partition": 0, "offset": 1}]
    west.cli.run("produce", "east.orders", "second")
    wait_for_records(east, "first", "second")
    commit_at_end(west, "east.orders")
    assert links(east, "switchover") == [{"topic": "orders", "partition": 0, "offset": 2}]
    assert topics(east) == {"orders"} and offsets(east) == {"orders": 2}
    east.cli.run("produce", "orders", "third")
    west.wait("the link mirrors again", lambda: values(west, "east.orders") == ["first", "second", "third"])

    links(west, "switchover", "--one-way", "--quiet", "100ms", link="north")
    north.cli.run("produce", "orders", "late")
    west.wait("the late record is reported", lambda: status(west, "north.orders", link="north")["message"])
    assert [(row["topic"], row["missing"]) for row in links(west, "failover")] == [("east.orders", 0)]


def test_prefix_is_fixed_and_names_that_do_not_fit_are_rejected(east, west):
    too_long = "orders" + "x" * 240
    for name in (too_long, "orders.eu"):
        east.topic(name=name)
    west.topic(name="east_orders_eu")
    for side in (east, west):
        side.topic(name="_schemas", configs={"cleanup.policy": "compact"})
    mirror(west, east, "--prefix", "_east", status=1, says="leading")

    link = {"bootstrap.servers": east.bootstrap, "topics": "orders.*", "refresh.ms": 200, "topic.prefix": "east."}
    west.cli.run("apply", "-f", "-", stdin=json.dumps({"links": {LINK: link}}).encode())
    west.wait("the topic is mirrored", lambda: status(west, "east.orders").get("lag") == 0)
    west.wait("the last topic is reported", lambda: status(west, f"east.{too_long}"))
    for name, reason in ((f"east.{too_long}", "longer"), ("east.orders.eu", "collides"), ("_schemas", "registries")):
        row = status(west, name)
        assert row["state"] == "rejected" and reason in row["message"]

    assert {"config": "topic.prefix", "value": "east."} in links(west, "describe")
    links(west, "alter", "--prefix", "other.", status=1, says="cannot change")


@pytest.mark.parametrize("size", [2, 3])
def test_ring_of_links_does_not_copy_a_topic_back(east, new, size):
    ring = [east, *(new(f"site{index}").start() for index in range(1, size))]
    ring[-1].cli.run("produce", "own", "first")
    commit_at_end(ring[-1], "own")
    name = "orders"
    for index, source in enumerate(ring):
        # `create` waits for the link's first synchronization.
        destination = ring[(index + 1) % size]
        mirror(destination, source, "--prefix", f"s{index}.", topics=".*")
        name = f"s{index}.{name}"
        assert (name in topics(destination)) == (destination is not east)

    # The last link copies the rest of its source.
    own = f"s{size - 1}.own"
    east.wait("the group's offset is mirrored", lambda: offsets(east) == {own: 1})
    assert topics(east) == {"orders", own}
