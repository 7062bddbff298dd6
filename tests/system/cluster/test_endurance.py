"""Three nodes with every service, under mixed load and kills, for ENDURANCE_MINUTES.

A kill would hide a leak, so one node keeps running until the end. Its memory and descriptors must level off, as must
the disk use of all nodes.
"""

import contextlib
import itertools
import json
import os
import re
import signal
import statistics
import time
from collections import Counter, defaultdict
from pathlib import Path

import pytest

from system.analytics.postgres import Postgres
from system.cluster import faults, replicas
from system.cluster.services_workload import ServicesWorkload
from system.cluster.workload import Workload, start_thread
from system.harness.cluster import Cluster, Standalone
from system.harness.process import anonymous_bytes
from system.harness.services import services_process

DURATION_S = 60 * float(os.environ.get("ENDURANCE_MINUTES", 0))
FAULT_INTERVAL_S, SAMPLE_INTERVAL_S = 60, 5
KIB, MIB = 1 << 10, 1 << 20
# These topics take enough records to reach their retention within minutes. Their values are the `--storage-mode`.
BULK_TOPICS = {"bulk-local": "local", "bulk-hybrid": "hybrid", "bulk-diskless": "diskless"}
BULK_RECORDS_PER_S = 50
SEGMENT = re.compile(r"/\d{20}[^/]*\.log$")
# A resource has levelled off if its median in the last third of the run exceeds that in the second by at most this share
# plus this amount. Four jobs have a worker process, and all of them may move to the sampled node.
ALLOWANCES = {
    "memory": (0.05, 2 * MIB),
    "descriptors": (0.1, 8),
    "processes": (0, 4),
    "disk": (0.1, 8 * MIB),
    "topic size": (0, 64 * KIB),
}
# The broker's latency history and its shards' caches of freed buffers are still filling after an hour.
BROKER_WARM_UP_BYTES = 4 * MIB

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(DURATION_S + 1800),
    pytest.mark.skipif(not DURATION_S, reason="ENDURANCE_MINUTES is not set"),
]


class SmallCluster(Cluster):
    """Nodes whose caches and WALs are full within minutes."""

    memory, wal_size = "256MiB", "32MiB"


def process_tree(pid):
    children = [
        int(child) for file in Path(f"/proc/{pid}/task").glob("*/children") for child in file.read_text().split()
    ]
    return [pid, *(each for child in children for each in process_tree(child))]


def descriptors(pid):
    """Counts descriptors, except one for each existing segment, because the hourly scrub fills the cache of open segments.

    A segment that is open twice, or open after its deletion, counts.
    """
    targets = []
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            targets.append(os.readlink(link))
    return len(targets) - len({it for it in targets if SEGMENT.search(it)})


def disk_bytes(directory, topics):
    """Returns the sizes by topic, or else by directory. `topics` has the names by ID."""
    sizes = Counter()
    for parent, _, files in os.walk(directory):
        parts = Path(parent).relative_to(directory).parts
        topic = next((topics[it] for it in parts if it in topics), None)
        # The checks need every record of the other topics.
        if topic is None or topic.startswith((*BULK_TOPICS, "_")):
            for file in files:
                with contextlib.suppress(FileNotFoundError):
                    sizes[topic or "/".join(parts[:2])] += Path(parent, file).stat().st_blocks * 512
    return sizes


def thirds(values):
    """Returns the median of each third."""
    return [statistics.median(values[len(values) * part // 3 : len(values) * (part + 1) // 3]) for part in range(3)]


def is_growing(resource, owner, values):
    (_, earlier, last), (share, amount) = thirds(values), ALLOWANCES[resource]
    if resource == "topic size":
        # Between two compactions a topic triples in size, so the median depends on when they ran.
        earlier = max(values[: len(values) * 2 // 3])
    if resource == "memory" and owner.startswith("the broker"):
        amount += BROKER_WARM_UP_BYTES
    return last > earlier * (1 + share) + amount


def worker_name(pid):
    role = Path(f"/proc/{pid}/cmdline").read_text().rstrip("\0").split("\0")[-1]
    return f"the {role} worker {pid}"


class Resources:
    """Samples of what `survivor` and its services use, and of all disks.

    Jobs move between nodes, so each worker is compared with itself, over its own lifetime.
    """

    def __init__(self, cluster, survivor):
        self.cluster, self.survivor, self.samples = cluster, survivor, defaultdict(list)
        self.services = services_process(survivor)
        self.topics = {str(it["topic_id"]): it["name"] for it in survivor.metadata()["topics"]}

    def sample(self):
        # A worker may exit meanwhile.
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            for key, value in (self._disk_use() | self._process_use()).items():
                self.samples[key].append(value)
        assert services_process(self.survivor) == self.services, "the services process has exited"

    def _disk_use(self):
        found = {}
        for owner, directory in [
            ("the bucket", self.cluster.work / "bucket"),
            *((str(it), it.data) for it in self.cluster.nodes.values()),
        ]:
            sizes = disk_bytes(directory, self.topics)
            found["disk", owner] = sizes.total()
            found |= {
                ("topic size", f"{name} on {owner}"): size for name, size in sizes.items() if name.startswith("_")
            }
        return found

    def _process_use(self):
        workers = {worker_name(pid): pid for pid in process_tree(self.services)[1:]}
        found = {("processes", "the services"): 1 + len(workers)}
        for name, pid in {
            "the broker": self.survivor.process.pid,
            "the services process": self.services,
            **workers,
        }.items():
            found["memory", name] = anonymous_bytes(pid)
            found["descriptors", name] = descriptors(pid)
        found["memory", "the broker without its caches"] = found["memory", "the broker"] - self.survivor.metric(
            "memory_used_bytes", pool="caches"
        )
        return found

    def save(self):
        (self.cluster.work / "resources.json").write_text(
            json.dumps({" of ".join(key): values for key, values in self.samples.items()})
        )

    def check(self):
        """Checks everything that has existed for a third of the run."""
        growing, samples_min = [], len(self.samples["memory", "the broker"]) // 3
        for (resource, owner), values in sorted(self.samples.items()):
            if len(values) >= samples_min:
                medians = thirds(values)
                unit, suffix = {"memory": (MIB, " MiB"), "disk": (MIB, " MiB"), "topic size": (KIB, " KiB")}.get(
                    resource, (1, "")
                )
                line = f"{resource} of {owner} in each third: {', '.join(f'{it / unit:.0f}' for it in medians)}{suffix}"
                self.cluster.say(line)
                growing += [line] * is_growing(resource, owner, values)
        assert not growing


def start_bulk_load(cluster, stopping):
    """Returns a function that checks, after `stopping` is set, that no delivery has failed."""
    for name, mode in BULK_TOPICS.items():
        configs = ["segment.bytes=1048576", "retention.ms=120000", *["local.retention.ms=30000"] * (mode != "local")]
        cluster.command(
            "topics", "create", name, "-p", 3, "--storage-mode", mode, *(f"--config={it}" for it in configs)
        )
    producers, errors = (
        {name: cluster.producer({"message.timeout.ms": 0, "linger.ms": 100}) for name in BULK_TOPICS},
        [],
    )

    def run():
        while not stopping.wait(0.2):
            for (name, producer), _ in itertools.product(producers.items(), range(BULK_RECORDS_PER_S // 5)):
                producer.produce(
                    name, os.urandom(2000), os.urandom(4), on_delivery=lambda error, _: error and errors.append(error)
                )
                producer.poll(0)

    def check():
        thread.join()
        assert [it.flush(240) for it in producers.values()] == [0] * len(producers) and not errors

    thread = start_thread(run)
    return check


def shorten_internal_retention(cluster):
    """By default, these topics roll their segments after a week, and keep each transaction's marker for a day."""
    for topic in cluster.running()[0].metadata()["topics"]:
        if topic["name"][0] == "_":
            cluster.command(
                "configs", "set", "--topic", topic["name"], "segment.ms=120000", "delete.retention.ms=120000", "-y"
            )


def kill_node(cluster, workload, node):
    faults.inject(cluster, workload, faults.killed, "a node", node)


def kill_services(cluster, _workload, node):
    cluster.say(f"the services process of {node} is killed")
    os.kill(services_process(node), signal.SIGKILL)


def test_nothing_is_lost_and_resources_level_off(deploy, cleanup):
    hub, cluster = (
        cleanup.enter_context(deploy("hub", Standalone)).enable_acls().start(),
        cleanup.enter_context(deploy("endurance", SmallCluster)),
    )
    cluster.configure(
        {
            "log.retention.check.interval.ms": 10_000,
            "offsets.topic.num.partitions": 3,
            "transaction.state.log.num.partitions": 3,
        }
    )
    (bucket := cluster.work / "bucket").mkdir()
    survivor, *victims = cluster.add_voters("--remote-storage", bucket.as_uri(), "--remote-sweep-interval", "30s")
    services = ServicesWorkload(cluster, hub, cleanup.enter_context(Postgres(wal_level="logical")))
    for node in cluster.nodes.values():
        node.start()
    cluster.wait_until_replicated()
    check_bulk_load = start_bulk_load(cluster, services.stopping)
    services.start()
    workload = Workload(cluster)
    shorten_internal_retention(cluster)

    resources, end = Resources(cluster, survivor), time.monotonic() + DURATION_S
    kills = itertools.cycle(itertools.product((kill_node, kill_services), victims))
    while time.monotonic() < end:
        kill, node = next(kills)
        kill(cluster, workload, node)
        services.wait_for_progress()
        for _ in range(FAULT_INTERVAL_S // SAMPLE_INTERVAL_S):
            time.sleep(SAMPLE_INTERVAL_S)
            resources.sample()
        resources.save()

    replicas.restart_all(cluster)
    workload.wait_for_progress()
    services.wait_for_progress()
    workload.finish()
    services.finish()
    check_bulk_load()
    resources.check()
