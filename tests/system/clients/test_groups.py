"""Tests consumer groups of every client, in each protocol that it supports, while records are being produced."""

import pytest

from system.clients.group_steps import PROTOCOLS, Steps, begin, check_commits, finish, gone, shared, start_groups
from system.clients.group_workload import Workload
from system.harness.cluster import TwoShardBroker
from system.harness.group import PARTITIONS, CheckFailed, Group

STATIC = {"java": ["range", "consumer"], "confluent": ["range", "consumer"], "aiokafka": ["roundrobin"]}
# In the KIP-848 protocol, this franz-go version never signals that a static member is leaving temporarily.
STATIC["franz-go"] = ["range"]
# The clients tested for protocol migration, with their classic assignor. librdkafka's cooperative assignor adds user
# data to assignments, so the coordinator treats it as a custom assignor and does not convert the group.
MIGRATING = {"java": ["cooperative"], "confluent": ["range"]}


@pytest.fixture
def broker(request, deploy):
    """A broker for one test, which its `Workload` starts."""
    with deploy(request.node.name, TwoShardBroker) as broker:
        yield broker


def test_rebalances(broker, report):
    workload = Workload(broker, report, 6000)
    lanes = workload.add_groups("share", PROTOCOLS)
    steps = start_groups(workload, lanes)
    steps.all("a third joins", begin("c"), shared)
    steps.all("one leaves", gone("b", lambda lane, name: lane.leave(name)), shared)

    def kill(lane, name):
        check_commits(workload, lane)
        lane.kill(name)

    steps.all("kill -9 of a member", gone("c", kill), shared)
    steps.all("a replacement joins", begin("d"), shared)
    for lane in list(steps.lanes):
        check_commits(workload, lane)
    workload.restart_broker()
    steps.all("kill -9 of the broker", lambda lane: check_commits(workload, lane), shared)
    finish(workload, steps)


def restart(lane, how):
    """Restarts a static member immediately. The other member must not see a rebalance."""
    with lane.lock:
        lane.before = list(lane.moves.get(lane.b, []))
    lane.had = lane.owned(lane.a)
    how(lane, lane.a)
    begin("a", session_ms=30_000, instance="a")(lane)


def no_rebalance(lane, mark):
    if not shared(lane, mark):
        return False
    if lane.owned(lane.a) != lane.had:
        raise CheckFailed(f"the static member had {lane.had}, but now has {lane.owned(lane.a)}")
    with lane.lock:
        now = lane.moves.get(lane.b, [])
    if now != lane.before:
        raise CheckFailed(f"the other member was rebalanced: {now[len(lane.before) :]}")
    return True


def test_static_members(broker, report):
    workload = Workload(broker, report, 30_000)
    lanes = workload.add_groups("static", STATIC)
    steps = Steps(lanes, report)
    workload.produce([lane.topic for lane in lanes])

    def both(lane):
        begin("a", session_ms=30_000, instance="a")(lane)
        begin("b", session_ms=30_000, instance="b")(lane)

    steps.all("static members split the partitions", both, shared)
    steps.all("a static member rejoins", lambda lane: restart(lane, lambda lane, name: lane.leave(name)), no_rebalance)
    classic = Steps([lane for lane in steps.lanes if lane.protocol != "consumer"], report)
    # The KIP-848 protocol does not give an instance ID to a new member until the old member has left.
    classic.all("a killed static member rejoins", lambda lane: restart(lane, Group.kill), no_rebalance)
    for lane in set(steps.lanes) - set(classic.lanes):
        classic.lanes.append(lane)
    finish(workload, classic)


def test_migration(broker, report):
    """Migrates members between protocols one at a time, in both directions. Offsets of other topics must not change."""
    workload = Workload(broker, report, 30_000)
    lanes = workload.add_groups("migrate", MIGRATING)
    untouched = broker.topic(PARTITIONS, name="untouched")
    steps = Steps(lanes, report)
    for lane in lanes:
        workload.reset(lane.group, untouched, 7)
    workload.produce([lane.topic for lane in lanes])

    def check(kind):
        def act(lane):
            check_commits(workload, lane)
            found = workload.describe(lane.group, untouched)
            if found != (kind, {each: 7 for each in range(6)}):
                raise CheckFailed(f"the group is {found}")

        return act

    def instead(role, protocol):
        def act(lane):
            lane.leave(getattr(lane, role))
            begin(role, protocol=protocol)(lane)

        return act

    steps.all("two classic members split the partitions", begin("a", "b"), shared)
    steps.all("the group type is classic", check("Classic"))
    steps.all("one member upgrades to the consumer protocol", instead("a", "consumer"), shared)
    steps.all("the group type is consumer, with one classic member", check("Consumer"))
    steps.all("the other member upgrades", instead("b", "consumer"), shared)
    steps.all("the group type is consumer", check("Consumer"))
    steps.all("one member downgrades to the classic protocol", instead("b", None), shared)
    steps.all("the group type is still consumer", check("Consumer"))
    steps.all("the other member downgrades", instead("a", None), shared)
    steps.all("the group type is classic again", check("Classic"))
    finish(workload, steps)
