"""Stock consumers that read a diskless topic in their own rack."""

import pytest

from system.cluster.replicas import FOLLOWER_FETCHING
from system.harness import members
from system.harness.group import Group

CLIENTS = ("java", "confluent", "franz-go")
RECORDS_PER_ROUND = 50


@pytest.mark.parametrize("store", ["file"], indirect=True)
def test_consumers_read_from_the_bucket_in_their_rack(deployment, monkeypatch):
    deployment.configure({"replica.selector.class": FOLLOWER_FETCHING, "group.initial.rebalance.delay.ms": 0})
    deployment.start(*deployment.remote_flags).create_diskless("events", 1)
    leader = deployment.leader("events", 0)
    reader = deployment.others(leader)[0]

    # Tailwater's own tools do not take the readers for replicas.
    assert len(leader.partitions("events")["events", 0]["replica_nodes"]) == 3
    assert [row["replicas"] for row in deployment.rows("topics", "describe", "events")] == [[leader.id]]

    monkeypatch.setenv("CLIENT_RACK", reader.flags[reader.flags.index("--rack") + 1])
    groups = []
    for name in CLIENTS:
        group = Group(members.clients(deployment.bootstrap)[name], "range", "events", deployment.work / "members.log")
        group.group = name
        deployment.cleanup.callback(group.end)
        group.start(name, session_ms=45_000)
        groups.append(group)

    values = []

    def write_and_read():
        new = [f"record-{len(values) + index}" for index in range(RECORDS_PER_ROUND)]
        deployment.command("produce", "events", stdin="\n".join(new), at=leader)
        values.extend(new)
        deployment.wait("all groups have read", lambda: all(len(group.seen) >= len(values) for group in groups))
        for group in groups:
            assert not group.failure and [group.seen[0, offset] for offset in range(len(values))] == values

    def served_by_leader():
        """Returns the records that the leader has served, once the scrapes include all that were read."""

        def scrape():
            served = [node.metric("topic_records_out_total", topic="events") for node in (leader, reader)]
            return sum(served) >= len(CLIENTS) * len(values) and served

        return deployment.wait("the metrics are current", scrape)[0]

    def is_round_served_by_reader():
        before = served_by_leader()
        write_and_read()
        return served_by_leader() == before

    # The first round has a backlog. The leader may serve a round while a busy machine stalls the reader's disk.
    write_and_read()
    deployment.wait("the reader serves all clients", is_round_served_by_reader)

    # Without a broker in their rack, the consumers return to the leader.
    reader.stop()
    write_and_read()
