"""Kills leaders under clients with default settings, and prints the gaps that they see. No check depends on those.

A probe sends a number every 10 ms, and prints `producer NUMBER` when it is acknowledged and `consumer NUMBER` when it is read.
"""

import itertools
import subprocess
import sys
import time

import pytest

from system import TESTS
from system.cluster.workload import start_thread
from system.harness.installation import CLASSPATH, JAVA, SCRATCH

PROBES = {
    "librdkafka": [sys.executable, TESTS / "clients/python/probe.py"],
    "java": [*JAVA, "-cp", CLASSPATH, "Probe"],
    "franz-go": [SCRATCH / "go" / "matrix", "probe"],
}
ROUNDS = 3
# More than 10 s of records: franz-go requests metadata at most every 5 s, and one request is still due after a failover.
RECORDS_BETWEEN_KILLS = 1100


def start_probe(cluster, name):
    """Returns the (time, value) pairs of the producer and the consumer, which keep growing."""
    cluster.create_topic(name, 1)
    with (cluster.work / f"{name}.log").open("a") as log:
        process = subprocess.Popen(
            [*PROBES[name], cluster.bootstrap, name], stdout=subprocess.PIPE, stderr=log, text=True
        )
    events = {"producer": [], "consumer": []}

    def read():
        for role, value in (line.split(" ", 1) for line in process.stdout):
            events[role].append((time.monotonic(), value.strip()))

    start_thread(read)
    return {f"{name} {role}": pairs for role, pairs in events.items()}


def wait_for_records(cluster, clients, count):
    targets = {name: len(pairs) + count for name, pairs in clients.items()}
    cluster.wait(
        "all clients make progress", lambda: all(len(clients[name]) >= target for name, target in targets.items())
    )


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_client_failover(cluster):
    cluster.configure({"auto.leader.rebalance.enable": "false"}).start()
    clients = {role: pairs for name in PROBES for role, pairs in start_probe(cluster, name).items()}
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
        acknowledged = {value for _, value in list(clients[f"{name} producer"])}
        cluster.wait(
            f"{name} has read all records",
            lambda sent=acknowledged, read=clients[f"{name} consumer"]: sent <= {value for _, value in list(read)},
        )
