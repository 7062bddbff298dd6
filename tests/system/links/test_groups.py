"""Group offsets in failovers and switchovers, and commands that cover many topics."""

import contextlib
import json

from confluent_kafka import Consumer, TopicPartition
from confluent_kafka.admin import NewTopic

from system.harness.process import TIMEOUT_S
from system.links.commands import links, mirror


def consumer(side, group, configs=None):
    common = {"bootstrap.servers": side.bootstrap, "group.id": group, "enable.auto.commit": False, "log_level": 0}
    return contextlib.closing(Consumer(common | (configs or {})))


def commit(side, group, offset):
    with consumer(side, group) as member:
        member.commit(offsets=[TopicPartition("orders", 0, offset)], asynchronous=False)


def committed(side, group):
    with consumer(side, group) as member:
        return member.committed([TopicPartition("orders", 0)], TIMEOUT_S)[0].offset


def test_failover_does_not_skip_inputs_whose_outputs_are_missing(east, west):
    east.cli.run("produce", "orders", "input", "-n", 99)
    east.topic(name="orders-out")
    commit(east, "copier", 1)
    mirror(west, east, "--rate", "10KiB")
    west.wait("the first offset is copied", lambda: committed(west, "copier") == 1)

    east.cli.run("produce", "orders-out", "x" * 100_000, "-n", 100)
    commit(east, "copier", 100)

    def is_waiting():
        process = west.cli.start("links", "status", "standby")
        return b"offsets wait for orders-out" in process.communicate()[1]

    west.wait("the status names the lagging mirror", is_waiting)
    east.node.kill()
    links(west, "failover", says=r"group offsets: as of \d+ s ago")
    assert committed(west, "copier") == 1


def test_open_transaction_holds_back_only_progress_and_freezes_nothing(east, west):
    east.cli.run("produce", "orders", "input", "-n", 99)
    east.topic(name="orders-out")
    commit(east, "rewound", 100)
    mirror(west, east)
    west.wait("the first offset is copied", lambda: committed(west, "rewound") == 100)

    producer = east.producer({"transactional.id": "open", "transaction.timeout.ms": 600_000})
    producer.init_transactions(TIMEOUT_S)
    producer.begin_transaction()
    producer.produce("orders-out", "output")
    assert producer.flush(TIMEOUT_S) == 0
    commit(east, "new", 30)
    commit(east, "rewound", 10)
    west.wait(
        "the lower bounds are copied", lambda: [committed(west, group) for group in ("new", "rewound")] == [0, 10]
    )

    # A switchover of the other topic gives up before it makes the source read-only.
    waits = "catching up.*orders-out has an open transaction"
    west.wait(
        "the offsets wait",
        lambda: b"wait for orders-out" in west.cli.start("links", "status", "standby").communicate()[1],
    )
    links(west, "switchover", "--topics", "orders", "--timeout", "5s", status=3, says=waits)

    producer.commit_transaction(TIMEOUT_S)
    west.wait("the progress is copied", lambda: committed(west, "new") == 30)


def test_switchover_moves_offsets_and_names_the_groups_that_still_consume(east, west):
    commit(east, "idle", 1)
    mirror(west, east)
    with consumer(east, "old") as classic, consumer(east, "young", {"group.protocol": "consumer"}) as modern:
        for member in (classic, modern):
            member.subscribe(["orders"])
            east.wait(
                "the member has its partition", lambda member=member: not member.poll(0.1) and member.assignment()
            )
        links(west, "switchover", says="group old still has members.*\n.*group young still has members")
    assert committed(west, "idle") == 1


def test_verify_compares_many_topics_and_confines_a_failure(east, west):
    names = [f"orders-{number:03}" for number in range(150)]
    for created in east.admin.create_topics([NewTopic(name, 2) for name in names]).values():
        created.result()

    # The batches are larger than a partition's share of one fetch.
    producer = east.producer()
    for name in names:
        for partition in range(2):
            producer.produce(name, "x" * (100_000 if name.endswith("0") else 10), partition=partition)
    assert producer.flush(TIMEOUT_S) == 0
    plan = mirror(west, east, "--dry-run")
    assert sorted(row["offsets"] for row in plan) == [1] + [2] * len(names)
    mirror(west, east)
    west.wait("the mirrors have caught up", lambda: all(row["lag"] == 0 for row in links(west, "status")))
    rows = links(west, "verify")
    assert len(rows) == 1 + 2 * len(names)
    assert {(row["status"], row["batches"]) for row in rows} == {("equal", 1)}

    east.delete_topic(names[70])
    remaining = links(west, "verify", "--format", "json", status=1, says=f"not equal to the source: {names[70]}\n")
    assert len(json.loads(remaining)) == len(rows) - 2
