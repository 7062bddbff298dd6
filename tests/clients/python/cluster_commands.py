"""Cases of tests/clients/commands that run the CLI against a cluster of Tailwater processes."""
import json
import re
import signal
import tempfile
import urllib.request

import brokers
from cli import Cli
from waiting import wait_until


class Nodes:
    """Three voters and one observer, each with its own rack except for the observer."""

    def __init__(self, work):
        self.work, self.processes = work, {}
        self.ports = {node: [brokers.free_port() for _ in range(3)] for node in (1, 2, 3, 4)}

    def address(self, node, listener=0):
        return f"127.0.0.1:{self.ports[node][listener]}"

    def start(self, node):
        voters = ",".join(f"{voter}@{self.address(voter, 1)}" for voter in (1, 2, 3))
        flags = ["--shards", "1", "--node-id", str(node), "--rack", "abca"[node - 1], "--voters", voters, "--admin", self.address(node, 2)]
        flags += ["--cluster-listen", self.address(node, 1), "--cluster-advertise", self.address(node, 1)]
        # A busy test machine must not cause fencing. A killed process is still noticed at once.
        flags += ["--set", "broker.session.timeout.ms=5000", "--set", "offsets.topic.num.partitions=6"]
        self.processes[node], _ = brokers.start_ours(f"{self.work}/{node}", flags, self.ports[node][0])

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


def single_broker(cli):
    """Runs against a standalone broker and against Kafka."""
    found = cli.rows("cluster", "status")[0]
    [broker] = found["brokers"]
    assert (found["controller"], found["under_replicated"], broker["state"], broker["role"]) == (1, 0, "active", "controller"), found
    assert "METADATA_LAG" in cli.text("cluster", "status") and "metadata_lag:" in cli.text("cluster", "status", "--format", "help")
    cli.run("cluster", "rebalance", "-y", says="nothing to do")
    cli.run("cluster", "rebalance", "--replication-factor", 2, status=1 if found["partitions"] else 0)
    cli.run("cluster", "decommission", 1, "-y", status=1, says="too few brokers")
    cli.run("cluster", "maintenance", 1, "-y", status=1, says="cluster")
    cli.run("cluster", "add-voter", 2, "-y", status=1, says="not a member")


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
    cli.run("cluster", "maintenance", 2, "-y", says="leads no partitions")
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
    cli.run("cluster", "rebalance", "-y", says="balanced")
    found = wait_until_healthy(cli, 4)["brokers"]
    assert abs(found[1]["replicas"] - found[4]["replicas"]) <= 1 and not is_throttled(), found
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
            clients_survive_a_failure(cli, nodes)
            maintenance(cli)
            grow_and_shrink(cli, nodes)
        finally:
            for node in nodes.processes:
                nodes.kill(node)
