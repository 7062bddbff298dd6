"""Share groups and a streams group, with Kafka's clients and tools, while each node in turn is killed."""

import re
import subprocess
import sys
from collections import Counter

from system import TESTS
from system.cluster.faults import inject, killed
from system.cluster.workload import COUNTS, EVENTS, PARTITIONS, Application, TopicReader, Workload, start_thread
from system.harness.installation import CLASSPATH, JAVA

QUEUE = "workers"
WORKERS = {
    "java": [*JAVA, "-cp", CLASSPATH, "Worker"],
    "librdkafka": [sys.executable, TESTS / "clients/python/worker.py"],
}


def start_worker(cluster, name):
    """Returns the process, and the growing list of the (partition, offset) pairs that it receives."""
    with (cluster.work / f"worker-{name}.log").open("a") as log:
        process = subprocess.Popen(
            [*WORKERS[name], cluster.bootstrap, EVENTS, QUEUE], stdout=subprocess.PIPE, stderr=log, text=True
        )
    received = []

    def read():
        for line in process.stdout:
            received.append(tuple(map(int, line.split())))

    def check():
        assert process.poll() is None, f"the {name} worker exited"

    start_thread(read)
    cluster.monitors.append(check)
    return process, received


def test_share_and_streams_groups_survive_kills(cluster):
    cluster.start()
    cluster.tool("ConfigCommand", "--alter", "--group", QUEUE, "--add-config", "share.auto.offset.reset=earliest")
    cluster.command("configs", "set", "--group", COUNTS, "streams.num.standby.replicas=1")
    cluster.create_topic(COUNTS, PARTITIONS)
    workload, counts = Workload(cluster, producers_only=True), TopicReader(cluster, COUNTS)
    workers = [start_worker(cluster, name) for name in WORKERS]
    instances = [
        Application(cluster, "Words", EVENTS, COUNTS, cluster.work / name, "streams") for name in ("first", "second")
    ]
    cluster.monitors += [instance.check for instance in instances]

    def progress():
        return [*(len(received) for _, received in workers), sum(map(len, counts.records))]

    def wait_for_progress():
        before = progress()
        cluster.wait(
            "both workers and Kafka Streams make progress", lambda: all(a < b for a, b in zip(before, progress()))
        )

    wait_for_progress()
    for node in cluster.running():
        inject(cluster, workload, killed, "a node", node)
        wait_for_progress()
    workload.finish()

    events = workload.readers[EVENTS].records
    offsets = {(partition, offset) for partition, records in enumerate(events) for offset, *_ in records}
    cluster.wait(
        "all records are delivered", lambda: offsets == {pair for _, received in workers for pair in list(received)}
    )
    cluster.wait(
        "all records are accepted",
        lambda: all(row["lag"] == 0 for row in cluster.cli.rows("groups", "describe", QUEUE)),
    )
    words = Counter(value.split()[0] for records in events for *_, value in records)
    cluster.wait(
        "the counts are exact",
        lambda: words == {key: int(value) for records in counts.records for _, key, value in list(records)},
    )

    described = cluster.tool("consumer.group.ShareGroupCommand", "--describe", "--group", QUEUE)
    assert re.search(rf"{QUEUE} +{EVENTS} +0 +{len(events[0])} +0\b", described), described
    members = cluster.tool("streams.StreamsGroupCommand", "--describe", "--members", "--group", COUNTS)
    assert "ACTIVE" in members and "STANDBY" in members, members
    assert {row["group"]: row["protocol"] for row in cluster.cli.rows("groups", "list")} == {
        QUEUE: "share",
        COUNTS: "streams",
    }
