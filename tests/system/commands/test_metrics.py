#!/usr/bin/env python3
"""Tests /metrics of a standalone broker, a mirror and a cluster, and compares them with docs/metrics.md.

`tests/clients/commands` runs this as its case `metrics`. It also runs alone:

  metrics_cases.py           the same test
  metrics_cases.py scale     prints the size and time of a scrape with 10,000 partitions
"""
import contextlib
import json
import re
import socket
import struct
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path

import brokers
from cli import BINARY, PYTHON, Cli
from waiting import wait_until

PAGE = Path(__file__).resolve().parents[3] / "docs" / "metrics.md"
OTHER = "(other)"
HOUR = 3600
SMALL = ["--wal-size", "64MiB", "--memory", "256MiB", "--set", "offsets.topic.num.partitions=3", "--set", "group.initial.rebalance.delay.ms=0"]


class Scrape:
    """One response of /metrics."""

    def __init__(self, admin):
        with urllib.request.urlopen(f"http://{admin}/metrics", timeout=30) as response:
            self.text = response.read().decode()
        self.samples = []
        # Each metric's type, and its label names if it has a sample.
        self.metrics = {}
        for line in self.text.splitlines():
            if line.startswith("# TYPE "):
                name, kind = line.split()[2:]
                family = name + {"counter": "_total", "info": "_info"}.get(kind, "")
                self.metrics[family] = (kind, None)
            elif not line.startswith("#"):
                name, labels, value = re.fullmatch(r"(\w+)(?:\{(.*)\})? (\S+)", line).groups()
                labels = dict(re.findall(r'(\w+)="((?:[^"\\]|\\.)*)"', labels or ""))
                self.samples.append((name.removeprefix("tailwater_"), labels, float(value)))
                self.metrics[family] = (kind, sorted(labels.keys() - {"le"}))

    def values(self, name, **labels):
        return [value for found, has, value in self.samples if found == name and labels.items() <= has.items()]


class Node:
    """A broker process with an admin API."""

    def __init__(self, stack, work, flags):
        self.admin, self.address = (f"127.0.0.1:{brokers.free_port()}" for _ in range(2))
        self.cli = Cli("Tailwater", self.address, work)
        words = ["--listen", self.address, "--admin", self.admin, "--data-dir", tempfile.mkdtemp(dir=work), "--disk-reserve", "64MiB"]
        log = stack.enter_context(Path(work, "brokers.log").open("a"))
        self.process = self.cli.start("serve", *words, "--shards", 2, *SMALL, *flags, stdout=log, stderr=log)
        stack.callback(self.kill)

    def kill(self):
        self.process.kill()
        self.process.wait()

    def wait_until_ready(self):
        brokers.wait_port(self.process, self.admin)
        self.wait_for("ready", [1])

    def wait_for(self, name, values, **labels):
        """Returns the first scrape in which the matching series have these values."""
        return wait_for([self], name, values, **labels)[0]


def wait_for(nodes, name, values, **labels):
    """Returns the first scrapes of `nodes` in which the matching series of all together have these values."""
    seen = []

    def matches():
        scrapes = [Scrape(node.admin) for node in nodes]
        seen[:] = sorted(value for scrape in scrapes for value in scrape.values(name, **labels))
        return seen == values and scrapes

    try:
        return wait_until(f"{name}{labels} is {values}", matches)
    except TimeoutError as error:
        raise TimeoutError(f"{error}; it is {seen}") from None


def produce(cli, topic, partition, count, age_seconds):
    record = {"value": "x", "timestamp": int((time.time() - age_seconds) * 1000)}
    cli.run("produce", topic, "-p", partition, "--input", "jsonl", stdin=f"{json.dumps(record)}\n".encode() * count)


def commit(cli, group, topic, offset):
    cli.run("groups", "reset", group, "--topic", topic, "--to", offset, "--execute")


def send_to_unknown_partitions(address):
    """Sends Produce v3 and Fetch v4 for two partitions of a topic that does not exist."""
    topic = struct.pack(">ih7si", 1, 7, b"missing", 2)
    bodies = {
        (0, 3): struct.pack(">hhi", -1, 1, 1000) + topic + struct.pack(">iiii", 0, -1, 1, -1),
        (1, 4): struct.pack(">iiiib", -1, 0, 0, 1000, 0) + topic + struct.pack(">iqiiqi", 0, 0, 100, 1, 0, 100),
    }
    host, port = address.split(":")
    for (api, version), body in bodies.items():
        with socket.create_connection((host, int(port)), 30) as connection:
            frame = struct.pack(">hhih", api, version, 1, -1) + body
            connection.sendall(struct.pack(">i", len(frame)) + frame)
            assert connection.recv(4), f"no response to API {api}"


def check_traffic_lag_and_errors(node):
    cli = node.cli
    cli.run("topics", "create", "orders", "-p", 4)
    for partition in range(4):
        produce(cli, "orders", partition, 5, 2 * HOUR if partition == 3 else HOUR)
        produce(cli, "orders", partition, 5, HOUR / 2)
    assert len(cli.text("consume", "orders").splitlines()) == 40
    for group, offset in (("slow", "start"), ("half", 5), ("done", "end")):
        commit(cli, group, "orders", offset)
    send_to_unknown_partitions(node.address)
    cli.run("topics", "create", "orders", status=1)
    scrape = node.wait_for("request_errors_total", [1], api="CreateTopics", error="TOPIC_ALREADY_EXISTS")
    for api in ("Produce", "Fetch"):
        assert scrape.values("request_errors_total", api=api, error="UNKNOWN_TOPIC_OR_PARTITION") == [2], api
    size = sum(scrape.values("partition_log_size_bytes", topic="orders"))
    expected = {"records_in_total": 40, "records_out_total": 40, "bytes_in_total": size, "bytes_out_total": size, "log_size_bytes": size}
    assert size > 0 and {name: scrape.values(f"topic_{name}", topic="orders")[0] for name in expected} == expected
    assert scrape.values("partition_high_watermark", topic="orders") == [10] * 4
    assert (scrape.values("topics"), scrape.values("partitions")) == ([2], [7])
    assert 0 < scrape.values("disk_free_bytes")[0] <= scrape.values("disk_size_bytes")[0]
    scrape = node.wait_for("consumer_lag_records", [0, 20, 40], topic="orders")
    half_hours = {group: scrape.values("consumer_lag_seconds", group=group)[0] // (HOUR / 2) for group in ("slow", "half", "done")}
    assert half_hours == {"slow": 4, "half": 1, "done": 0}, half_hours
    with socket.create_connection(("127.0.0.1", int(node.address.split(":")[1]))):
        return node.wait_for("connections", [1])


def check_limits(node):
    """The node has room for two topics, seven partitions and three groups, all of which are taken."""
    node.cli.run("topics", "create", "extra", "-p", 2)
    produce(node.cli, "extra", 0, 3, 0)
    commit(node.cli, "late", "extra", "start")
    commit(node.cli, "later", "extra", "start")
    scrape = node.wait_for("metrics_omitted", [1, 2, 2])
    assert scrape.values("topic_records_in_total", topic=OTHER) == [3]
    assert sum(scrape.values("topic_records_in_total")) == 43
    assert len(scrape.values("partition_high_watermark")) == 7
    assert scrape.values("consumer_lag_records", group=OTHER) == [6]
    assert sum(scrape.values("consumer_lag_records")) == 66


def standalone_and_mirror(stack, work):
    limits = ["--metrics-max-topics", 2, "--metrics-max-partitions", 7, "--metrics-max-groups", 3]
    # These flags add metrics. Nothing listens at the endpoint.
    optional = ["--latency-target", "1s", "--otlp-endpoint", f"http://127.0.0.1:{brokers.free_port()}"]
    node = Node(stack, work, [*optional, *limits])
    node.wait_until_ready()
    scrape = check_traffic_lag_and_errors(node)
    node.cli.run("topics", "alter", "orders", "-c", "remote.storage.enable=true", status=1, says="--remote-storage URL")
    mirror = Node(stack, work, [])
    check_limits(node)
    mirror.wait_until_ready()
    mirror.cli.run("links", "create", "old", "--from", node.address, "--topics", "orders")
    mirrored = mirror.wait_for("link_lag_records", [0], link="old", topic="orders")
    mirror.wait_for("topic_records_in_total", [40], topic="orders")
    return [scrape, mirrored]


def tiered(stack, work):
    """One topic has its own series, and two are added up."""
    intervals = ["--remote-task-interval", "100ms", "--remote-roll-interval", "100ms"]
    node = Node(stack, work, ["--remote-storage", f"file://{work}/bucket", *intervals, "--metrics-max-topics", 1])
    node.wait_until_ready()
    for topic in "abc":
        node.cli.run("topics", "create", topic, "-c", "remote.storage.enable=true")
        produce(node.cli, topic, 0, 1, 0)
    scrape = node.wait_for("topic_remote_segments", [1, 2])
    assert scrape.values("topic_remote_size_bytes") == scrape.values("topic_bytes_in_total")
    return [scrape]


def share_group_and_client(stack, work):
    node = Node(stack, work, [])
    node.wait_until_ready()
    node.cli.run("topics", "create", "jobs")
    produce(node.cli, "jobs", 0, 3, 0)
    for flags in (["--from-beginning", "--release"], []):
        node.cli.run("consume", "jobs", "--share-group", "workers", "--follow", "-n", 1, *flags)
    node.cli.run("configs", "set", "--client-metrics", "all", "metrics=*", "interval.ms=100")
    script = f"import confluent_kafka as k; p = k.Producer({{'bootstrap.servers': '{node.address}'}}); p.list_topics(); p.poll(600)"
    stack.callback(stack.enter_context(subprocess.Popen([PYTHON, "-c", script])).kill)
    wait_until("the client has reported", lambda: Scrape(node.admin).values("client_metric"))
    scrape = node.wait_for("share_lag_records", [2], group="workers", topic="jobs")
    assert (scrape.values("share_redeliveries_total"), scrape.values("share_in_flight_records")) == ([1], [0])
    return [scrape]


def cluster(stack, work):
    voters = ",".join(f"{node}@127.0.0.1:{brokers.free_port()}" for node in (1, 2, 3))
    nodes = [Node(stack, work, ["--node-id", node, "--voters", voters]) for node in (1, 2, 3)]
    for node in nodes:
        node.wait_until_ready()
    cli = nodes[0].cli
    # Each node leads one partition of each topic, so every coordinator must ask both other nodes.
    for topic, replicas in (("replicated", 3), ("single", 1)):
        cli.run("topics", "create", topic, "-p", 3, "-r", replicas)
        for partition in range(3):
            produce(cli, topic, partition, 2, (partition + 1) * HOUR)
        commit(cli, "g", topic, "start")
    scrapes = wait_for(nodes, "consumer_lag_records", [6, 6], group="g")
    assert [age // HOUR for scrape in scrapes for age in scrape.values("consumer_lag_seconds")] == [3, 3]
    wait_for(nodes, "topic_records_in_total", [2, 2, 2], topic="replicated")
    wait_for(nodes, "partition_high_watermark", [2] * 9, topic="replicated")
    wait_for(nodes, "topic_bytes_out_total", [0, 0, 0], topic="replicated")

    # After the coordinator's node fails, one other node reports the group, except for the topic that lost a partition.
    (coordinator,) = [node for node, scrape in zip(nodes, scrapes) if scrape.values("consumer_lag_records")]
    coordinator.kill()
    nodes.remove(coordinator)
    wait_for(nodes, "consumer_lag_records", [6], group="g")
    after = wait_for(nodes, "consumer_lag_unknown", [0, 1])
    assert not any(scrape.values("consumer_lag_records", topic="single") for scrape in after)
    assert [scrape.values("topic_records_in_total", topic="replicated") for scrape in after] == [[2], [2]]
    return scrapes


def check_documented(scrapes):
    """Every exported metric is on the page with its type and labels, and every metric on the page has a sample."""
    rows = re.findall(r"(?m)^\| `(\w+)` \| (\w+) \|([^|]*)\|[^|]+\|[^|]+\|$", PAGE.read_text())
    documented = {name: (kind, sorted(re.findall(r"\w+", labels))) for name, kind, labels in rows}
    exported = {}
    for scrape in scrapes:
        exported |= {name: shape for name, shape in scrape.metrics.items() if shape[1] is not None or name not in exported}
    names = documented.keys() | exported.keys()
    differences = {name: (exported.get(name), documented.get(name)) for name in names if exported.get(name) != documented.get(name)}
    assert not differences, f"/metrics and {PAGE.name} differ (exported, documented): {differences}"


def metrics(_cli=None):
    scrapes = []
    for case in (standalone_and_mirror, tiered, share_group_and_client, cluster):
        with tempfile.TemporaryDirectory() as work, contextlib.ExitStack() as stack:
            scrapes += case(stack, work)
    check_documented(scrapes)


def scale():
    with tempfile.TemporaryDirectory() as work, contextlib.ExitStack() as stack:
        node = Node(stack, work, [])
        node.wait_until_ready()
        for topic in range(10):
            node.cli.run("topics", "create", f"t{topic}", "-p", 1000)
            node.cli.run("produce", f"t{topic}", "-f", "%k %v", stdin="".join(f"{key} x\n" for key in range(5000)).encode())
            commit(node.cli, "g", f"t{topic}", "start")
        for _ in range(5):
            began = time.monotonic()
            with urllib.request.urlopen(f"http://{node.admin}/metrics", timeout=30) as response:
                text = response.read().decode()
            took = time.monotonic() - began
            unknown = re.search(r"(?m)^tailwater_consumer_lag_unknown (.*)", text)
            print(f"{BINARY}: {len(text.splitlines())} lines, {len(text)} bytes, {took * 1000:.0f} ms, unknown lags: {unknown and unknown[1]}")
            # Outlast the caches of the page and of the lag.
            time.sleep(min(10, 1 + 10 * took))


if __name__ == "__main__":
    scale() if sys.argv[1:] == ["scale"] else metrics()
