"""Transforms on several threads, and in several tasks on several instances."""

import contextlib
import json
import signal
from pathlib import Path

import pytest
from confluent_kafka.admin import NewPartitions

from system.analytics.modules import copying_module
from system.analytics.processors import signal_workers, suspended

pytestmark = pytest.mark.brokers("standalone", "kafka")


class Numbers:
    """A topic in which each partition has the numbers from 0 on, without keys."""

    def __init__(self, broker, partitions):
        self.broker, self.topic, self.counts = broker, broker.topic(partitions), [0] * partitions

    def produce(self, count):
        for partition, start in enumerate(self.counts):
            numbers = range(start, start + count)
            self.broker.produce(self.topic, [[partition, number] for number in numbers], partition=partition)
            self.counts[partition] += count

    def add_partitions(self, count):
        self.counts += [0] * count
        self.broker.admin.create_partitions([NewPartitions(self.topic, len(self.counts))])[self.topic].result()

    def copies(self, topic):
        """Returns the numbers in an output topic, by their input partition."""
        copied = [[] for _ in self.counts]
        for output in self.broker.admin.list_topics(topic, timeout=60).topics[topic].partitions:
            for message in self.broker.consume(topic, output):
                partition, number = json.loads(message.value())
                copied[partition].append(number)
        return copied

    def expected(self):
        return [list(range(count)) for count in self.counts]


def worker_threads(service):
    """Returns the name and the CPU ticks of each thread of the service's workers."""
    threads = []
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if (process / "stat").read_text().rpartition(")")[2].split()[1] == str(service.process.pid):
                for thread in (process / "task").iterdir():
                    name, _, fields = (thread / "stat").read_text().partition("(")[2].rpartition(")")
                    threads.append((name, int(fields.split()[11])))
    return threads


def test_threads_share_a_backlog_and_keep_each_partition_in_order(broker, service, cli, transforms):
    numbers = Numbers(broker, 4)
    numbers.produce(300)
    name = transforms.create(topic=numbers.topic, module=copying_module(spins=2_000_000), threads=3)

    def busy_guests():
        return sum(name == "wasm-guest" and ticks > 0 for name, ticks in worker_threads(service))

    broker.wait("three instances compute", lambda: busy_guests() == 3)
    for disturb in (
        lambda: signal_workers(service, signal.SIGKILL),
        lambda: cli.run("transforms", "alter", name, "--threads", "2", "--jq", "."),
    ):
        numbers.produce(100)
        disturb()

    assert transforms.caught_up(name)["records_written"] == sum(numbers.counts)
    assert numbers.copies(name) == numbers.expected()


def test_job_stops_at_a_bad_record_although_threads_have_worked_ahead(broker, cli, transforms):
    numbers = Numbers(broker, 3)
    numbers.produce(2000)
    name = transforms.create(topic=numbers.topic, jq='if .value == [1, 1500] then error("bad") end', threads=3)
    transforms.wait_for_state(name, "failed", "-1 at offset 1500")
    assert numbers.copies(name)[1] == list(range(1500))

    cli.run("transforms", "alter", name, "--on-error", "skip")
    assert transforms.caught_up(name)["records_rejected"] == 1
    expected = numbers.expected()
    expected[1].remove(1500)
    assert numbers.copies(name) == expected


def test_tasks_start_at_the_latest_offsets_of_their_own_partitions(broker, transforms):
    numbers = Numbers(broker, 3)
    numbers.produce(5)
    name = transforms.create(topic=numbers.topic, jq=".", tasks=4, start="latest")
    numbers.produce(5)

    assert transforms.caught_up(name)["records_written"] == 15
    assert numbers.copies(name) == [list(range(5, 10))] * 3
    transforms.post(topic=numbers.topic, jq=".", tasks=17).rejected(40002, "from 1 to 16")


def test_tasks_are_exactly_once_on_two_instances_through_failures_and_changes(
    broker, service, start_service, cli, transforms
):
    other = start_service()
    numbers = Numbers(broker, 4)
    name = transforms.create(topic=numbers.topic, jq=".", tasks=2)

    def wait_until_spread():
        service.wait_for_job("transforms", name, lambda job: set(job["task_instances"]) == {service.url, other.url})

    def check():
        numbers.produce(50)
        transforms.caught_up(name)
        transforms.wait(name, lambda status: status["records_written"] == sum(numbers.counts))
        assert numbers.copies(name) == numbers.expected()

    wait_until_spread()
    check()

    numbers.produce(500)
    signal_workers(other, signal.SIGKILL)
    numbers.add_partitions(1)
    check()

    # The suspended instance keeps a worker of the old division, which must commit nothing when it continues.
    numbers.produce(500)
    with suspended(other):
        cli.run("transforms", "alter", name, "--tasks", "3")
        check()
    wait_until_spread()
    check()

    for tasks in ("2", "1"):
        numbers.produce(500)
        cli.run("transforms", "alter", name, "--tasks", tasks)
        check()
