"""Kills and restarts nodes under clients with default settings, and prints the delays that they see.

No check depends on those delays. A probe sends a value `NUMBER@UNIX_MS` at a fixed interval. It prints `producer VALUE` when the
value is acknowledged, `producer ERROR` if it is not, and `consumer VALUE` when it is read.
"""

import itertools
import re
import subprocess
import sys
import time

import pytest

from system import TESTS
from system.cluster.workload import start_thread
from system.harness.cluster import Cluster
from system.harness.installation import CLASSPATH, JAVA, SCRATCH
from system.harness.web import request
from system.tiered.tiered_cluster import LATEST_TIERED

PROBES = {
    "librdkafka": [sys.executable, TESTS / "clients/python/probe.py"],
    "java": [*JAVA, "-cp", CLASSPATH, "Probe"],
    "franz-go": [SCRATCH / "go" / "matrix", "probe"],
}
MODES = ("local", "hybrid", "diskless")
ROUNDS = 3
# More than 10 s of records: franz-go requests metadata at most every 5 s, and one request is still due after a failover.
RECORDS_BETWEEN_KILLS = 1100


def start_probe(cluster, client, topic, interval_ms):
    """Returns the (Unix time, value) pairs of the producer and the consumer, which keep growing."""
    with (cluster.work / f"{topic}.log").open("a") as log:
        process = subprocess.Popen(
            [*PROBES[client], cluster.bootstrap, topic, str(interval_ms)], stdout=subprocess.PIPE, stderr=log, text=True
        )
    cluster.cleanup.callback(process.kill)
    events = {"producer": [], "consumer": []}

    def read():
        for role, value in (line.split(" ", 1) for line in process.stdout):
            events[role].append((time.time(), value.strip()))

    start_thread(read)
    return {f"{topic} {role}": pairs for role, pairs in events.items()}


def wait_for_records(cluster, clients, count):
    targets = {name: len(pairs) + count for name, pairs in clients.items()}
    cluster.wait(
        "all clients make progress", lambda: all(len(clients[name]) >= target for name, target in targets.items())
    )


def wait_until_all_is_read(cluster, clients, topic):
    acknowledged = {value for _, value in list(clients[f"{topic} producer"])}
    errors = [value for value in acknowledged if not re.fullmatch(r"\d+@\d+", value)]
    assert not errors, f"the producer of {topic} has failed"
    cluster.wait(
        f"all records of {topic} are read",
        lambda: acknowledged <= {value for _, value in list(clients[f"{topic} consumer"])},
    )


def worst_delivery_ms(pairs, since):
    """Returns the longest time from sending to the event, among the records sent after the Unix time `since`."""
    times = [(int(value.split("@")[1]), at * 1000) for at, value in list(pairs)]
    return max(at_ms - sent_ms for sent_ms, at_ms in times if sent_ms >= since * 1000)


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_client_failover(cluster):
    cluster.configure({"auto.leader.rebalance.enable": "false"}).start()
    clients = {}
    for name in PROBES:
        cluster.create_topic(name, 1)
        clients |= start_probe(cluster, name, name, interval_ms=10)
    for kills_controller in [False, True] * ROUNDS:
        controller = cluster.controller()
        victim = controller if kills_controller else cluster.others(controller)[0]
        for name in PROBES:
            cluster.move_leader(name, 0, victim)
        wait_for_records(cluster, clients, RECORDS_BETWEEN_KILLS)
        starts = {name: len(pairs) - 1 for name, pairs in clients.items()}
        victim.kill()
        wait_for_records(cluster, clients, 100)
        gaps = {
            name: max(b[0] - a[0] for a, b in itertools.pairwise(pairs[starts[name] :]))
            for name, pairs in clients.items()
        }
        cluster.say(
            f"leader{' and controller' * kills_controller} killed: "
            + ", ".join(f"{name} {gap * 1000:.0f} ms" for name, gap in gaps.items())
        )
        victim.start()
        cluster.wait_until_replicated()
    for name in PROBES:
        wait_until_all_is_read(cluster, clients, name)


@pytest.fixture
def cluster_with_bucket(deploy):
    """Three voters on loopback with a bucket. Its intervals are the defaults, except that segments roll sooner."""
    with deploy("rolling-restart", Cluster) as cluster:
        # Three nodes and nine probes share the machine.
        cluster.shapes = ((None, 1),)
        cluster.configure({"offsets.topic.num.partitions": 3})
        yield cluster.start("--remote-storage", (cluster.work / "bucket").as_uri(), "--remote-roll-interval", "10s")


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_rolling_restart(cluster_with_bucket):
    cluster, clients = cluster_with_bucket, {}
    topics = {f"{client}-{mode}": (client, mode) for client in PROBES for mode in MODES}
    for topic, (_, mode) in topics.items():
        cluster.command("topics", "create", topic, "-p", 1, "--storage-mode", mode)
        cluster.wait(
            f"all nodes know {topic}", lambda name=topic: all(node.partitions(name) for node in cluster.running())
        )
    first_leaders = {topic: cluster.leader(topic, 0) for topic in topics}
    for topic, (client, _) in topics.items():
        clients |= start_probe(cluster, client, topic, interval_ms=100)
    cluster.wait(
        "hybrid topics have uploaded records",
        lambda: all(
            cluster.leader(f"{client}-hybrid", 0).list_offset(f"{client}-hybrid", 0, LATEST_TIERED) >= 0
            for client in PROBES
        ),
    )
    wait_for_records(cluster, clients, 20)

    # Each node stops as soon as the previous one is in sync, so every leader and the controller move.
    began = time.time()
    for node in cluster.running():
        node.stop()
        node.start()
        url = f"http://{node.admin}/readyz/in-sync"
        cluster.wait(f"{node} is in sync", lambda url=url: request("GET", url).status == 200)
    cluster.say(f"the restarts took {time.time() - began:.1f} s")
    for topic, node in first_leaders.items():
        cluster.wait(f"{topic} has returned to {node}", lambda name=topic, node=node: cluster.leader(name, 0) is node)
    wait_for_records(cluster, clients, 100)

    for topic, (client, mode) in topics.items():
        # The probe's consumer may have read a record that was lost afterwards, so read the log again.
        wait_until_all_is_read(cluster, clients, topic)
        acknowledged = {value for _, value in list(clients[f"{topic} producer"])}
        stored = {message.value().decode() for message in cluster.consume(topic)}
        assert acknowledged <= stored, f"{topic} has lost records"

        produced_ms = worst_delivery_ms(clients[f"{topic} producer"], began)
        consumed_ms = worst_delivery_ms(clients[f"{topic} consumer"], began)
        cluster.say(f"{client}, {mode}: acknowledged within {produced_ms:.0f} ms, consumed within {consumed_ms:.0f} ms")
