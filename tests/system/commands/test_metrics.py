"""Tests /metrics of a standalone broker, a mirror and a cluster, and compares them with docs/metrics.md."""

import contextlib
import json
import re
import socket
import struct
import subprocess
import sys
import time

from system import ROOT
from system.harness.cluster import Cluster, TwoShardBroker
from system.harness.metrics import Scrape
from system.harness.ports import free_port
from system.harness.waiting import wait_until
from system.security.certificates import Authority

PAGE = ROOT / "docs" / "metrics.md"
OTHER = "(other)"
HOUR = 3600
SETTINGS = {"offsets.topic.num.partitions": 3, "group.initial.rebalance.delay.ms": 0}


def start(broker, *flags):
    """Starts a standalone broker, and returns its node once that reports that it is ready."""
    node = broker.configure(SETTINGS).start(*flags).node
    wait_for([node], "ready", [1])
    return node


def scrape_when(node, name, values, **labels):
    """Returns the first scrape in which the matching series have these values."""
    return wait_for([node], name, values, **labels)[0]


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
    cli = node.cluster.cli
    cli.run("topics", "create", "orders", "-p", 4)
    for partition in range(4):
        produce(cli, "orders", partition, 5, 2 * HOUR if partition == 3 else HOUR)
        produce(cli, "orders", partition, 5, HOUR / 2)
    assert len(cli.text("consume", "orders").splitlines()) == 40
    for group, offset in (("slow", "start"), ("half", 5), ("done", "end")):
        commit(cli, group, "orders", offset)
    send_to_unknown_partitions(node.address)
    cli.run("topics", "create", "orders", status=1)
    scrape = scrape_when(node, "request_errors_total", [1], api="CreateTopics", error="TOPIC_ALREADY_EXISTS")
    for api in ("Produce", "Fetch"):
        assert scrape.values("request_errors_total", api=api, error="UNKNOWN_TOPIC_OR_PARTITION") == [2], api
    size = sum(scrape.values("partition_log_size_bytes", topic="orders"))
    expected = {
        "records_in_total": 40,
        "records_out_total": 40,
        "bytes_in_total": size,
        "bytes_out_total": size,
        "log_size_bytes": size,
    }
    assert size > 0 and {name: scrape.values(f"topic_{name}", topic="orders")[0] for name in expected} == expected
    assert scrape.values("partition_high_watermark", topic="orders") == [10] * 4
    assert (scrape.values("topics"), scrape.values("partitions")) == ([2], [7])
    assert 0 < scrape.values("disk_free_bytes")[0] <= scrape.values("disk_size_bytes")[0]
    scrape = scrape_when(node, "consumer_lag_records", [0, 20, 40], topic="orders")
    half_hours = {
        group: scrape.values("consumer_lag_seconds", group=group)[0] // (HOUR / 2) for group in ("slow", "half", "done")
    }
    assert half_hours == {"slow": 4, "half": 1, "done": 0}, half_hours
    with socket.create_connection(("127.0.0.1", int(node.address.split(":")[1]))):
        return scrape_when(node, "connections", [1])


def check_limits(node):
    """The node has room for two topics, seven partitions and three groups, all of which are taken."""
    node.cluster.cli.run("topics", "create", "extra", "-p", 2)
    produce(node.cluster.cli, "extra", 0, 3, 0)
    commit(node.cluster.cli, "late", "extra", "start")
    commit(node.cluster.cli, "later", "extra", "start")
    scrape = scrape_when(node, "metrics_omitted", [0, 1, 2, 2])
    assert scrape.values("topic_records_in_total", topic=OTHER) == [3]
    assert sum(scrape.values("topic_records_in_total")) == 43
    assert len(scrape.values("partition_high_watermark")) == 7
    assert scrape.values("consumer_lag_records", group=OTHER) == [6]
    assert sum(scrape.values("consumer_lag_records")) == 66


def standalone_and_mirror(new):
    limits = ["--metrics-max-topics", 2, "--metrics-max-partitions", 7, "--metrics-max-groups", 3]
    # These flags add metrics. Nothing listens at the endpoint.
    optional = ["--latency-target", "1s", "--otlp-endpoint", f"http://127.0.0.1:{free_port()}"]
    node = start(new("limited"), *optional, *limits)
    scrape = check_traffic_lag_and_errors(node)
    node.cluster.cli.run(
        "topics", "alter", "orders", "-c", "remote.storage.enable=true", status=1, says="--remote-storage URL"
    )
    mirror = start(new("mirror"))
    check_limits(node)
    mirror.cluster.cli.run("links", "create", "old", "--from", node.address, "--topics", "orders")
    mirrored = scrape_when(mirror, "link_lag_records", [0], link="old", topic="orders")
    scrape_when(mirror, "topic_records_in_total", [40], topic="orders")
    return [scrape, mirrored]


def tiered(new):
    """One topic has its own series, and two are added up."""
    intervals = ["--remote-task-interval", "100ms", "--remote-roll-interval", "100ms"]
    broker = new("tiered")
    node = start(broker, "--remote-storage", f"file://{broker.work}/bucket", *intervals, "--metrics-max-topics", 1)
    for topic in "abc":
        node.cluster.cli.run("topics", "create", topic, "-c", "remote.storage.enable=true")
        produce(node.cluster.cli, topic, 0, 1, 0)
    scrape = scrape_when(node, "topic_remote_segments", [1, 2])
    assert scrape.values("topic_remote_size_bytes") == scrape.values("topic_bytes_in_total")
    return [scrape]


def share_group_and_client(new):
    node = start(new("broker"))
    node.cluster.cli.run("topics", "create", "jobs")
    produce(node.cluster.cli, "jobs", 0, 3, 0)
    for flags in (["--from-beginning", "--release"], []):
        node.cluster.cli.run("consume", "jobs", "--share-group", "workers", "--follow", "-n", 1, *flags)
    node.cluster.cli.run("configs", "set", "--client-metrics", "all", "metrics=*", "interval.ms=100")
    script = f"import confluent_kafka as k; p = k.Producer({{'bootstrap.servers': '{node.address}'}}); p.list_topics(); p.poll(600)"
    cleanup = node.cluster.cleanup
    cleanup.callback(cleanup.enter_context(subprocess.Popen([sys.executable, "-c", script])).kill)
    wait_until("the client has reported", lambda: Scrape(node.admin).values("client_metric"))
    scrape = scrape_when(node, "share_lag_records", [2], group="workers", topic="jobs")
    assert (scrape.values("share_redeliveries_total"), scrape.values("share_in_flight_records")) == ([1], [0])
    return [scrape]


def quotas(new):
    """Each client ID has the default produce quota, and there is room for two of them."""
    node = start(new("quotas"), "--metrics-max-quotas", 2)
    cli = node.cluster.cli
    cli.run("topics", "create", "orders")
    # The connection that sets the quota is subject to it too, so it uses one of the IDs below.
    cli.run("quotas", "set", "--user", "ANONYMOUS", "--client-id", "default", "produce=1000", "-X", "client.id=light")
    for client_id, size in (("heavy", 11_500), ("medium", 3000), ("light", 10), ("lighter", 1)):
        cli.run("produce", "orders", "-X", f"client.id={client_id}", stdin=b"x" * size)

    scrape = scrape_when(node, "metrics_omitted", [2], kind="quota")
    labels = {"quota": "producer_byte_rate", "user": "ANONYMOUS"}
    assert scrape.values("quota_limit", **labels) == [1000, 1000]
    assert len(scrape.values("quota_used_total")) == 3
    assert scrape.values("quota_used_total", client_id="heavy", **labels)[0] > 11_500
    assert scrape.values("quota_used_total", client_id=OTHER, user=OTHER)[0] > 11
    assert scrape.values("quota_throttle_seconds_total", client_id="heavy")[0] > 0
    assert scrape.values("quota_throttle_seconds_total", client_id="medium") == [0]
    return [scrape]


def certificate(new):
    broker = new("certificate")
    own = Authority(broker.work, "own")
    broker.add_listener("SSL")
    node = start(broker, "--tls-cert", own.certificate, "--tls-key", own.key)
    return [scrape_when(node, "tls_certificate_expiry_timestamp_seconds", [own.expiry], file=str(own.certificate))]


def three_nodes(new):
    cluster = new("cluster", Cluster).configure(SETTINGS)
    cluster.shapes = ((None, 2),)
    nodes = cluster.start().running()
    cli = cluster.cli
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
    rows = re.findall(r"(?m)^\| `(\w+)` \| (\w+) \|([^|]*)\|[^|]+\|$", PAGE.read_text())
    documented = {name: (kind, sorted(re.findall(r"\w+", labels))) for name, kind, labels in rows}
    exported = {}
    for scrape in scrapes:
        exported |= {
            name: shape for name, shape in scrape.metrics.items() if shape[1] is not None or name not in exported
        }
    names = documented.keys() | exported.keys()
    differences = {
        name: (exported.get(name), documented.get(name)) for name in names if exported.get(name) != documented.get(name)
    }
    assert not differences, f"/metrics and {PAGE.name} differ (exported, documented): {differences}"


def test_metrics(deploy):
    scrapes = []
    for scenario in (standalone_and_mirror, tiered, share_group_and_client, quotas, certificate, three_nodes):
        with contextlib.ExitStack() as running:
            scrapes += scenario(lambda name, kind=TwoShardBroker: running.enter_context(deploy(name, kind)))
    check_documented(scrapes)
