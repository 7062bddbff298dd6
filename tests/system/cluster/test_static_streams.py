"""Kafka Streams with `group.protocol=streams` and `group.instance.id`."""

import contextlib

import pytest

from system.harness import protocol
from system.harness.installation import CLASSPATH, JAVA
from system.harness.node import APIS
from system.harness.process import TIMEOUT_S, Process

STATIC_LEAVE = -2


class Instance(Process):
    """A static instance of the word count. It has two threads, which are the members NAME-1 and NAME-2."""

    def __init__(self, broker, name, lines, counts):
        super().__init__(broker.work / f"{name}.log")
        self.words = ["Words", broker.bootstrap, lines, counts, broker.work / name, "streams", name]
        broker.processes.append(self)

    def start(self):
        self.spawn(*JAVA, "-Xmx512m", "-cp", CLASSPATH, *self.words)

    def close(self):
        self.process.terminate()
        self.wait_for_exit()


@pytest.fixture(scope="module")
def broker(unstarted_broker):
    # A restart may take any time on a busy machine.
    session_ms = 2 * TIMEOUT_S * 1000
    settings = {"group.streams.session.timeout.ms": session_ms, "group.streams.max.session.timeout.ms": session_ms}
    return unstarted_broker.configure(settings).start()


def call_coordinator(broker, group, key, version, request):
    with contextlib.closing(protocol.Connection(broker.bootstrap.split(",")[0], APIS)) as connection:
        found = connection.call(10, 3, {"key": group, "key_type": 0})
    if found["error_code"]:
        raise ConnectionError(f"{group} has no coordinator")
    with contextlib.closing(protocol.Connection(f"{found['host']}:{found['port']}", APIS)) as connection:
        return connection.call(key, version, request)


def restart_brokers(broker):
    """Kills every broker, so that the coordinator has to load the group."""
    if not broker.is_tailwater:
        return broker.restart()
    for node in broker.running():
        node.kill()
    for node in broker.nodes.values():
        node.start()
    return broker.wait_until_replicated()


def by_instance(group, field):
    return {member["instance_id"]: member[field] for member in group["members"]}


@pytest.mark.brokers("standalone", "cluster", "kafka")
def test_static_instance_restarts_without_a_rebalance(broker):
    lines, counts = broker.topic(4), broker.topic()

    def wait_for_group(what, condition):
        def described():
            group = call_coordinator(broker, counts, 89, 1, {"group_ids": [counts]})["groups"][0]
            return group["error_code"] == 0 and condition(group) and group

        return broker.wait(what, described)

    def is_stable(group):
        return group["group_state"] == "Stable" and len(group["members"]) == 4

    def has_departed(group):
        epochs = by_instance(group, "member_epoch")
        return epochs["first-1"] == epochs["first-2"] == STATIC_LEAVE

    def count_another_round(total):
        broker.produce(lines, [(str(number), "word") for number in range(20)])
        broker.wait(
            f"the count is {total}", lambda: [it.value() for it in broker.consume(counts)][-1:] == [b"%d" % total]
        )

    first, second = (Instance(broker, name, lines, counts) for name in ("first", "second"))
    first.start()
    second.start()
    count_another_round(20)
    before = wait_for_group("the group is stable", is_stable)

    first.close()
    wait_for_group("the first instance has departed", has_departed)
    restart_brokers(broker)
    wait_for_group("the departure has survived the restart", has_departed)

    first.start()
    after = wait_for_group("the group is stable again", is_stable)
    assert after["group_epoch"] == before["group_epoch"]
    assert by_instance(after, "assignment") == by_instance(before, "assignment")
    assert by_instance(after, "member_id")["first-1"] != by_instance(before, "member_id")["first-1"]
    count_another_round(40)

    # Kafka cannot remove the members of a streams group, and waits for their sessions to expire.
    if broker.is_tailwater:
        first.close()
        members = [{"group_instance_id": instance} for instance in ("first-1", "first-2")]
        removed = call_coordinator(broker, counts, 13, 5, {"group_id": counts, "members": members})
        assert [member["error_code"] for member in removed["members"]] == [0, 0]
        count_another_round(60)
