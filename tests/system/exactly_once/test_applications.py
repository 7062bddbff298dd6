"""Kills transactional read-process-write applications and checks that every input record is output exactly once."""

import json
import re
import urllib.error
import urllib.request
from collections import Counter

import pytest

from system.harness.group import PARTITIONS
from system.harness.installation import CONNECT_JARS
from system.harness.ports import free_port
from system.harness.waiting import wait_until

# The time depends on --records. A test fails sooner if its output stops.
pytestmark = pytest.mark.timeout(7200)


class FaultSchedule:
    """Injects `count` faults, cycling through `acts`, at evenly spaced points of the output's progress."""

    def __init__(self, count, whole, acts):
        self.count, self.whole, self.acts, self.done = count, whole, acts, 0

    def on_progress(self, output_count):
        if self.done < self.count and output_count * (self.count + 1) >= self.whole * (self.done + 1):
            self.acts[self.done % len(self.acts)]()
            self.done += 1


@pytest.mark.parametrize("protocol", ["classic", "consumer"])
def test_copy(broker, applications, lines, kills, protocol):
    """Copies a topic while members join, leave and are killed. Each output partition must equal its input."""
    source, target = "lines", "copied"
    for topic in (source, target):
        broker.topic(PARTITIONS, name=topic)
    applications.fill(source, lines)
    names = iter(range(1_000_000))

    def join(name=None):
        name = name or f"member-{next(names)}"
        applications.java(name, "Copy", broker.bootstrap, source, target, protocol, name)

    def restart_member():
        """Restarts a member with the same transactional ID, which ends the transaction that it left open."""
        name = next(iter(applications.programs))
        applications.kill(name)
        join(name)

    def replace_member():
        """Replaces a member with one that has a new transactional ID, so its open transaction must time out."""
        applications.kill(next(iter(applications.programs)))
        join()

    def leaves():
        join()
        applications.leave(next(iter(applications.programs)))

    for _ in range(3):
        join()
    all_kills = FaultSchedule(kills, len(lines), [broker.restart, restart_member, replace_member, leaves])
    following, count = list(range(PARTITIONS)), 0
    for messages in applications.read(target):
        for message in messages:
            number, partition = int(message.key()), message.partition()
            assert number == following[partition], (
                f"line {number} instead of {following[partition]} in partition {partition}"
            )
            assert message.value().decode() == lines[number], f"line {number} is {message.value()}"
            following[partition] += PARTITIONS
        count += len(messages)
        all_kills.on_progress(count)
        if count == len(lines) and applications.programs:
            applications.leave(*applications.programs)
            applications.end(target)
    assert count == len(lines), f"{count} lines"
    print(f"{count} records, each once and in order, {all_kills.done} kills")


def test_streams_counts_words(broker, applications, lines, kills):
    """Runs a Kafka Streams word count. The final count of each word must equal a locally computed one."""
    source, target = "lines", "counts"
    for topic in (source, target):
        broker.topic(PARTITIONS, name=topic)
    applications.fill(source, lines)
    wanted = Counter(word for line in lines for word in re.findall("[A-Za-z]+", line))
    whole = wanted.total()

    def start():
        applications.java("words", "Words", broker.bootstrap, source, target, broker.work / "state")

    def restart():
        applications.kill("words")
        start()

    start()
    all_kills = FaultSchedule(kills, whole, [restart])
    got, count = {}, 0
    for messages in applications.read(target):
        for message in messages:
            word, value = message.key().decode(), int(message.value())
            assert value > got.get(word, 0), f"the count of {word} went from {got[word]} to {value}"
            count += value - got.get(word, 0)
            got[word] = value
        all_kills.on_progress(count)
        if count >= whole and applications.programs:
            applications.leave("words")
            applications.end(target)
    wrong = [(word, got.get(word), wanted[word]) for word in {*wanted, *got} if got.get(word) != wanted[word]]
    assert not wrong, f"{len(wrong)} of {len(wanted)} words are wrong: {wrong[:5]}"
    print(f"{len(lines)} records, {whole} words, {len(got)} correct counts, {all_kills.done} kills")


def call_rest_api(url, body=None):
    """Calls the Connect worker's REST API. Returns the JSON response, or None if the worker is unavailable."""
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(url, data, {"Content-Type": "application/json"}, method="PUT" if data else "GET")
    try:
        with urllib.request.urlopen(request, timeout=30) as response:
            return json.load(response)
    except urllib.error.URLError, ConnectionError, TimeoutError:
        return None


def test_connect_reads_a_file(broker, applications, lines, kills):
    """Streams a file into a topic with Kafka Connect; each line must appear once and in order. The input is limited
    to ASCII, because the connector stores its position in characters but skips that many bytes on resume.
    """
    lines = [line.encode("ascii", "replace").decode() for line in lines]
    broker.topic(name="file")
    file, config = broker.work / "lines", broker.work / "worker.properties"
    file.write_text("".join(f"{line}\n" for line in lines))
    listener = f"http://127.0.0.1:{free_port()}"
    worker = {
        "bootstrap.servers": broker.bootstrap,
        "group.id": "workers",
        "listeners": listener,
        "exactly.once.source.support": "enabled",
        "plugin.discovery": "service_load",
        "scheduled.rebalance.max.delay.ms": 0,
        "producer.transaction.timeout.ms": 10_000,  # consumers wait this long for a killed worker's transaction
        "session.timeout.ms": 6000,
        "heartbeat.interval.ms": 500,
        **{f"{each}.converter": "org.apache.kafka.connect.storage.StringConverter" for each in ("key", "value")},
        **{f"{each}.storage.topic": f"connect-{each}" for each in ("config", "offset", "status")},
        **{f"{each}.storage.replication.factor": 1 for each in ("config", "offset", "status")},
    }
    config.write_text("".join(f"{key}={value}\n" for key, value in worker.items()))
    connector = {
        "connector.class": "org.apache.kafka.connect.file.FileStreamSourceConnector",
        "exactly.once.support": "required",
        "file": str(file),
        "topic": "file",
        "batch.size": 500,
    }

    def start():
        applications.java("worker", "org.apache.kafka.connect.cli.ConnectDistributed", config, classpath=CONNECT_JARS)

    def restart():
        applications.kill("worker")
        start()

    start()
    wait_until(
        "the worker accepts the connector", lambda: call_rest_api(f"{listener}/connectors/file/config", connector)
    )
    all_kills = FaultSchedule(kills, len(lines), [restart, broker.restart])
    count = 0
    for messages in applications.read("file", 1):
        for message in messages:
            assert count < len(lines), f"more than {count} lines: {message.value()}"
            assert message.value().decode() == lines[count], f"line {count} is {message.value()}, not {lines[count]!r}"
            count += 1
        all_kills.on_progress(count)
        if count == len(lines) and applications.programs:
            applications.leave("worker")
            applications.end("file", 1)
    print(f"{count} lines, each once and in order, {all_kills.done} kills")
