"""Kills transactional read-process-write applications and checks that every input record is output exactly once."""
import json
import re
import urllib.error
import urllib.request
from collections import Counter

import brokers
from lane import PARTITIONS
from waiting import wait_until


class FaultSchedule:
    """Injects `count` faults, cycling through `acts`, at evenly spaced points of the output's progress."""

    def __init__(self, count, whole, acts):
        self.count, self.whole, self.acts, self.done = count, whole, acts, 0

    def on_progress(self, output_count):
        if self.done < self.count and output_count * (self.count + 1) >= self.whole * (self.done + 1):
            self.acts[self.done % len(self.acts)]()
            self.done += 1


def copy(place, lines, kills, protocol):
    """Copies a topic while members join, leave and are killed. Each output partition must equal its input."""
    source, target = "lines", "copied"
    place.world.topics([source, target])
    place.fill(source, lines)
    names = iter(range(1_000_000))

    def join(name=None):
        name = name or f"member-{next(names)}"
        place.java(name, "Copy", place.world.address, source, target, protocol, name)

    def restart_member():
        """Restarts a member with the same transactional ID, which ends the transaction that it left open."""
        name = next(iter(place.programs))
        place.kill(name)
        join(name)

    def replace_member():
        """Replaces a member with one that has a new transactional ID, so its open transaction must time out."""
        place.kill(next(iter(place.programs)))
        join()

    def leaves():
        join()
        place.leave(next(iter(place.programs)))

    for _ in range(3):
        join()
    all_kills = FaultSchedule(kills, len(lines), [place.restart_broker, restart_member, replace_member, leaves])
    following, count = list(range(PARTITIONS)), 0
    for messages in place.read(target):
        for message in messages:
            number, partition = int(message.key()), message.partition()
            assert number == following[partition], f"line {number} instead of {following[partition]} in partition {partition}"
            assert message.value().decode() == lines[number], f"line {number} is {message.value()}"
            following[partition] += PARTITIONS
        count += len(messages)
        all_kills.on_progress(count)
        if count == len(lines) and place.programs:
            place.leave(*place.programs)
            place.end(target)
    assert count == len(lines), f"{count} lines"
    return f"{count} records, each once and in order, {all_kills.done} kills"


def count_words(place, lines, kills):
    """Runs a Kafka Streams word count. The final count of each word must equal a locally computed one."""
    source, target = "lines", "counts"
    place.world.topics([source, target])
    place.fill(source, lines)
    wanted = Counter(word for line in lines for word in re.findall("[A-Za-z]+", line))
    whole = wanted.total()

    def start():
        place.java("words", "Words", place.world.address, source, target, place.world.work / "state")

    def restart():
        place.kill("words")
        start()

    start()
    all_kills = FaultSchedule(kills, whole, [restart])
    got, count = {}, 0
    for messages in place.read(target):
        for message in messages:
            word, value = message.key().decode(), int(message.value())
            assert value > got.get(word, 0), f"the count of {word} went from {got[word]} to {value}"
            count += value - got.get(word, 0)
            got[word] = value
        all_kills.on_progress(count)
        if count >= whole and place.programs:
            place.leave("words")
            place.end(target)
    wrong = [(word, got.get(word), wanted[word]) for word in {*wanted, *got} if got.get(word) != wanted[word]]
    assert not wrong, f"{len(wrong)} of {len(wanted)} words are wrong: {wrong[:5]}"
    return f"{len(lines)} records, {whole} words, {len(got)} correct counts, {all_kills.done} kills"


def call_rest_api(url, body=None):
    """Calls the Connect worker's REST API. Returns the JSON response, or None if the worker is unavailable."""
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(url, data, {"Content-Type": "application/json"}, method="PUT" if data else "GET")
    try:
        with urllib.request.urlopen(request, timeout=30) as response:
            return json.load(response)
    except (urllib.error.URLError, ConnectionError, TimeoutError):
        return None


def connect(place, lines, kills):
    """Streams a file into a topic with Kafka Connect; each line must appear once and in order. The input is limited
    to ASCII, because the connector stores its position in characters but skips that many bytes on resume.
    """
    lines = [line.encode("ascii", "replace").decode() for line in lines]
    place.world.topics(["file"], 1)
    file, config = place.world.work / "lines", place.world.work / "worker.properties"
    file.write_text("".join(f"{line}\n" for line in lines))
    listener = f"http://127.0.0.1:{brokers.free_port()}"
    worker = {
        "bootstrap.servers": place.world.address,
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
        place.java("worker", "org.apache.kafka.connect.cli.ConnectDistributed", config)

    def restart():
        place.kill("worker")
        start()

    start()
    wait_until("the worker accepts the connector", lambda: call_rest_api(f"{listener}/connectors/file/config", connector))
    all_kills = FaultSchedule(kills, len(lines), [restart, place.restart_broker])
    count = 0
    for messages in place.read("file", 1):
        for message in messages:
            assert count < len(lines), f"more than {count} lines: {message.value()}"
            assert message.value().decode() == lines[count], f"line {count} is {message.value()}, not {lines[count]!r}"
            count += 1
        all_kills.on_progress(count)
        if count == len(lines) and place.programs:
            place.leave("worker")
            place.end("file", 1)
    return f"{count} lines, each once and in order, {all_kills.done} kills"
