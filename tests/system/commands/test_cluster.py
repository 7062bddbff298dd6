"""The `cluster` commands, and other commands while the nodes of a cluster fail."""

import contextlib
import json
import os
import pty
import re
import signal

from system.commands.marks import also_on_kafka
from system.harness.waiting import wait_until


def status(cli):
    """Returns the status with its brokers by ID, or None if no broker responds."""
    out, _ = cli.start("cluster", "status", "--format", "jsonl").communicate()
    found = json.loads(out) if out else None
    return found and {**found, "brokers": {row["broker"]: row for row in found["brokers"]}}


def wait_until_healthy(cli, count):
    def healthy():
        found = status(cli)
        states = found and [row["state"] for row in found["brokers"].values()]
        return states == ["active"] * count and found["controller"] and not found["unhealthy"] and found

    return wait_until(f"{count} brokers are healthy", healthy)


def on_terminal(cli, typed, *words):
    """Runs a command on a terminal on which the line `typed` is entered, and returns everything that it shows."""
    terminal, child_side = pty.openpty()
    os.write(terminal, f"{typed}\n".encode())
    cli.environment["TERM"] = "xterm"
    process = cli.start(*words, stdin=child_side, stdout=child_side, stderr=child_side)
    os.close(child_side)
    shown = b""
    # Linux reports EIO once the process has closed the other side.
    with contextlib.suppress(OSError):
        while chunk := os.read(terminal, 65536):
            shown += chunk
    os.close(terminal)
    assert process.wait(60) == 0, shown
    return shown.decode()


@also_on_kafka
def test_single_broker(cli):
    """Runs against a standalone broker and against Kafka."""
    found = cli.rows("cluster", "status")[0]
    [broker] = found["brokers"]
    assert (found["controller"], found["under_replicated"], broker["state"], broker["role"]) == (
        1,
        0,
        "active",
        "controller",
    ), found
    assert "METADATA_LAG" in cli.text("cluster", "status") and "metadata_lag:" in cli.text(
        "cluster", "status", "--format", "help"
    )
    assert cli.text("cluster", "rebalance", "-y", says="nothing to do") == "" and cli.rows("cluster", "rebalance") == []
    cli.run("cluster", "rebalance", "--replication-factor", 2, status=1 if found["partitions"] else 0)
    cli.run("cluster", "finish-upgrade", "-y", says="nothing to do")
    cli.run("cluster", "decommission", 1, "-y", status=1, says="too few brokers")
    cli.run("cluster", "maintenance", 1, "-y", status=1, says="cluster")
    for words in (["add-voter", 1], ["add-voter", 2], ["remove-voter", 1]):
        cli.run("cluster", *words, "-y", status=1, says="standalone broker.*--convert-to-cluster")


def registration_is_logged_and_measured(cluster):
    # Any node may have been the controller. The lines begin with their time.
    log = "\n".join(sorted(line for node in cluster.running() for line in node.log.read_text().splitlines()))
    for node in cluster.running():
        first = re.search(rf"(broker registered|broker state changed) broker={node.id} ", log)
        assert first and first[1] == "broker registered", first
        wait_until("the gauge is updated", lambda node=node: node.metric("metadata_changes_applied") > 0)


@contextlib.contextmanager
def stalled_follower(cli, nodes, topic):
    """Creates a topic of one partition, and stops a follower that is not the controller. Yields the leader and it."""

    def online():
        out, _ = cli.start("topics", "describe", topic, "--format", "jsonl").communicate()
        return out and json.loads(out).get("log_end_offset") == 0 and json.loads(out)

    cli.run("topics", "create", topic, "-p", 1, "-r", 3)
    leader = wait_until("the partition is online", online)["leader"]
    follower = min({1, 2, 3} - {leader, status(cli)["controller"]})
    with nodes[follower].paused():
        yield leader, follower
    cli.run("topics", "delete", topic, "-y")
    wait_until_healthy(cli, 3)


def stalled_follower_is_named(cli, nodes):
    """Times the cluster's first Produce requests, which wait until a stopped follower has left the ISR."""
    with stalled_follower(cli, nodes, "timed") as (leader, follower):
        admin = nodes[leader].admin
        cli.run("produce", "timed", "x", "-b", nodes[leader].address)
    cli.run("latency", "Produce", "p100", "--admin", admin, says=f"slowest follower was broker {follower}")
    with stalled_follower(cli, nodes, "explained") as (leader, follower):
        explain = ["produce", "explained", "x", "--explain", "-b", nodes[leader].address, "--admin"]
        assert "replication" in cli.text(*explain, nodes[leader].admin, says=f"slowest follower was broker {follower}")
        [other] = {1, 2, 3} - {leader, follower}
        cli.run(*explain, nodes[other].admin, status=1, says=f"leader, broker {leader}")


def clients_survive_a_failure(cli, nodes):
    cli.run("topics", "create", "orders", "-p", 6, "-r", 3)
    assert all(sorted(row["isr"]) == [1, 2, 3] for row in cli.rows("topics", "describe", "orders"))
    cli.run("produce", "orders", "--template", "{{i}}", "-n", 100)
    assert len(cli.text("consume", "orders", "-G", "readers", "-n", 50).split()) == 50
    cli.run("cluster", "decommission", 3, "-y", status=1, says="too few brokers")
    nodes[1].kill()
    cli.run("produce", "orders", "--template", "{{i}}", "-n", 100)
    assert len(cli.text("consume", "orders").split()) == 200
    assert sum(row["lag"] for row in cli.rows("groups", "lag", "readers")) <= 150 and "readers" in cli.text(
        "groups", "list"
    )
    wait_until("broker 1 is fenced", lambda: status(cli)["brokers"][1]["state"] == "fenced")
    found = status(cli)
    assert found["under_replicated"] == found["partitions"] and found["unhealthy"][0]["lagging"] == [1], found
    wait_until(
        "the gauges agree",
        lambda: sum(nodes[node].metric("under_replicated_partitions") for node in (2, 3)) == found["partitions"],
    )
    wait_until(
        "one node is the controller", lambda: sum(nodes[node].metric("active_controller") for node in (2, 3)) == 1
    )
    cli.run("cluster", "rebalance", "-y", status=1, says="broker 1 has replicas but is not running")
    nodes[2].kill()
    wait_until("there is no quorum", lambda: status(cli)["controller"] is None)
    cli.run("cluster", "status", says="no active controller")
    nodes[1].start()
    nodes[2].start()
    wait_until_healthy(cli, 3)


def maintenance(cli):
    cli.run("cluster", "rebalance", "-y")
    cli.run("cluster", "maintenance", 2, says="dry run")
    assert re.search(r"\[y/N\] nothing was changed", on_terminal(cli, "n", "cluster", "maintenance", 2))
    assert status(cli)["brokers"][2]["state"] == "active"
    assert "leads no partitions" in on_terminal(cli, "y", "cluster", "maintenance", 2)
    wait_until(
        "broker 2 is in maintenance",
        lambda: (status(cli)["brokers"][2]["state"], status(cli)["brokers"][2]["leaders"]) == ("maintenance", 0),
    )
    cli.run("cluster", "maintenance", 2, "--end", "-y")
    wait_until("broker 2 leads again", lambda: status(cli)["brokers"][2]["leaders"] > 0)


def grow_and_shrink(cli, cluster):
    def is_throttled():
        return "throttled" in cli.text("topics", "describe", "large", "--configs")

    cli.run("topics", "create", "large", "-p", 4, "-r", 3)
    for partition in range(4):
        cli.run("produce", "large", "-p", partition, "--template", "x" * 10_000, "-n", 300)
    observer = cluster.add(4, "--rack", "a", "--voters", ",".join(node.voter for node in cluster.running()))
    observer.start("--cluster-listen", observer.cluster_address, "--cluster-advertise", observer.cluster_address)
    assert wait_until_healthy(cli, 4)["brokers"][4]["role"] == "observer"
    assert cli.rows("cluster", "rebalance", "--dry-run")
    slow = cli.start("cluster", "rebalance", "-y", "--throttle", "10kB")
    wait_until(
        "a throttled replica lags",
        lambda: any(row["topic"] == "large" and row["lag"] and row["lag"][0] for row in status(cli)["reassignments"]),
    )
    assert is_throttled()
    slow.send_signal(signal.SIGINT)
    assert slow.wait(60) == -signal.SIGINT
    wait_until("the moves are cancelled", lambda: not is_throttled() and not status(cli)["reassignments"])
    shown = on_terminal(cli, "y", "cluster", "rebalance")
    assert "ETA" in shown and "the cluster is balanced" in shown, shown
    found = wait_until_healthy(cli, 4)["brokers"]
    assert abs(found[1]["replicas"] - found[4]["replicas"]) <= 1 and not is_throttled(), found
    cli.run("cluster", "add-voter", 5, "-y", status=1, says="not a member")
    cli.run("cluster", "add-voter", 4, "-y")
    cli.run("cluster", "remove-voter", 4, "-y")
    assert cli.rows("cluster", "add-voter", 4, "-y") == [{"name": "4", "changed": True}]
    cli.run("cluster", "decommission", 1, "-y", says="broker 1 was removed")
    cluster.nodes[1].wait_for_exit()
    assert list(wait_until_healthy(cli, 3)["brokers"]) == [2, 3, 4]
    assert len(cli.text("consume", "orders").split()) == 200


def test_finish_upgrade_raises_the_feature_level(cluster):
    cluster.shapes = ((None, 1),)
    cli = cluster.start().cli
    feature = "tailwater.metadata.version"
    highest = cluster.nodes[1].features()[1][feature]

    def wait_for_level(level):
        cluster.wait(f"level {level}", lambda: all(node.features()[1][feature] == level for node in cluster.running()))

    downgrade = {"feature": feature, "max_version_level": 1, "upgrade_type": 2}
    assert cluster.nodes[1].call(57, 2, {"timeout_ms": 60_000, "feature_updates": [downgrade]})["error_code"] == 0
    wait_for_level(1)
    cli.run("cluster", "status", says="finish-upgrade")
    cli.run("cluster", "finish-upgrade", "--dry-run", says=f"from 1 to {highest}")
    wait_for_level(1)

    cli.run("cluster", "finish-upgrade", "-y")
    wait_for_level(highest)
    cli.run("cluster", "finish-upgrade", "-y", says="nothing to do")


def test_three_nodes(cluster):
    cluster.shapes = ((None, 1),)
    # A busy test machine must not cause fencing. A killed process is still noticed at once.
    cluster.configure({"broker.session.timeout.ms": 5000, "offsets.topic.num.partitions": 6})
    cli = cluster.start().cli
    wait_until_healthy(cli, 3)

    registration_is_logged_and_measured(cluster)
    stalled_follower_is_named(cli, cluster.nodes)
    clients_survive_a_failure(cli, cluster.nodes)
    maintenance(cli)
    grow_and_shrink(cli, cluster)
