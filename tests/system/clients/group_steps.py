"""The steps of the consumer group tests.

All groups run the same step concurrently, and a group that fails a step skips the rest. Each step of each group is a
subtest.
"""

import time

from system.harness.group import CheckFailed
from system.harness.waiting import wait_until

WITHIN_S = 90
PROTOCOLS = {
    "java": ["range", "cooperative", "consumer"],
    "confluent": ["range", "cooperative", "consumer"],
    "kcat": ["range"],
    "aiokafka": ["roundrobin"],
    "franz-go": ["range", "cooperative", "consumer"],
    "kafkajs": ["roundrobin"],
}


class Steps:
    """Runs each step for all groups that have not failed yet."""

    def __init__(self, lanes, report):
        self.lanes = list(lanes)
        self.report = report

    def all(self, step, act, until=None):
        mark = time.monotonic()
        waiting = [
            lane for lane in list(self.lanes) if self._try(lane, step, lambda lane: act(lane) and False) is not None
        ]

        def are_done():
            for lane in list(waiting):
                done = self._try(lane, step, lambda lane: until is None or until(lane, mark))
                if done is None or done:
                    waiting.remove(lane)
                if done:
                    self.report(f"groups {lane.label}: {step}", True)
            return not waiting

        try:
            wait_until(step, are_done, WITHIN_S)
        except TimeoutError as error:
            for lane in waiting:
                self._fail_group(lane, step, f"{error}: {lane.state()}")

    def _try(self, lane, step, act):
        """Returns the truth value of `act(lane)`. If it raises, marks the group as failed and returns None."""
        try:
            return bool(act(lane))
        except Exception as error:  # noqa: BLE001 - any exception is reported as a failure
            self._fail_group(lane, step, error)
            return None

    def _fail_group(self, lane, step, why):
        self.report(f"groups {lane.label}: {step}", False, why)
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


def check_commits(workload, lane):
    """Checks that the broker's committed offsets are not below any commit that it acknowledged."""
    with lane.lock:
        acknowledged = dict(lane.committed)
    has = workload.committed(lane.group, lane.topic)
    behind = {each: (offset, has.get(each)) for each, offset in acknowledged.items() if has.get(each, -1) < offset}
    if behind:
        raise CheckFailed(f"commits were lost: {behind}")
    # kcat does not report its commits, so adopt the broker's values.
    with lane.lock:
        lane.committed.update({each: max(offset, lane.committed.get(each, 0)) for each, offset in has.items()})


def finish(workload, steps):
    # A cooperative member keeps reading during a rebalance, but cannot commit. Only a later record makes it commit again.
    before = {lane: workload.end_offsets(lane.topic) for lane in steps.lanes}

    def commits_again(lane, _):
        has = workload.committed(lane.group, lane.topic)
        return all(has.get(partition, 0) > end for partition, end in before[lane].items())

    steps.all("commits resume after the last rebalance", lambda lane: None, commits_again)
    workload.stop_producing()
    steps.all(
        "every acknowledged record was read",
        lambda lane: None,
        lambda lane, _: lane.missing(workload.acknowledged[lane.topic]) == 0,
    )

    def leave(lane):
        lane.leave(*list(lane.members))
        check_commits(workload, lane)
        ends = workload.end_offsets(lane.topic)
        has = workload.committed(lane.group, lane.topic)
        if has != ends:
            raise CheckFailed(f"committed offsets are {has}, but the log end offsets are {ends}: {lane.state()}")

    steps.all("all leave, with everything committed", leave)


def start_groups(workload, lanes):
    """Starts two members of each group, and then the producer. On a slow machine, its load would starve the starting JVMs."""
    steps = Steps(lanes, workload.report)
    steps.all("a member joins", begin("a", "b"), lambda lane, _: lane.moves)
    workload.produce([lane.topic for lane in lanes])
    steps.all("two members split the partitions", lambda lane: None, shared)
    return steps
