"""Cases of tests/clients/commands that run the CLI against a cluster of Tailwater processes."""
import contextlib
import json
import os
import pty
import re
import signal
import tempfile
import urllib.request
from pathlib import Path

import brokers
from cli import Cli
from waiting import wait_until


class Nodes:
    """Three voters and one observer, each with its own rack except for the observer."""

    def __init__(self, work):
        self.work, self.processes, self.log = work, {}, Path(work, "nodes.log")
        self.ports = {node: [brokers.free_port() for _ in range(3)] for node in (1, 2, 3, 4)}

    def address(self, node, listener=0):
        return f"127.0.0.1:{self.ports[node][listener]}"

    def start(self, node):
        voters = ",".join(f"{voter}@{self.address(voter, 1)}" for voter in (1, 2, 3))
        flags = ["--shards", "1", "--node-id", str(node), "--rack", "abca"[node - 1], "--voters", voters, "--admin", self.address(node, 2)]
        flags += ["--cluster-listen", self.address(node, 1), "--cluster-advertise", self.address(node, 1)]
        # A busy test machine must not cause fencing. A killed process is still noticed at once.
        flags += ["--set", "broker.session.timeout.ms=5000", "--set", "offsets.topic.num.partitions=6"]
        with self.log.open("a") as log:
            self.processes[node], _ = brokers.start_ours(f"{self.work}/{node}", flags, self.ports[node][0], log)

    def kill(self, node):
        self.processes[node].kill()
        self.processes[node].wait()

    def gauge(self, node, name):
        with urllib.request.urlopen(f"http://{self.address(node, 2)}/metrics", timeout=30) as response:
            return int(re.search(rf"(?m)^tailwater_{name} (\d+)$", response.read().decode())[1])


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


def single_broker(cli):
    """Runs against a standalone broker and against Kafka."""
    found = cli.rows("cluster", "status")[0]
    [broker] = found["brokers"]
    assert (found["controller"], found["under_replicated"], broker["state"], broker["role"]) == (1, 0, "active", "controller"), found
    assert "METADATA_LAG" in cli.text("cluster", "status") and "metadata_lag:" in cli.text("cluster", "status", "--format", "help")
    assert cli.text("cluster", "rebalance", "-y", says="nothing to do") == "" and cli.rows("cluster", "rebalance") == []
    cli.run("cluster", "rebalance", "--replication-factor", 2, status=1 if found["partitions"] else 0)
    cli.run("cluster", "decommission", 1, "-y", status=1, says="too few brokers")
    cli.run("cluster", "maintenance", 1, "-y", status=1, says="cluster")
    for words in (["add-voter", 1], ["add-voter", 2], ["remove-voter", 1]):
        cli.run("cluster", *words, "-y", status=1, says="standalone broker.*--convert-to-cluster")


def registration_is_logged_and_measured(nodes):
    for node in (1, 2, 3):
        first = re.search(rf"(broker registered|broker state changed) broker={node} ", nodes.log.read_text())
        assert first and first[1] == "broker registered", first
        wait_until("the gauge is updated", lambda node=node: nodes.gauge(node, "metadata_changes_applied") > 0)


@contextlib.contextmanager
def stalled_follower(cli, nodes, topic):
    """Creates a topic of one partition, and stops a follower that is not the controller. Yields the leader and it."""

    def online():
        out, _ = cli.start("topics", "describe", topic, "--format", "jsonl").communicate()
        return out and json.loads(out).get("log_end_offset") == 0 and json.loads(out)

    cli.run("topics", "create", topic, "-p", 1, "-r", 3)
    leader = wait_until("the partition is online", online)["leader"]
    follower = min({1, 2, 3} - {leader, status(cli)["controller"]})
    nodes.processes[follower].send_signal(signal.SIGSTOP)
    yield leader, follower
    nodes.processes[follower].send_signal(signal.SIGCONT)
    cli.run("topics", "delete", topic, "-y")
    wait_until_healthy(cli, 3)


def stalled_follower_is_named(cli, nodes):
    """Times the cluster's first Produce requests, which wait until a stopped follower has left the ISR."""
    with stalled_follower(cli, nodes, "timed") as (leader, follower):
        admin = nodes.address(leader, 2)
        cli.run("produce", "timed", "x", "-b", nodes.address(leader))
    cli.run("latency", "Produce", "p100", "--admin", admin, says=f"slowest follower was broker {follower}")
    with stalled_follower(cli, nodes, "explained") as (leader, follower):
        explain = ["produce", "explained", "x", "--explain", "-b", nodes.address(leader), "--admin"]
        assert "replication" in cli.text(*explain, nodes.address(leader, 2), says=f"slowest follower was broker {follower}")
        [other] = {1, 2, 3} - {leader, follower}
        cli.run(*explain, nodes.address(other, 2), status=1, says=f"leader, broker {leader}")


def clients_survive_a_failure(cli, nodes):
    cli.run("topics", "create", "orders", "-p", 6, "-r", 3)
    assert all(sorted(row["isr"]) == [1, 2, 3] for row in cli.rows("topics", "describe", "orders"))
    cli.run("produce", "orders", "--template", "{{i}}", "-n", 100)
    assert len(cli.text("consume", "orders", "-G", "readers", "-n", 50).split()) == 50
    cli.run("cluster", "decommission", 3, "-y", status=1, says="too few brokers")
    nodes.kill(1)
    cli.run("produce", "orders", "--template", "{{i}}", "-n", 100)
    assert len(cli.text("consume", "orders").split()) == 200
    assert sum(row["lag"] for row in cli.rows("groups", "lag", "readers")) <= 150 and "readers" in cli.text("groups", "list")
    wait_until("broker 1 is fenced", lambda: status(cli)["brokers"][1]["state"] == "fenced")
    found = status(cli)
    assert found["under_replicated"] == found["partitions"] and found["unhealthy"][0]["lagging"] == [1], found
    wait_until("the gauges agree", lambda: sum(nodes.gauge(node, "under_replicated_partitions") for node in (2, 3)) == found["partitions"])
    wait_until("one node is the controller", lambda: sum(nodes.gauge(node, "active_controller") for node in (2, 3)) == 1)
    cli.run("cluster", "rebalance", "-y", status=1, says="broker 1 has replicas but is not running")
    nodes.kill(2)
    wait_until("there is no quorum", lambda: status(cli)["controller"] is None)
    cli.run("cluster", "status", says="no active controller")
    nodes.start(1)
    nodes.start(2)
    wait_until_healthy(cli, 3)


def maintenance(cli):
    cli.run("cluster", "rebalance", "-y")
    cli.run("cluster", "maintenance", 2, says="dry run")
    assert re.search(r"\[y/N\] nothing was changed", on_terminal(cli, "n", "cluster", "maintenance", 2))
    assert status(cli)["brokers"][2]["state"] == "active"
    assert "leads no partitions" in on_terminal(cli, "y", "cluster", "maintenance", 2)
    wait_until("broker 2 is in maintenance", lambda: (status(cli)["brokers"][2]["state"], status(cli)["brokers"][2]["leaders"]) == ("maintenance", 0))
    cli.run("cluster", "maintenance", 2, "--end", "-y")
    wait_until("broker 2 leads again", lambda: status(cli)["brokers"][2]["leaders"] > 0)


def grow_and_shrink(cli, nodes):
    def is_throttled():
        return "throttled" in cli.text("topics", "describe", "large", "--configs")

    cli.run("topics", "create", "large", "-p", 4, "-r", 3)
    for partition in range(4):
        cli.run("produce", "large", "-p", partition, "--template", "x" * 10_000, "-n", 300)
    nodes.start(4)
    assert wait_until_healthy(cli, 4)["brokers"][4]["role"] == "observer"
    assert cli.rows("cluster", "rebalance", "--dry-run")
    slow = cli.start("cluster", "rebalance", "-y", "--throttle", "10kB")
    wait_until("a throttled replica lags", lambda: any(row["topic"] == "large" and row["lag"] and row["lag"][0] for row in status(cli)["reassignments"]))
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
    nodes.processes[1].wait(60)
    assert list(wait_until_healthy(cli, 3)["brokers"]) == [2, 3, 4]
    assert len(cli.text("consume", "orders").split()) == 200


def three_nodes(_standalone):
    with tempfile.TemporaryDirectory() as work:
        nodes = Nodes(work)
        cli = Cli("cluster", ",".join(nodes.address(node) for node in (1, 2, 3)), work)
        try:
            for node in (1, 2, 3):
                nodes.start(node)
            wait_until_healthy(cli, 3)
            registration_is_logged_and_measured(nodes)
            stalled_follower_is_named(cli, nodes)
            clients_survive_a_failure(cli, nodes)
            maintenance(cli)
            grow_and_shrink(cli, nodes)
        finally:
            for node in nodes.processes:
                nodes.kill(node)
