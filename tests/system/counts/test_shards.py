"""Counts what requests cost with 1 to 64 shards, and checks the counts against the model in docs/scaling.md.

The broker runs with more shards than CPUs, so this reports counts and no times. Requests are sent one at a time, so
none shares a wakeup or an fsync with another. Prints Markdown tables at the end, and fails if a request exceeds the
model's cross-shard messages or WAL fsyncs. 64 shards need 1.5 GB of space in $TMPDIR.

$TAILWATER_ENGINE selects another engine than epoll. Those on io_uring need more locked memory.
"""

import collections
import os
import re
import signal
import subprocess
import time
from pathlib import Path

import pytest

from system.counts.probes import callgrind, control, counted, wait_until_stable
from system.counts.shard_workloads import WIDTH, Workloads
from system.harness.foreground import Foreground
from system.harness.ports import free_address
from system.harness.waiting import wait_until

pytestmark = pytest.mark.timeout(3600)

SHARD_COUNTS = [1, 2, 4, 8, 16, 32, 64]
IDLE_SECONDS = 3
# The fraction by which a count may exceed the model, for the background work that falls into a workload.
TOLERANCE = 0.05
# A shard that has had no write for 500 ms syncs one empty WAL batch. This is longer than that delay.
EMPTY_BATCH_SECONDS = 0.7

# `run` sends one request. `model` returns its limits on cross-shard messages and WAL fsyncs with n shards.
Workload = collections.namedtuple("Workload", "name run model")
WORKLOADS = [
    Workload("Produce, 1 partition", lambda load: load.produce(1), lambda n: (2, 1)),
    Workload("Produce, 8 partitions", lambda load: load.produce(8), lambda n: (2 * min(8, n - 1), min(8, n))),
    Workload("Produce, 64 partitions", lambda load: load.produce(64), lambda n: (2 * (n - 1), n)),
    Workload("Fetch, 1 partition", lambda load: load.fetch(1), lambda n: (2, 0)),
    Workload("Fetch, 8 partitions", lambda load: load.fetch(8), lambda n: (2 * min(8, n - 1), 0)),
    Workload("Fetch, 64 partitions", lambda load: load.fetch(64), lambda n: (2 * (n - 1), 0)),
    Workload("Waiting fetch and its produce", Workloads.waiting_fetch, lambda n: (8, 1)),
    Workload("Metadata", Workloads.metadata, lambda n: (0, 0)),
    Workload("OffsetCommit", Workloads.offset_commit, lambda n: (2, 1)),
    Workload("Heartbeat", Workloads.heartbeat, lambda n: (2, 0)),
    Workload("Transaction, 1 partition", Workloads.transaction, lambda n: (16, 5)),
    Workload("New connection", Workloads.new_connection, lambda n: (2, 0)),
    Workload("CreateTopics", Workloads.create_topic, lambda n: (2 * n, 1)),
]

MESSAGES, FSYNCS = "Cross-shard messages per request", "WAL fsyncs per request"
WAKEUPS, SHARD_0 = "Shard wakeups per request", "Wakeups of shard 0 over the mean of all shards"
INSTRUCTIONS, ALLOCATIONS = "Thousands of instructions per request", "Allocations per request"
FIXED = "Fixed costs"


class Counted(Foreground):
    """A broker without an admin API, and what its log and /proc say about it."""

    def __init__(self, work, shards, prefix=(), engine=None, memory="4GiB"):
        self.bootstrap = free_address()
        self.directory = work
        words = ["serve", "--listen", self.bootstrap, "--data-dir", "data", "--wal-size", "32MiB", "--memory", memory]
        engine = engine or os.environ.get("TAILWATER_ENGINE", "epoll")
        words += ["--shards", shards, "--engine", engine, "--poll", "park"]
        words += ["--set", "group.initial.rebalance.delay.ms=0"]
        # Shards that share a CPU stall each other, and logging that would add to the counts.
        super().__init__(work / "broker.log", words, prefix, {"TAILWATER_LOG": "error,tailwater::counters=info"})
        self.proc = Path(f"/proc/{self.process.pid}")

    def wait_until_started(self):
        """Waits until the broker is ready and has preallocated its WAL files."""
        # The last line of the startup banner.
        self.shown(r"\n  (recovered) ", seconds=300)
        wait_until_stable("the size of the data directory", self.disk_mib, seconds=1)

    def wait_until_synced(self):
        """Waits for the empty WAL batches of idle shards, so that they do not count towards the next workload."""
        wait_until_stable("the number of WAL fsyncs", self.counters, seconds=EMPTY_BATCH_SECONDS)

    def disk_mib(self):
        # du reports an error if a file is renamed meanwhile, but still prints the total.
        return int(subprocess.run(["du", "-sk", self.directory / "data"], capture_output=True).stdout.split()[0]) / 1024

    def memory_mib(self):
        return int(re.search(r"RssAnon:\s+(\d+)", (self.proc / "status").read_text())[1]) / 1024

    def counters(self, names=("mesh_messages", "wal_fsyncs", "wal_empty_batches")):
        """Returns the counters' values so far. They come from the log, because a scrape of /metrics would itself send
        messages."""
        with self.log.open() as log:
            start = log.seek(0, os.SEEK_END)
            self.process.send_signal(signal.SIGUSR1)

            def logged():
                log.seek(start)
                return log.read().partition("counters since startup")[2]

            totals = dict(re.findall(r"^(\w+) (\d+)$", wait_until("the counters are logged", logged), re.M))
        return [int(totals.get(name, 0)) for name in names]

    def counter(self, name):
        return self.counters([name])[0]

    def wakeups(self):
        """Returns how often each shard's thread has slept, in shard order."""
        found = {}
        for task in (self.proc / "task").iterdir():
            try:
                status = (task / "status").read_text()
            except OSError:
                continue  # A worker thread has exited.
            if shard := re.match(r"Name:\s+shard-(\d+)\n", status):
                found[int(shard[1])] = int(re.search(r"\nvoluntary_ctxt_switches:\s+(\d+)", status)[1])
        return [found[shard] for shard in sorted(found)]


def increase(before, after):
    return [late - early for early, late in zip(before, after, strict=True)]


def count_events(broker, shards, requests):
    """Yields the table, row and value of each count from the broker's counters and /proc."""
    yield FIXED, "Private memory after startup, MiB", broker.memory_mib()
    load = Workloads(broker.bootstrap)
    broker.wait_until_synced()
    for name, run, _ in WORKLOADS:
        counters, wakeups = broker.counters(), broker.wakeups()
        for _ in range(requests):
            run(load)
        # Count the writes that follow the last response.
        wait_until_stable("the number of WAL fsyncs", broker.counters, seconds=0.1)
        wakeups = increase(wakeups, broker.wakeups())
        messages, fsyncs, empty_batches = increase(counters, broker.counters())
        broker.wait_until_synced()
        yield MESSAGES, name, messages / requests
        # With many shards, each is idle between its requests, and for how long depends on the machine.
        yield FSYNCS, name, (fsyncs - empty_batches) / requests
        yield WAKEUPS, name, sum(wakeups) / requests
        yield SHARD_0, name, wakeups[0] * shards / max(sum(wakeups), 1)
    yield FIXED, "Private memory after the workloads, MiB", broker.memory_mib()
    yield FIXED, "Disk after the workloads, MiB", broker.disk_mib()
    yield FIXED, "Threads after the workloads", len(list((broker.proc / "task").iterdir()))
    counters, wakeups = broker.counters(), broker.wakeups()
    time.sleep(IDLE_SECONDS)
    yield FIXED, "Idle wakeups per shard and second", sum(increase(wakeups, broker.wakeups())) / shards / IDLE_SECONDS
    yield FIXED, "Idle cross-shard messages per second", increase(counters, broker.counters())[0] / IDLE_SECONDS


def count_instructions(broker, requests):
    """Like `count_events`, for a broker that runs under callgrind."""
    load = Workloads(broker.bootstrap)
    for number, (name, run, _) in enumerate(WORKLOADS, 1):
        # A shard's first request of each kind allocates its latency histograms.
        for _ in range(WIDTH):
            run(load)
        control(broker, "-i", "on")
        for _ in range(requests):
            run(load)
        control(broker, "-i", "off")
        control(broker, "-d")
        instructions, allocations, _ = counted(broker.directory / f"out.{number}")
        yield INSTRUCTIONS, name, instructions / requests / 1000
        # The release build inlines its allocator, so nothing is counted.
        if allocations:
            yield ALLOCATIONS, name, allocations / requests


def print_table(title, rows, shard_counts):
    print(f"| {title} | {' | '.join(map(str, shard_counts))} |\n|---|{'--:|' * len(shard_counts)}")
    for name, values in rows.items():
        cells = (f"{values[n]:,.{0 if values[n] >= 20 else 1}f}" if n in values else "" for n in shard_counts)
        print(f"| {name} | {' | '.join(cells)} |")
    print()


@pytest.fixture(scope="module")
def tables():
    """The counts by table, row and shard count, which are printed after the last test."""
    tables = collections.defaultdict(lambda: collections.defaultdict(dict))
    yield tables
    print()
    for title, rows in tables.items():
        print_table(title, rows, sorted({shards for values in rows.values() for shards in values}))


def violations(tables, shards):
    """Yields a message for each count that contradicts the model."""
    for name, _, model in WORKLOADS:
        for index, title in enumerate([MESSAGES, FSYNCS]):
            count = tables[title][name][shards]
            limit = model(shards)[index]
            # With several shards, a count of zero means that the counter is missing.
            if count > limit + max(limit, 1) * TOLERANCE or (shards > 1 and limit > 0 and count == 0):
                yield f"{title}: {name} takes {count:.2f} with {shards} shards; the model's limit is {limit}"


@pytest.mark.parametrize("shards", SHARD_COUNTS)
def test_messages_and_fsyncs_match_the_model(tables, work, shards):
    with Counted(work, shards) as broker:
        broker.wait_until_started()
        for title, row, value in count_events(broker, shards, requests=2 * WIDTH):
            tables[title][row][shards] = value
        broker.kill()
    assert not list(violations(tables, shards))


@pytest.mark.slow
@pytest.mark.parametrize("shards", SHARD_COUNTS)
def test_instructions_are_counted(tables, work, shards):
    with Counted(work, shards, callgrind(work)) as broker:
        broker.wait_until_started()
        # Controlling callgrind takes seconds, in which the timers of all shards add instructions.
        for title, row, value in count_instructions(broker, requests=32 * WIDTH):
            assert value > 0, f"callgrind saw nothing of {row}"
            tables[title][row][shards] = value
        broker.kill()
