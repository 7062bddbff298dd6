#!/usr/bin/env python3
"""Counts what requests cost with 1 to 64 shards, and checks the counts against the model in docs/scaling.md.

The broker runs with more shards than CPUs, so this reports counts and no times. Requests are sent one at a time, so
none shares a wakeup or an fsync with another. Prints Markdown tables, and exits with status 1 if a request exceeds the
model's cross-shard messages or WAL fsyncs. 64 shards need 1.5 GB of space in $TMPDIR.
"""

import argparse, collections, os, re, signal, socket, subprocess, sys, tempfile, time
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent.parent
sys.dont_write_bytecode = True
sys.path += [str(ROOT / "tests/clients/python"), str(ROOT / "tests/clients/diff")]
from probes import control, counted  # noqa: E402
from shard_workloads import WIDTH, Workloads  # noqa: E402
from waiting import wait_until  # noqa: E402

IDLE_SECONDS = 3
# The fraction by which a count may exceed the model, for the background work that falls into a workload.
TOLERANCE = 0.05
# A shard that has been idle for 20 ms after a write syncs one more WAL batch, which can double the fsyncs.
IDLE_FSYNC_FACTOR = 2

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


def free_address():
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{free.getsockname()[1]}"


def wait_until_stable(what, read, seconds):
    """Waits until `read` has returned the same value for `seconds`."""
    last, since = None, 0

    def is_stable():
        nonlocal last, since
        if (value := read()) != last:
            last, since = value, time.monotonic()
        return time.monotonic() - since > seconds

    wait_until(f"{what} is stable", is_stable, seconds=300)


class Broker:
    """A broker process, which is killed when the `with` block ends."""

    def __init__(self, command, shards, engine, directory):
        self.address, self.directory, self.log = free_address(), Path(directory), Path(directory, "log")
        flags = ["--listen", self.address, "--data-dir", "data", "--wal-size", "32MiB"]
        flags += ["--shards", str(shards), "--engine", engine, "--poll", "park", "--memory", "4GiB"]
        flags += ["--set", "group.initial.rebalance.delay.ms=0"]
        # Shards that share a CPU stall each other, and logging that would add to the counts.
        env = {**os.environ, "TAILWATER_LOG": "error,tailwater::counters=info"}
        with self.log.open("w") as log:
            self.process = subprocess.Popen([*command, "serve", *flags], stdout=log, stderr=log, cwd=directory, env=env)
        self.proc = Path(f"/proc/{self.process.pid}")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.process.kill()
        self.process.wait()

    def is_ready(self):
        if self.process.poll() is not None:
            sys.exit(f"the broker exited:\n{self.log.read_text()[-2000:]}")
        # The last line of the startup banner.
        return "\n  recovered " in self.log.read_text()

    def wait_until_started(self):
        """Waits until the broker is ready and has preallocated its WAL files."""
        wait_until("the broker is ready", self.is_ready, seconds=300)
        wait_until_stable("the size of the data directory", self.disk_mib, seconds=1)

    def wait_until_synced(self):
        """Waits for the WAL writes that follow the last response, so that they count towards its workload."""
        wait_until_stable("the number of WAL fsyncs", self.counters, seconds=0.1)

    def disk_mib(self):
        # du reports an error if a file is renamed meanwhile, but still prints the total.
        return int(subprocess.run(["du", "-sk", self.directory / "data"], capture_output=True).stdout.split()[0]) / 1024

    def memory_mib(self):
        return int(re.search(r"RssAnon:\s+(\d+)", (self.proc / "status").read_text())[1]) / 1024

    def counters(self):
        """Returns the cross-shard messages and WAL fsyncs so far. They come from the log, because a scrape of /metrics
        would itself send messages."""
        with self.log.open() as log:
            start = log.seek(0, os.SEEK_END)
            self.process.send_signal(signal.SIGUSR1)

            def logged():
                log.seek(start)
                return log.read().partition("counters since startup")[2]

            totals = dict(re.findall(r"^(\w+) (\d+)$", wait_until("the counters are logged", logged), re.M))
        return [int(totals.get(name, 0)) for name in ("mesh_messages", "wal_fsyncs")]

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


def count_events(broker, shards, workloads, requests):
    """Yields the table, row and value of each count from the broker's counters and /proc."""
    yield FIXED, "Private memory after startup, MiB", broker.memory_mib()
    load = Workloads(broker.address)
    broker.wait_until_synced()
    for name, run, _ in workloads:
        counters, wakeups = broker.counters(), broker.wakeups()
        for _ in range(requests):
            run(load)
        broker.wait_until_synced()
        wakeups = increase(wakeups, broker.wakeups())
        messages, fsyncs = increase(counters, broker.counters())
        yield MESSAGES, name, messages / requests
        yield FSYNCS, name, fsyncs / requests
        yield WAKEUPS, name, sum(wakeups) / requests
        yield SHARD_0, name, wakeups[0] * shards / max(sum(wakeups), 1)
    yield FIXED, "Private memory after the workloads, MiB", broker.memory_mib()
    yield FIXED, "Disk after the workloads, MiB", broker.disk_mib()
    yield FIXED, "Threads after the workloads", len(list((broker.proc / "task").iterdir()))
    counters, wakeups = broker.counters(), broker.wakeups()
    time.sleep(IDLE_SECONDS)
    yield FIXED, "Idle wakeups per shard and second", sum(increase(wakeups, broker.wakeups())) / shards / IDLE_SECONDS
    yield FIXED, "Idle cross-shard messages per second", increase(counters, broker.counters())[0] / IDLE_SECONDS


def count_instructions(broker, _shards, workloads, requests):
    """Like `count_events`, for a broker that runs under callgrind."""
    load, pid = Workloads(broker.address), str(broker.process.pid)
    for number, (name, run, _) in enumerate(workloads, 1):
        # A shard's first request of each kind allocates its latency histograms.
        for _ in range(WIDTH):
            run(load)
        control(broker.directory, "-i", "on", pid)
        for _ in range(requests):
            run(load)
        control(broker.directory, "-i", "off", pid)
        control(broker.directory, "-d", pid)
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


def violations(tables):
    """Yields a message for each count that contradicts the model."""
    for name, _, model in WORKLOADS:
        for index, (title, factor) in enumerate([(MESSAGES, 1), (FSYNCS, IDLE_FSYNC_FACTOR)]):
            for shards, count in tables[title][name].items():
                limit = model(shards)[index] * factor
                # With several shards, a count of zero means that the counter is missing.
                if count > limit + max(limit, 1) * TOLERANCE or (shards > 1 and limit > 0 and count == 0):
                    yield f"{title}: {name} takes {count:.2f} with {shards} shards; the model's limit is {limit}"


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("broker", nargs="?", default=ROOT / "target/release/tailwater", type=os.path.abspath)
    parser.add_argument("--shards", nargs="+", type=int, default=[1, 2, 4, 8, 16, 32, 64], help="the shard counts")
    parser.add_argument("--only", default="", metavar="REGEX", help="run only the workloads whose names match")
    parser.add_argument("--requests", type=int, help="requests per workload (default: 128, or 2048 for --instructions)")
    parser.add_argument("--engine", default="epoll", help="io_uring needs more locked memory (default: %(default)s)")
    parser.add_argument("--instructions", action="store_true", help="count instructions and allocations with valgrind")
    options = parser.parse_args()
    # Unwind on SIGTERM too, so that the broker and its data are removed.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    workloads = [workload for workload in WORKLOADS if re.search(options.only, workload.name)]
    command, count, requests = [options.broker], count_events, 2 * WIDTH
    if options.instructions:
        subprocess.run([ROOT / "tests/tools", "valgrind"], check=True)
        command[:0] = ["valgrind", "--tool=callgrind", "--instr-atstart=no", "--callgrind-out-file=out"]
        # Controlling callgrind takes seconds, in which the timers of all shards add instructions.
        count, requests = count_instructions, 32 * WIDTH

    tables = collections.defaultdict(lambda: collections.defaultdict(dict))
    for shards in options.shards:
        with tempfile.TemporaryDirectory() as directory, Broker(command, shards, options.engine, directory) as broker:
            broker.wait_until_started()
            for title, row, value in count(broker, shards, workloads, options.requests or requests):
                tables[title][row][shards] = value
    for title, rows in tables.items():
        print_table(title, rows, options.shards)
    sys.exit("\n".join(violations(tables)) or None)


if __name__ == "__main__":
    main()
