#!/usr/bin/env python3
"""Tests consumer groups of every client, in each protocol that it supports, while records are being produced.

  groups/run.py WORK CLASSES [NAME...]

WORK is the working directory, CLASSES contains the compiled Java member, and NAME selects clients. All groups run
the same steps concurrently; a group that fails a step skips the rest. Prints one PASS or FAIL line per step and
group.
"""
import sys
import time
from pathlib import Path

from admin import describe, reset
from clients import clients
from lane import CheckFailed, TestGroup
from world import TestBroker

from waiting import wait_until

WITHIN_S = 90
PROTOCOLS = {
    "java": ["range", "cooperative", "consumer"],
    "confluent": ["range", "cooperative", "consumer"],
    "kcat": ["range"],
    "aiokafka": ["roundrobin"],
    "franz-go": ["range", "cooperative", "consumer"],
    "kafkajs": ["roundrobin"],
}
STATIC = {"java": ["range", "consumer"], "confluent": ["range", "consumer"], "aiokafka": ["roundrobin"]}
# In the KIP-848 protocol, this franz-go version never signals that a static member is leaving temporarily.
STATIC["franz-go"] = ["range"]
# The clients tested for protocol migration, with their classic assignor. librdkafka's cooperative assignor adds user
# data to assignments, so the coordinator treats it as a custom assignor and does not convert the group.
MIGRATING = {"java": "cooperative", "confluent": "range"}


class Steps:
    """Runs each step for all groups that have not failed yet."""

    def __init__(self, lanes):
        self.lanes = list(lanes)

    def all(self, step, act, until=None):
        mark, began = time.monotonic(), time.monotonic()
        waiting = [lane for lane in list(self.lanes) if self._try(lane, step, lambda lane: act(lane) and False) is not None]

        def are_done():
            for lane in list(waiting):
                done = self._try(lane, step, lambda lane: until is None or until(lane, mark))
                if done is None or done:
                    waiting.remove(lane)
                if done:
                    print(f"PASS groups {lane.label}: {step}, {time.monotonic() - began:.1f} s", flush=True)
            return not waiting

        try:
            wait_until(step, are_done, WITHIN_S)
        except TimeoutError as error:
            for lane in waiting:
                self._fail_group(lane, step, f"{error}: {lane.state()}")
        print(f"     {step}: {time.monotonic() - began:.1f} s", file=sys.stderr, flush=True)

    def _try(self, lane, step, act):
        """Returns the truth value of `act(lane)`. If it raises, marks the group as failed and returns None."""
        try:
            return bool(act(lane))
        except Exception as error:  # noqa: BLE001 - any exception is reported as a failure
            self._fail_group(lane, step, error)
            return None

    def _fail_group(self, lane, step, why):
        print(f"FAIL groups {lane.label}: {step}: {why}", flush=True)
        self.lanes.remove(lane)
        lane.end()


def expect(lane, *roles):
    """Sets the members that are expected to own the partitions from now on."""
    lane.expected = [getattr(lane, role) for role in roles]


def shared(lane, mark):
    return lane.is_consumed_by(mark, lane.expected)


def begin(*roles, **more):
    def act(lane):
        for role in roles:
            setattr(lane, role, lane.start(role, **more))
        expect(lane, *(role for role in "abcd" if hasattr(lane, role)))

    return act


def gone(role, how):
    def act(lane):
        how(lane, getattr(lane, role))
        delattr(lane, role)
        expect(lane, *(each for each in "abcd" if hasattr(lane, each)))

    return act


def check_commits(world, lane):
    """Checks that the broker's committed offsets are not below any commit that it acknowledged."""
    with lane.lock:
        acknowledged = dict(lane.committed)
    has = world.committed(lane.group, lane.topic)
    behind = {each: (offset, has.get(each)) for each, offset in acknowledged.items() if has.get(each, -1) < offset}
    if behind:
        raise CheckFailed(f"commits were lost: {behind}")
    # kcat does not report its commits, so adopt the broker's values.
    with lane.lock:
        lane.committed.update({each: max(offset, lane.committed.get(each, 0)) for each, offset in has.items()})


def finish(world, steps):
    # A cooperative member keeps reading during a rebalance, but cannot commit. Only a later record makes it commit again.
    before = {lane: world.end_offsets(lane.topic) for lane in steps.lanes}

    def commits_again(lane, _):
        has = world.committed(lane.group, lane.topic)
        return all(has.get(partition, 0) > end for partition, end in before[lane].items())

    steps.all("commits resume after the last rebalance", lambda lane: None, commits_again)
    world.stop_producing()
    steps.all(
        "every acknowledged record was read",
        lambda lane: None,
        lambda lane, _: lane.missing(world.acknowledged[lane.topic]) == 0,
    )

    def leave(lane):
        lane.leave(*list(lane.members))
        check_commits(world, lane)
        ends = world.end_offsets(lane.topic)
        has = world.committed(lane.group, lane.topic)
        if has != ends:
            raise CheckFailed(f"committed offsets are {has}, but the log end offsets are {ends}: {lane.state()}")

    steps.all("all leave, with everything committed", leave)


def start_groups(world, lanes):
    """Starts two members of each group, and then the producer. On a slow machine, its load would starve the starting JVMs."""
    steps = Steps(lanes)
    steps.all("a member joins", begin("a", "b"), lambda lane, _: lane.moves)
    world.produce([lane.topic for lane in lanes])
    steps.all("two members split the partitions", lambda lane: None, shared)
    return steps


def rebalances(world, lanes):
    steps = start_groups(world, lanes)
    steps.all("a third joins", begin("c"), shared)
    steps.all("one leaves", gone("b", lambda lane, name: lane.leave(name)), shared)

    def kill(lane, name):
        check_commits(world, lane)
        lane.kill(name)

    steps.all("kill -9 of a member", gone("c", kill), shared)
    steps.all("a replacement joins", begin("d"), shared)
    for lane in list(steps.lanes):
        check_commits(world, lane)
    world.kill()
    world.start()
    steps.all("kill -9 of the broker", lambda lane: check_commits(world, lane), shared)
    finish(world, steps)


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
        raise CheckFailed(f"the other member was rebalanced: {now[len(lane.before):]}")
    return True


def static(world, lanes):
    steps = Steps(lanes)
    world.produce([lane.topic for lane in lanes])

    def both(lane):
        begin("a", session_ms=30_000, instance="a")(lane)
        begin("b", session_ms=30_000, instance="b")(lane)

    steps.all("static members split the partitions", both, shared)
    steps.all("a static member rejoins", lambda lane: restart(lane, lambda lane, name: lane.leave(name)), no_rebalance)
    classic = Steps(lane for lane in steps.lanes if lane.protocol != "consumer")
    # The KIP-848 protocol does not give an instance ID to a new member until the old member has left.
    classic.all("a killed static member rejoins", lambda lane: restart(lane, TestGroup.kill), no_rebalance)
    for lane in set(steps.lanes) - set(classic.lanes):
        classic.lanes.append(lane)
    finish(world, classic)


def migration(world, lanes):
    """Migrates members between protocols one at a time, in both directions. Offsets of other topics must not change."""
    untouched = "untouched"
    world.topics([untouched])
    steps = Steps(lanes)
    for lane in lanes:
        reset(world, lane.group, untouched, 7)
    world.produce([lane.topic for lane in lanes])

    def check(kind):
        def act(lane):
            check_commits(world, lane)
            found = describe(world, lane.group, untouched)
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
    finish(world, steps)


def main():
    work, classes, *names = sys.argv[1:]
    work = Path(work)

    def lanes(world, kind, protocols):
        of = clients(world.address, classes)
        made = [
            TestGroup(of[name], protocol, f"{kind}-{name}-{protocol}", world.work / "errors")
            for name, several in protocols.items()
            if not names or name in names
            for protocol in several
        ]
        if made:
            world.topics([lane.topic for lane in made])
        return made

    for kind, session_ms, protocols, run in (
        ("share", 6000, PROTOCOLS, rebalances),
        ("static", 30_000, STATIC, static),
        ("migrate", 30_000, {name: [MIGRATING[name]] for name in MIGRATING}, migration),
    ):
        world, made = TestBroker(work / kind, session_ms), []
        try:
            made = lanes(world, kind, protocols)
            run(world, made)
        finally:
            for lane in made:
                for process in lane.members.values():
                    process.kill()
            world.close()


if __name__ == "__main__":
    main()
