"""A leader that is alive loses no acks=1 record, whether it is paused, slow, or asked to hand over.

The clusters have the default timeouts. Each test reports its losses and leader changes, and with --kafka the summary
has Kafka's beside them. Kafka's are not checked. The sleeps are the lengths of the faults, and no check depends on them.
"""

import contextlib
import os
import threading
import time

import pytest

from system.cluster.workload import start_thread
from system.harness.cluster import Cluster
from system.harness.deployment import unique
from system.harness.host import Cgroup, LoopVolume, busy_host
from system.harness.kafka import KafkaCluster
from system.harness.process import TIMEOUT_S

TOPIC, PARTITIONS = "events", 3
SEND_INTERVAL_S = 0.002
# The number of acknowledgements that counts as progress, and the length of a shortage of CPU.
PROGRESS_RECORDS = 100
SHORTAGE_S = 15
# The node that has its own volume and cgroup in `limited_cluster`.
LIMITED_ID = 1
SLOW_DISK_WARNING = "the disk is full or stalled"

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="cgroups and loop devices need root")


@pytest.fixture(params=["tailwater", pytest.param("kafka", marks=pytest.mark.kafka)])
def unstarted_cluster(request, deploy):
    with deploy(request.node.name, Cluster if request.param == "tailwater" else KafkaCluster) as cluster:
        cluster.shapes = ((None, 1),)
        yield cluster.configure({"offsets.topic.num.partitions": 1})


def start(cluster):
    """Starts the nodes, and makes each the leader of one partition."""
    cluster.start().create_topic(TOPIC, PARTITIONS)
    cluster.wait_until_replicated()
    for partition in range(PARTITIONS):
        cluster.move_leader(TOPIC, partition, cluster.nodes[partition + 1])
    return cluster


@pytest.fixture
def cluster(unstarted_cluster):
    """Three running nodes of Tailwater or Kafka on loopback."""
    return start(unstarted_cluster)


@pytest.fixture
def limited_cluster(unstarted_cluster):
    """The same, where the node `LIMITED_ID` has a `volume` and a `cgroup`."""
    with contextlib.closing(LoopVolume(1 << 30)) as volume, contextlib.closing(Cgroup()) as cgroup:
        try:
            unstarted_cluster.data_dirs[LIMITED_ID] = volume.mount / "data"
            node = start(unstarted_cluster).nodes[LIMITED_ID]
            node.volume, node.cgroup = volume, cgroup
            cgroup.add(node.process.pid)
            yield unstarted_cluster
        finally:
            for node in unstarted_cluster.running():
                node.kill()


@pytest.fixture
def record_outcome(unstarted_cluster, record_property):
    """A function that adds a line to the summary of the test run."""

    def record(scenario, text):
        line = f"{scenario:<24} {'Tailwater' if unstarted_cluster.is_tailwater else 'Kafka':<10} {text}"
        unstarted_cluster.say(line)
        record_property("outcome", line)

    return record


def leader_epochs(cluster):
    """Returns the sum of the partitions' leader epochs, which rises with every leader change."""
    views = cluster.wait("all nodes respond", lambda: [node.partitions(TOPIC) for node in cluster.running()])
    return max(sum(state["leader_epoch"] for state in view.values()) for view in views)


class Load:
    """An acks=1 producer that sends consecutive numbers to all partitions, as a context manager.

    On exit, it sets `lost` to the numbers that were acknowledged and are not in the topic, and `leader_changes`.
    """

    def __init__(self, cluster):
        self.cluster, self.name = cluster, unique("load")
        self.sent, self.acknowledged = 0, [[] for _ in range(PARTITIONS)]
        self.producer = cluster.producer({"acks": 1, "enable.idempotence": False, "linger.ms": 1})
        self.is_done = threading.Event()

    def __enter__(self):
        self.epochs_before = leader_epochs(self.cluster)
        self.thread = start_thread(self._send)
        self.cluster.cleanup.callback(self._stop)
        self.wait_for_progress()
        return self

    def __exit__(self, error_type, *_):
        if error_type:
            return
        self.wait_for_progress()
        self._stop()
        assert self.producer.flush(TIMEOUT_S) == 0
        self.cluster.wait_until_replicated()
        self.leader_changes = leader_epochs(self.cluster) - self.epochs_before
        self.lost = [number for partition in range(PARTITIONS) for number in self._find_lost(partition)]

    def _send(self):
        while not self.is_done.wait(SEND_INTERVAL_S):
            # Count first, so that no record from `sent` on has left yet.
            number = self.sent
            self.sent += 1
            self.producer.produce(TOPIC, str(number), self.name, number % PARTITIONS, on_delivery=self._delivered)
            self.producer.poll(0)

    def _delivered(self, error, message):
        if not error:
            self.acknowledged[message.partition()].append(int(message.value()))

    def _stop(self):
        self.is_done.set()
        self.thread.join()

    def _find_lost(self, partition):
        # A last record with acks=all commits all before it, so that no later fault can lose them.
        self.cluster.produce(TOPIC, [(self.name, "end")], partition=partition)

        def read_to_end():
            messages = self.cluster.consume(TOPIC, partition)
            values = {message.value().decode() for message in messages if message.key().decode() == self.name}
            return "end" in values and values

        stored = self.cluster.wait(f"partition {partition} is read", read_to_end)
        return [number for number in self.acknowledged[partition] if str(number) not in stored]

    def wait_for_progress(self):
        """Waits until every partition has acknowledged a record that is yet to be sent."""
        target = self.sent + PROGRESS_RECORDS
        self.cluster.wait(
            "all partitions acknowledge records",
            lambda: all(numbers and numbers[-1] >= target for numbers in self.acknowledged),
        )


def describe(*loads):
    acknowledged = sum(len(numbers) for load in loads for numbers in load.acknowledged)
    lost = sum(len(load.lost) for load in loads)
    changes = sum(load.leader_changes for load in loads)
    return f"{lost} of {acknowledged} acknowledged records lost, {changes} leader changes"


def test_paused_leader_acknowledges_nothing_that_it_then_loses(cluster, record_outcome):
    loads, lost_after_pause = [], []
    for _ in range(3):
        with Load(cluster) as load:
            leader = cluster.leader(TOPIC, 0)
            with leader.paused():
                os.waitid(os.P_PID, leader.process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
                first_after_pause = load.sent
                time.sleep(1.5)
        loads.append(load)
        # A record that was acknowledged but not yet replicated at the instant of the pause may be lost.
        lost_after_pause += [number for number in load.lost if number >= first_after_pause]
    record_outcome("paused leader", f"{describe(*loads)}; {len(lost_after_pause)} of the lost were sent after a pause")

    if cluster.is_tailwater:
        assert len(lost_after_pause) == 0
        counted = sum(node.metric("acknowledged_records_truncated_total") for node in cluster.running())
        assert counted >= sum(len(load.lost) for load in loads)


@needs_root
def test_disk_pauses_lose_nothing(limited_cluster, record_outcome):
    node = limited_cluster.nodes[LIMITED_ID]
    with Load(limited_cluster) as load:
        for _ in range(5):
            # At this limit, the volume needs 4 s for the smallest write.
            with node.cgroup.io_limit(node.volume.backend, "wbps", 1024):
                time.sleep(0.8)
            load.wait_for_progress()
            limited_cluster.wait_until_replicated()
    record_outcome("disk pauses", describe(load))

    if limited_cluster.is_tailwater:
        assert load.lost == []


@needs_root
def test_node_that_is_short_of_cpu_loses_nothing(limited_cluster, record_outcome):
    node = limited_cluster.nodes[LIMITED_ID]
    with Load(limited_cluster) as load, node.cgroup.cpu_quota(0.02):
        time.sleep(SHORTAGE_S)
    record_outcome("one node short of CPU", describe(load))

    if limited_cluster.is_tailwater:
        assert load.lost == []
        assert SLOW_DISK_WARNING not in node.log.read_text()


def test_busy_host_loses_nothing(cluster, record_outcome):
    with Load(cluster) as load, busy_host(processes_per_cpu=16):
        time.sleep(SHORTAGE_S)
    record_outcome("busy host", describe(load))

    if cluster.is_tailwater:
        assert load.lost == []


# Each of these functions moves leaderships at least three times, and waits for progress after each move.


def shutdown(cluster, load):
    for node in cluster.running():
        node.process.terminate()
        status = node.wait_for_exit()
        assert status == 0 or not cluster.is_tailwater
        load.wait_for_progress()
        node.start()
        cluster.wait_until_replicated()


def preferred_election(cluster, load):
    for node in cluster.running():
        for partition in range(PARTITIONS):
            cluster.move_leader(TOPIC, partition, node)
        load.wait_for_progress()


def maintenance(cluster, load):
    for node in cluster.running():
        cluster.command("cluster", "maintenance", node.id, "--yes")
        cluster.wait(
            f"{node} leads nothing",
            lambda node=node: all(cluster.leader(TOPIC, partition) is not node for partition in range(PARTITIONS)),
        )
        load.wait_for_progress()
        cluster.command("cluster", "maintenance", node.id, "--end", "--yes")


def reassignment(cluster, load):
    def assign(partition, nodes):
        node_ids = [node.id for node in nodes]
        moved = {"partition_index": partition, "replicas": node_ids}
        request = {"timeout_ms": 10_000, "topics": [{"name": TOPIC, "partitions": [moved]}]}

        def attempt():
            state = nodes[0].partitions(TOPIC)[TOPIC, partition]
            if state["replica_nodes"] != node_ids:
                nodes[0].call(45, 0, request)
            return state["replica_nodes"] == node_ids and state["leader_id"] in node_ids

        cluster.wait(f"partition {partition} is on {nodes}", attempt)

    for partition in range(PARTITIONS):
        leader = cluster.leader(TOPIC, partition)
        assign(partition, cluster.others(leader))
        load.wait_for_progress()
        assign(partition, [*cluster.others(leader), leader])


def test_voluntary_leader_changes_lose_nothing(cluster, record_outcome, report):
    # Kafka has no maintenance mode.
    changes = [shutdown, preferred_election, reassignment] + [maintenance] * cluster.is_tailwater
    for change in changes:
        with Load(cluster) as load:
            change(cluster, load)
        name = change.__name__.replace("_", " ")
        record_outcome(name, describe(load))
        report(f"{name} moves leaders", load.leader_changes >= PARTITIONS, describe(load))
        if cluster.is_tailwater:
            report(f"{name} loses nothing", not load.lost, describe(load))
