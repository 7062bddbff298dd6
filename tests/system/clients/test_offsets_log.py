"""Runs Kafka's DumpLogSegments on __consumer_offsets after a clean shutdown, before and after compaction."""

import contextlib
import json
import re
import subprocess

from confluent_kafka import Consumer, TopicPartition

from system.harness.cluster import TwoShardBroker
from system.harness.installation import JARS, JAVA

TOPIC = "dumped"
GROUPS = [f"{TOPIC}-{number}" for number in range(4)]
PARTITIONS = range(2)
ROUNDS = 25


def commit_many(broker, first, *configs):
    """Commits many offsets for every group and partition, and returns the last offset.

    Only the final commits remain in active segments. Afterwards, __consumer_offsets gets the NAME=VALUE `configs`.
    """

    def commit(group, partition, offset):
        where = TopicPartition(TOPIC, partition, offset, metadata=f"note {offset}")
        [done] = members[group].commit(offsets=[where], asynchronous=False)
        assert done.error is None

    def commit_everywhere(offset):
        for group in GROUPS:
            for partition in PARTITIONS:
                commit(group, partition, offset)

    def configure(*pairs):
        broker.cli.run(
            "topics", "alter", "__consumer_offsets", "-y", *(word for pair in pairs for word in ("-c", pair))
        )

    with contextlib.ExitStack() as open_members:
        members = {}
        for group in GROUPS:
            consumer = Consumer({"bootstrap.servers": broker.bootstrap, "group.id": group, "enable.auto.commit": False})
            members[group] = open_members.enter_context(contextlib.closing(consumer))

        commit(GROUPS[0], 0, first)  # Creates __consumer_offsets.
        configure("segment.ms=86400000", "min.compaction.lag.ms=86400000")
        for offset in range(first + 1, first + ROUNDS):
            commit_everywhere(offset)

        # With segment.ms=1, the next append to each partition rolls its active segment.
        configure("segment.ms=1")
        commit_everywhere(first + ROUNDS)
        # If the cleaner could run earlier, its first pass might leave these commits out.
        configure(*configs)
    return first + ROUNDS


def segments(broker):
    return sorted(broker.node.data.glob("*/[0-9]*/*.log"))


def dump_commits(broker):
    """Checks that every batch in the segments is valid. Returns the committed offsets by group, topic and partition."""
    files = ",".join(map(str, segments(broker)))
    if not files:
        return {}
    words = [*JAVA, "-cp", JARS, "org.apache.kafka.tools.DumpLogSegments", "--offsets-decoder", "--files", files]
    dump = subprocess.run(words, capture_output=True, text=True, timeout=120, check=True).stdout
    assert set(re.findall(r"isvalid: (\w+)", dump)) <= {"true"}
    assert "Found" not in dump, "a mismatch was found"

    committed = {}
    for key, payload in re.findall(r"^\| offset: \d+ .*? key: (\{.*?\}) payload: (\{.*\})$", dump, re.MULTILINE):
        key = json.loads(key)
        if key["type"] in ("1", 1):
            where = (key["data"]["group"], key["data"]["topic"], key["data"]["partition"])
            committed.setdefault(where, []).append(json.loads(payload)["data"]["offset"])
    return committed


def count_commits(broker, last_offset):
    """Restarts the broker, and checks that the segments end with `last_offset`. Returns their number of commits."""
    wanted = {(group, TOPIC, partition): last_offset for group in GROUPS for partition in PARTITIONS}
    # Shutdown has a time limit and may leave data in the WAL. Restart until everything is flushed to segments.
    for _ in range(4):
        broker.node.stop()
        committed = dump_commits(broker)
        broker.start()
        found = {where: offsets[-1] for where, offsets in committed.items()}
        if found == wanted:
            break
    assert found == wanted
    return sum(map(len, committed.values()))


def is_compacted(broker):
    """Returns whether every partition that has segments has a cleaned one, whose name has a further part."""
    files = segments(broker)
    return {file.parent for file in files} == {file.parent for file in files if file.name.count(".") == 2}


def test_offsets_are_dumped_and_survive_compaction(deploy, report):
    with deploy("offsets", TwoShardBroker) as broker:
        broker.start().topic(len(PARTITIONS), name=TOPIC)
        last_offset = commit_many(broker, 100, "min.compaction.lag.ms=86400000")
        count_before = count_commits(broker, last_offset)
        report("dump offsets before a compaction", count_before >= 200, count_before)

        last_offset = commit_many(broker, 500, "min.compaction.lag.ms=0", "min.cleanable.dirty.ratio=0.01")
        broker.wait("the cleaner has compacted every partition", lambda: is_compacted(broker))
        count_after = count_commits(broker, last_offset)
        report(
            "dump offsets after a compaction",
            count_after < count_before,
            f"{count_before} records before, {count_after} after",
        )

        described = [
            broker.tool("consumer.group.ConsumerGroupCommand", "--describe", "--group", group, "--offsets")
            for group in GROUPS
        ]
        have_resumed = all(
            re.search(rf"(?m)^{group} +{TOPIC} +0 +{last_offset} ", text) for group, text in zip(GROUPS, described)
        )
        report("dump groups resume after compaction", have_resumed, described)
        broker.node.stop()
