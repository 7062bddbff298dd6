"""Java's share consumer can acknowledge whatever it gets, however large its polls are."""

import pytest

pytestmark = pytest.mark.brokers("standalone", "cluster")

PARTITIONS = 48
RECORDS = 96_000
# The most records that a member holds at one broker.
HELD_MAX = 28_000


@pytest.mark.parametrize("poll_records", [24_000, 1_000_000])
def test_every_acknowledgement_succeeds(broker, poll_records):
    # With one replica, no change of leader can end the locks.
    topic = f"polls-{poll_records}"
    broker.cli.run("topics", "create", topic, "--partitions", PARTITIONS, "--replication-factor", 1)
    broker.wait("the topic exists", lambda: topic in broker.admin.list_topics(timeout=60).topics)
    broker.cli.run("configs", "set", "--group", topic, "share.auto.offset.reset=earliest")
    for partition in range(PARTITIONS):
        broker.produce(topic, "a" * (RECORDS // PARTITIONS), partition=partition)

    deliveries, largest_poll = map(int, broker.java("ExplicitWorker", topic, RECORDS, poll_records).split())
    # Every other record is released once.
    assert deliveries == RECORDS * 3 // 2
    assert largest_poll <= HELD_MAX * len(broker.running())
