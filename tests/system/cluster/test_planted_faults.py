"""Plants faults with the kernel's own means, on one node and on three, and checks the cause that the diagnosis names.

Each node has its own volume and cgroup. A producer sends to one partition all the time. Before each fault, the test
waits until no node names any cause. A busy machine has true causes of its own, so these tests need root and some idle CPU.
"""

import contextlib
import json
import os
import re
import shutil
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from urllib.request import urlopen

import pytest

from system.harness.batches import batch
from system.harness.cluster import StableCluster, Standalone
from system.harness.host import Cgroup, LoopVolume
from system.harness.metrics import Scrape
from system.harness.node import APIS
from system.harness.process import CHILD
from system.harness.protocol import Connection

pytestmark = [pytest.mark.slow, pytest.mark.skipif(os.geteuid() != 0, reason="cgroups and loop devices need root")]

TOPIC = "planted"
MIB = 1 << 20
REQUESTS_PER_S, RECORD_BYTES = 150, 4000
# The causes that the machine's other work can add at any time.
AMBIENT = {"shard_preempted", "cpu_steal"}
# Linux's number of the socket option, which Python has no name for.
SO_MAX_PACING_RATE = 47

# Reads or writes a file without end, past the page cache.
NEIGHBOUR = """
import itertools, mmap, os, sys
file, block = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT | os.O_DIRECT), mmap.mmap(-1, int(sys.argv[3]))
offsets = range(0, 4 * len(block), len(block))
for offset in offsets:
    os.pwritev(file, [block], offset)
for offset in itertools.cycle(offsets):
    getattr(os, sys.argv[2])(file, [block], offset)
"""


@contextlib.contextmanager
def in_background(step):
    """Calls `step` again and again on another thread."""
    is_done = threading.Event()

    def repeat():
        while not is_done.is_set():
            step()

    thread = threading.Thread(target=repeat)
    thread.start()
    try:
        yield
    finally:
        is_done.set()
        thread.join()


def produce_request(record_bytes):
    records = batch([b"x" * record_bytes], int(time.time() * 1000))
    topic = {"name": TOPIC, "partition_data": [{"index": 0, "records": records}]}
    return {"acks": -1, "timeout_ms": 60_000, "topic_data": [topic]}


class Site:
    """A cluster whose nodes each have a `volume` and a `cgroup`, and the connection of its producer."""

    def __init__(self, cluster):
        self.cluster = cluster
        cluster.topic(name=TOPIC, configs={"retention.bytes": str(64 * MIB), "segment.bytes": str(16 * MIB)})
        cluster.wait_until_replicated()
        self.leader = cluster.leader(TOPIC, 0)
        self.connection = Connection(self.leader.address, APIS, timeout=120)
        self.request = produce_request(RECORD_BYTES)

    def produce(self):
        due = time.monotonic() + 1 / REQUESTS_PER_S
        response = self.connection.call(0, 7, self.request)
        time.sleep(max(due - time.monotonic(), response["throttle_time_ms"] / 1000))

    def diagnosis(self, node):
        with urlopen(f"http://{node.admin}/v1/diagnosis?api=Produce&percentile=99&last=3") as response:
            return json.load(response)

    def has_baseline(self):
        """Returns whether the leader's history has two closed intervals with requests."""
        with urlopen(f"http://{self.leader.admin}/v1/history") as response:
            return sum(bool(interval["buckets"]) for interval in json.load(response)["intervals"]) >= 2

    def causes(self, node):
        return {finding["cause"] for finding in self.diagnosis(node)["findings"]}

    def wait_until(self, what, node, is_expected):
        """Waits for a diagnosis of `node` that `is_expected` accepts. Prints each diagnosis with other causes."""
        seen = [None]

        def attempt():
            time.sleep(1)
            diagnosis = self.diagnosis(node)
            causes = [finding["cause"] for finding in diagnosis["findings"]]
            if causes != seen[-1]:
                seen.append(causes)
                self.cluster.say(f"{node}: {diagnosis}")
            return is_expected(diagnosis)

        self.cluster.wait(f"{node} {what}", attempt)

    def wait_until_healthy(self, ignored=AMBIENT):
        def is_healthy(diagnosis):
            causes = {finding["cause"] for finding in diagnosis["findings"]}
            return not diagnosis["change"] and causes <= {"none", *ignored}

        for node in self.cluster.running():
            self.wait_until("names no cause", node, is_healthy)

    def wait_for_cause(self, node, causes, pattern, stages=""):
        """Waits until the first finding, apart from the ambient ones, is as expected. See `Fault` for the arguments."""
        ignored = AMBIENT - set(causes.split())

        def is_named(diagnosis):
            findings = [finding for finding in diagnosis["findings"] if finding["cause"] not in ignored]
            if not findings or findings[0]["cause"] not in causes.split():
                return False
            if stages and (diagnosis["change"] or {}).get("stage") not in stages.split():
                return False
            return re.search(pattern, findings[0]["summary"])

        self.wait_until(f"names {causes} ({pattern})", node, is_named)

    def wait_for_command(self, pattern):
        """Waits until `tailwater latency` prints a diagnosis that matches `pattern`."""

        def attempt():
            time.sleep(1)
            _, messages = self.cluster.cli.start("latency", "--last", "3s").communicate()
            return re.search(f"diagnosis: {pattern}", messages.decode())

        self.cluster.wait(f"the command says {pattern}", attempt)


@pytest.fixture(scope="module", params=["one_node", "three_nodes"])
def site(request, deploy):
    with contextlib.ExitStack() as host:
        is_cluster = request.param == "three_nodes"
        with deploy("planted", StableCluster if is_cluster else Standalone) as cluster:
            for node in cluster.add_voters() if is_cluster else [cluster.node]:
                node.volume = host.enter_context(contextlib.closing(LoopVolume(1024 * MIB)))
                node.cgroup = host.enter_context(contextlib.closing(Cgroup()))
                node.data = node.volume.mount / "data"
                node.start("--set", f"default.replication.factor={len(cluster.nodes)}")
                node.cgroup.add(node.process.pid)
            cluster.wait_until_replicated()

            site = Site(cluster)
            with contextlib.closing(site.connection), in_background(site.produce):
                cluster.wait("the leader has a baseline", site.has_baseline)
                yield site


# Each of these functions returns a context manager, in which `node` has a fault.


def cgroup_limit(key, value):
    return lambda site, node: node.cgroup.io_limit(node.volume.device, key, value)


def hidden_limit(key, value):
    return lambda site, node: node.cgroup.io_limit(node.volume.backend, key, value)


def cpu_quota(cpus):
    return lambda site, node: node.cgroup.cpu_quota(cpus)


def again_and_again(stopped, stop_s, run_s):
    """Enters the context manager `stopped(node)` for `stop_s` at a time."""

    def plant(site, node):
        def step():
            with stopped(node):
                time.sleep(stop_s)
            time.sleep(run_s)

        return in_background(step)

    return plant


@contextlib.contextmanager
def running(*words):
    with subprocess.Popen([*CHILD, *map(str, words)]) as process:
        try:
            yield process
        finally:
            process.kill()


def neighbour(operation, block_bytes, limit):
    """Another process uses the volume, under the `limit` that it shares with the node."""

    @contextlib.contextmanager
    def plant(site, node):
        file = node.volume.mount / "neighbour"
        with limit(site, node), running(sys.executable, "-c", NEIGHBOUR, file, operation, block_bytes) as process:
            node.cgroup.add(process.pid)
            yield
        file.unlink()

    return plant


@contextlib.contextmanager
def busy_process(site, node):
    """A real-time process takes the CPU of the node's shard for 20 of every 50 ms."""
    tasks = [int(task) for task in os.listdir(f"/proc/{node.process.pid}/task")]
    cpu = min((os.sched_getaffinity(task) for task in tasks), key=len).pop()
    code = "import time\nwhile True:\n time.sleep(0.03); end = time.time() + 0.02\n while time.time() < end: pass"
    with running("taskset", "-c", cpu, "chrt", "--fifo", 1, sys.executable, "-c", code):
        yield


@contextlib.contextmanager
def full_disk(site, node):
    filler = node.volume.mount / "filler"
    with filler.open("w") as file:
        os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(node.volume.mount).free - 32 * MIB)
    try:
        yield
    finally:
        filler.unlink()


@contextlib.contextmanager
def slow_link(site, node):
    """The kernel paces the packets of a second producer, whose requests take several of them."""
    request = produce_request(200_000)
    with contextlib.closing(Connection(node.address, APIS)) as connection:
        connection.socket.setsockopt(socket.SOL_SOCKET, SO_MAX_PACING_RATE, 1_000_000)
        with in_background(lambda: connection.call(0, 7, request)):
            yield


@contextlib.contextmanager
def client_quota(site, node):
    site.cluster.command("quotas", "set", "--client-id", "diff", "produce=100KB")
    try:
        yield
    finally:
        site.cluster.command("quotas", "set", "--client-id", "diff", "produce=none")


@dataclass
class Fault:
    name: str
    plant: Callable
    # The causes of which one must come first, and a pattern of its summary.
    causes: str
    pattern: str = ""
    # The stages of which one must be named as the one that grew, if the producer notices the fault.
    stages: str = ""


DISK = "wal_queue wal_write wal_fsync"
IOPS_LIMIT = Fault("cgroup IOPS", cgroup_limit("wiops", 100), "cgroup_io_limit", "writes .* 100 IOPS", DISK)
WRITER = Fault(
    "other writer", neighbour("pwritev", MIB, hidden_limit("wbps", 10 * MIB)), "disk_shared", "another process", DISK
)
CPU_QUOTA = Fault("CPU quota", cpu_quota(0.02), "cpu_quota", "0.02 CPUs")
SIGSTOP = Fault("SIGSTOP", again_and_again(lambda node: node.paused(), 0.5, 0.3), "paused")
FAULTS = [
    IOPS_LIMIT,
    Fault("cgroup bandwidth", cgroup_limit("wbps", 256 << 10), "cgroup_io_limit", "writes .* 256 KiB/s", DISK),
    WRITER,
    Fault("other reader", neighbour("preadv", 64 * MIB, hidden_limit("rbps", 4096 * MIB)), "disk_shared", "another"),
    Fault("volume IOPS", hidden_limit("wiops", 20), "disk_iops disk_slow", "data volume", DISK),
    Fault("volume bandwidth", hidden_limit("wbps", 256 << 10), "disk_bandwidth disk_slow", "data volume", DISK),
    CPU_QUOTA,
    Fault("busy process", busy_process, "shard_preempted", "shard 0"),
    SIGSTOP,
    Fault("short stops", again_and_again(lambda node: node.paused(), 0.015, 0.008), "paused", "again and again"),
    Fault("periodic stops", again_and_again(lambda node: node.paused(), 0.07, 0.03), "paused", "again and again"),
    Fault("cgroup freezer", again_and_again(lambda node: node.cgroup.frozen(), 0.5, 0.3), "paused"),
    Fault("frozen file system", again_and_again(lambda node: node.volume.frozen(), 0.3, 0.1), "unknown", "", DISK),
    Fault("slow link", slow_link, "network", "", "read"),
    Fault("client quota", client_quota, "quota", r"client `diff` \(producer_byte_rate=100000\)"),
    Fault("full disk", full_disk, "disk_full"),
]


def name_of(fault):
    return fault.name.replace(" ", "_")


def test_healthy_nodes_name_no_cause(site):
    site.wait_until_healthy(ignored=())


def test_limits_that_are_not_reached_are_no_cause(site):
    node = site.leader
    site.wait_until_healthy()
    with (
        cgroup_limit("wiops", 20_000)(site, node),
        cgroup_limit("wbps", 500 * MIB)(site, node),
        cpu_quota(2)(site, node),
    ):
        for _ in range(12):
            time.sleep(1)
            for each in site.cluster.running():
                assert not site.causes(each) & {"cgroup_io_limit", "cpu_quota", "disk_shared", "disk_full", "quota"}
        site.wait_until_healthy()


def test_scheduler_finds_the_limit_of_a_cgroup(site):
    node = site.leader
    site.wait_until_healthy()

    def has_limit():
        [limit] = Scrape(node.admin).values("io_rate_limit", volume="data", resource="operations")
        return 25 <= limit <= 110

    with IOPS_LIMIT.plant(site, node):
        site.cluster.wait("the scheduler has estimated the limit", has_limit)


def test_topic_and_client_can_be_selected(site):
    cli = site.cluster.cli
    stages = cli.rows("latency", "--topic", TOPIC, "--client", "diff", says=r"\d+ requests in the last 5 s")
    assert "wal_write" in {row["stage"] for row in stages}
    cli.run("latency", "--client", "another one", says="no Produce requests of this topic or client")
    assert cli.rows("latency", "--slow", "--topic", TOPIC) and not cli.rows("latency", "--slow", "--topic", "other")


@pytest.mark.parametrize("fault", [IOPS_LIMIT, WRITER, CPU_QUOTA, SIGSTOP], ids=name_of)
def test_fault_of_a_follower(site, fault):
    if len(site.cluster.nodes) == 1:
        pytest.skip("a single node has no follower")
    follower = site.cluster.others(site.leader)[0]
    site.wait_until_healthy()

    with fault.plant(site, follower):
        site.wait_for_cause(site.leader, "slow_follower", f"broker {follower.id}")
        site.wait_for_cause(follower, fault.causes, fault.pattern)
        site.wait_for_command(f"broker {follower.id}: .*{fault.pattern}")


@pytest.mark.parametrize("fault", FAULTS, ids=name_of)
def test_fault_of_the_leader(site, fault):
    site.wait_until_healthy()

    with fault.plant(site, site.leader):
        site.wait_for_cause(site.leader, fault.causes, fault.pattern, fault.stages)
