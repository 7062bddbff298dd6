"""The commands that show which shards own the partitions, and the moves between shards."""

from collections import Counter

import pytest

from system.commands.marks import only_on_kafka
from system.commands.test_commands import create
from system.harness.metrics import Scrape
from system.harness.waiting import wait_until


def shards(cli, topic, *flags):
    return [row["shard"] for row in cli.rows("topics", "describe", topic, *flags)]


def moves(cli, topic, count):
    """Waits until the topic has `count` moves, and returns them."""

    def listed():
        rows = cli.rows("topics", "describe", topic, "--moves")
        return len(rows) == count and rows

    return wait_until(f"{topic} has {count} moves", listed)


def test_shards_and_moves_are_shown(cli, target):
    create(cli, "placed", "-p", 4)
    create(cli, "still", "-p", 1)
    [first] = set(shards(cli, "placed"))
    assert cli.rows("topics", "describe", "placed", "--moves") == cli.rows("top", "--by", "move", "--once") == []
    cli.text("topics", "describe", "placed", "--moves", says="no partitions have moved")
    cli.text("top", "--by", "move", "--once", says="no partitions have moved")

    cli.run("topics", "alter", "placed", "-c", "shard.width=2")
    [widened] = moves(cli, "placed", 1)
    expected = {"broker": 1, "topic": "placed", "partitions": [1, 3], "from_shard": first, "to_shard": 1 - first}
    assert expected.items() <= widened.items() and widened["reason"] == "shard.width was set to 2", widened
    assert shards(cli, "placed") == [first, 1 - first] * 2
    owners = {row["partition"]: row["shard"] for row in cli.rows("partitions")}
    assert [owners[f"placed-{index}"] for index in range(4)] == shards(cli, "placed")
    counts = Counter(owners.values())
    assert [row["partitions"] for row in cli.rows("top", "--by", "shard", "--once")] == [counts[0], counts[1]]
    assert "SHARD" in cli.text("topics", "describe", "placed", says="latest move .*: shard.width was set to 2")

    cli.run("topics", "alter", "placed", "-c", "shard.width=1")
    narrowed, older = moves(cli, "placed", 2)
    assert older == widened and narrowed["reason"] == "shard.width was set to 1", narrowed
    assert shards(cli, "placed") == [first] * 4
    assert cli.rows("top", "--by", "move", "--once") == [narrowed, widened]
    assert cli.rows("topics", "describe", "still", "--moves") == []

    # The broker repeats a scrape's result for up to a second, and `top --by shard` has just scraped.
    def with_both_pauses():
        scrape = Scrape(target.node.admin)
        return scrape.values("partition_move_pause_seconds_count") == [2] and scrape

    scrape = wait_until("the metrics have both pauses", with_both_pauses)
    total_s = (widened["pause_us"] + narrowed["pause_us"]) / 1e6
    assert total_s > 0 and scrape.values("partition_move_pause_seconds_sum") == [pytest.approx(total_s, abs=1e-5)]


def test_moves_of_other_topics_are_hidden(own_broker):
    cli = own_broker.enable_acls().start().cli
    for topic in ("mine", "theirs"):
        create(cli, topic, "-p", 2)
        cli.run("topics", "alter", topic, "-c", "shard.width=2")
        moves(cli, topic, 1)

    def login(name, *grants):
        return ["-b", own_broker.sasl_bootstrap, "-F", own_broker.properties(own_broker.user(name, *grants))]

    reader = login("reader", "topic:mine=describe")
    assert sorted(shards(cli, "mine", *reader)) == [0, 1]
    assert len(cli.rows("topics", "describe", "mine", "--moves", *reader)) == 1
    cli.run("top", "--by", "move", "--once", *reader, status=1, says="(?i)authoriz")

    operator = login("operator", "topic:mine=describe", "cluster=describe-configs")
    assert [row["topic"] for row in cli.rows("top", "--by", "move", "--once", *operator)] == ["mine"]

    # An unknown topic is UNKNOWN_TOPIC_OR_PARTITION, as with any other key.
    resource = {"resource_type": 2, "resource_name": "missing", "configuration_keys": ["shard.placement"]}
    assert own_broker.node.call(32, 4, {"resources": [resource]})["results"][0]["error_code"] == 3


@only_on_kafka
def test_kafka_has_no_shards(cli):
    create(cli, "unsharded", "-p", 1)
    assert "SHARD" not in cli.text("topics", "describe", "unsharded", says="^$")
    cli.run("topics", "describe", "unsharded", "--moves", status=1, says="do not report moves")
    cli.run("top", "--by", "move", "--once", status=1, says="do not report moves")
