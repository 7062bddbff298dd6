#!/usr/bin/env python3
"""Commits many offsets for several groups, and prints the last offset per group and partition.

Usage: commits.py HOST:PORT TOPIC FIRST [NAME=VALUE...]
The trailing arguments are configs for __consumer_offsets. Only the final commits remain in active segments.
"""
import sys

from confluent_kafka import Consumer, TopicPartition
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic

BOOTSTRAP, TOPIC, FIRST = sys.argv[1], sys.argv[2], int(sys.argv[3])
GROUPS, ROUNDS = 4, 25

admin = AdminClient({"bootstrap.servers": BOOTSTRAP})
try:
    admin.create_topics([NewTopic(TOPIC, 2, 1)])[TOPIC].result(20)
except Exception as error:  # noqa: BLE001 - the topic may exist from an earlier run
    if "exists" not in str(error):
        raise


def member(group):
    return Consumer({"bootstrap.servers": BOOTSTRAP, "group.id": f"{TOPIC}-{group}", "enable.auto.commit": False})


members = [member(group) for group in range(GROUPS)]


def commit(group, partition, offset):
    where = TopicPartition(TOPIC, partition, offset, metadata=f"note {offset}")
    [done] = members[group].commit(offsets=[where], asynchronous=False)
    if done.error is not None:
        raise done.error


def configure(*pairs):
    resource = ConfigResource(ConfigResource.Type.TOPIC, "__consumer_offsets")
    for pair in pairs:
        name, value = pair.split("=")
        resource.add_incremental_config(ConfigEntry(name, value, incremental_operation=AlterConfigOpType.SET))
    admin.incremental_alter_configs([resource])[resource].result(20)


commit(0, 0, FIRST)  # Creates __consumer_offsets.
configure("segment.ms=86400000", "min.compaction.lag.ms=86400000")
for offset in range(FIRST + 1, FIRST + ROUNDS):
    for group in range(GROUPS):
        for partition in range(2):
            commit(group, partition, offset)
# With segment.ms=1, the next append to each partition rolls its active segment.
configure("segment.ms=1")
for group in range(GROUPS):
    for partition in range(2):
        commit(group, partition, FIRST + ROUNDS)
        print(f"{TOPIC}-{group} {TOPIC} {partition} {FIRST + ROUNDS}")
# If the cleaner could run earlier, its first pass might leave these commits out.
configure(*sys.argv[4:])
for each in members:
    each.close()
