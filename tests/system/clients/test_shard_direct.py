#!/usr/bin/env python3
"""Runs stock clients against a broker with shard-direct routing. The clients must connect to the owning shard, so
that the broker counts no cross-shard requests.

  groups/direct.py WORK CLASSES    WORK: working directory; CLASSES: the compiled Java member
"""
import re
import signal
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path

from clients import JAVA, SCRATCH, clients
from lane import TestGroup
from run import PROTOCOLS, finish, start_groups
from world import TestBroker

import brokers
from waiting import wait_until

SHARDS = 3
FLAGS = ["--shards", str(SHARDS), "--shard-direct", "--shard-port-base", "0"]
RECORDS, RECORD_BYTES = 20_000, 1000


def tool(world, name, *words, at="--bootstrap-server"):
    """Runs one of Kafka's command-line tools and returns its output."""
    command = [*JAVA, "-cp", brokers.jars(), f"org.apache.kafka.tools.{name}"]
    if at:
        command += [at, world.address]
    return subprocess.run([*command, *words], check=True, timeout=60, capture_output=True, text=True).stdout


def counted(world):
    """Returns the broker's counters since startup, by name."""
    log = world.work / "broker.log"
    before = log.stat().st_size
    world.broker.send_signal(signal.SIGUSR1)
    block = re.compile(r"counters since startup:\n((?:\w+ \d+\n)+)")
    counters = wait_until("the broker logs its counters", lambda: block.search(log.read_bytes()[before:].decode()), 20)
    return {name: int(number) for name, number in (line.split() for line in counters[1].splitlines())}


def java_producer(world):
    world.topics(["sizes"])
    props = ["--producer-props", f"bootstrap.servers={world.address}", "acks=all", "batch.size=8192"]
    load = ["--num-records", str(RECORDS), "--record-size", str(RECORD_BYTES), "--throughput", "-1"]
    output = tool(world, "ProducerPerformance", "--topic", "sizes", *load, *props, at=None)
    assert f"{RECORDS} records sent" in output, output


def franz_go(world):
    output = subprocess.run([SCRATCH / "go" / "matrix", world.address], timeout=60, capture_output=True, text=True).stdout
    assert "PASS " in output and "FAIL " not in output, output


def log_dirs(world):
    """Checks that exactly one shard reports each partition, with the right size."""
    output = tool(world, "LogDirsCommand", "--describe", "--topic-list", "sizes")
    assert len(set(re.findall(r'"broker":(\d+)', output))) == SHARDS, output
    sizes = re.findall(r'"partition":"(sizes-\d+)","size":(\d+)', output)
    assert len(sizes) == len(dict(sizes)) == 6, output
    total = sum(int(size) for _, size in sizes)
    least = RECORDS * RECORD_BYTES
    assert least <= total <= least * 1.05, f"{total} bytes reported for {least} produced: {output}"


def consumer_groups(world, groups):
    listed = Counter(tool(world, "consumer.group.ConsumerGroupCommand", "--list").split())
    assert listed == Counter(groups), f"listed {listed}, expected {groups}"
    output = tool(world, "consumer.group.ConsumerGroupCommand", "--describe", "--all-groups", "--offsets")
    missing = [group for group in groups if group not in output]
    assert not missing, f"not described: {missing}: {output}"


def brokers_are_shards(world):
    nodes = world.admin.list_topics(timeout=20).brokers
    assert sorted(nodes) == [1000 + shard for shard in range(SHARDS)], nodes
    assert world.port not in [node.port for node in nodes.values()], nodes


def no_cross_shard_requests(world):
    counters = counted(world)
    assert counters.get("wal_writes", 0) > 0, counters
    assert "cross_shard_requests" not in counters, f"{counters['cross_shard_requests']} cross-shard requests: {counters}"


def check(name, act, *words):
    began = time.monotonic()
    try:
        act(*words)
        print(f"PASS direct {name}, {time.monotonic() - began:.1f} s", flush=True)
    except Exception as error:  # noqa: BLE001 - any exception is reported as a failure
        print(f"FAIL direct {name}: {error}", flush=True)


def main():
    work, classes = sys.argv[1:]
    world, lanes = TestBroker(Path(work), 6000, FLAGS), []
    try:
        of = clients(world.address, classes)
        for name, protocols in PROTOCOLS.items():
            for protocol in protocols:
                lane = TestGroup(of[name], protocol, f"direct-{name}-{protocol}", world.work / "errors")
                lane.label += ", direct"
                lanes.append(lane)
        world.topics([lane.topic for lane in lanes])
        check("each shard is advertised as a broker", brokers_are_shards, world)
        finish(world, start_groups(world, lanes))
        check("a Java producer to many partitions", java_producer, world)
        check("kafka-log-dirs lists each partition once, with its size", log_dirs, world)
        check("kafka-consumer-groups lists each group once", consumer_groups, world, [lane.group for lane in lanes])
        check("the franz-go matrix", franz_go, world)
        check("no cross-shard requests", no_cross_shard_requests, world)
    finally:
        for lane in lanes:
            for process in lane.members.values():
                process.kill()
        world.close()


if __name__ == "__main__":
    main()
