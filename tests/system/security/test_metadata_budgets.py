"""Several users fill the budget for group configs. A newcomer and the administrator still work, also after a restart."""

import itertools
import re

import pytest

from system.harness.cluster import StableCluster, TwoShardBroker
from system.harness.node import Login

GROUP = 32
LINK = 64
UNKNOWN_TOPIC_OR_PARTITION = 3
POLICY_VIOLATION = 44
ATTACKERS = ["m1", "m2", "m3"]
NEWCOMER = "new"

numbers = itertools.count()


def may_describe_topics(node, login):
    request = {"topics": [{"name": "m-missing"}], "allow_auto_topic_creation": False}
    return node.call(3, 9, request, login)["topics"][0]["error_code"] == UNKNOWN_TOPIC_OR_PARTITION


def configure_groups(node, login, count, name_bytes=1000):
    """Configures new groups, and returns the results of those that were rejected."""
    configs = [{"name": "share.auto.offset.reset", "config_operation": 0, "value": "earliest"}]
    names = [f"m-{next(numbers)}-".ljust(name_bytes, "x") for _ in range(count)]
    resources = [{"resource_type": GROUP, "resource_name": name, "configs": configs} for name in names]
    results = node.call(44, 1, {"resources": resources, "validate_only": False}, login)["responses"]
    return [result for result in results if result["error_code"]]


def usage(cluster, budget):
    """Returns the count that each user holds of a budget, the largest first."""
    rows = cluster.cli.rows("users", "usage", *cluster.admin_flags)
    return {row["user"]: row["count"] for row in rows if row["budget"] == budget}


def check_only_attackers_are_rejected(cluster, logins, link):
    for node in cluster.running():
        for name in ATTACKERS:
            (rejected,) = configure_groups(node, logins[name], 1)
            assert rejected["error_code"] == POLICY_VIOLATION, rejected
            assert "bytes of group configs" in rejected["error_message"], rejected
        assert not configure_groups(node, logins[NEWCOMER], 10)
        assert not configure_groups(node, None, 100)

    cluster.command("topics", "create", f"for-{link}")
    values = {"bootstrap.servers": "127.0.0.1:1", "topics": "none"}
    configs = [{"name": key, "config_operation": 0, "value": value} for key, value in values.items()]
    resource = {"resource_type": LINK, "resource_name": link, "configs": configs}
    (created,) = node.call(44, 1, {"resources": [resource], "validate_only": False})["responses"]
    assert created["error_code"] == 0, created


def create_topics(cluster, login):
    """Adds six partitions, in each way that a user can."""
    node = cluster.running()[-1]
    topic = {"name": "m-created", "num_partitions": 2, "replication_factor": -1}
    node.call(19, 5, {"topics": [topic], "timeout_ms": 30_000}, login)
    cluster.command("topics", "create", "m-grown")
    node.call(37, 2, {"topics": [{"name": "m-grown", "count": 3, "assignments": None}], "timeout_ms": 30_000}, login)
    request = {"topics": [{"name": "m-automatic"}], "allow_auto_topic_creation": True}
    cluster.wait("the topic is auto-created", lambda: node.call(3, 9, request, login)["topics"][0]["partitions"])


@pytest.mark.parametrize(
    "kind",
    [TwoShardBroker, pytest.param(StableCluster, marks=pytest.mark.slow)],
    ids=["one_node", "three_nodes"],
)
def test_attackers_block_nobody_else(deploy, kind):
    with deploy("budgets", kind) as cluster:
        cluster.configure({"auto.create.topics.enable": "true"}).start_secure()
        logins = {
            name: Login(*cluster.user(name, "group:m-*=all", "topic:m-*=all").split(":"))
            for name in [*ATTACKERS, NEWCOMER]
        }
        for node in cluster.running():
            cluster.wait(f"{node} knows the last ACL", lambda node=node: may_describe_topics(node, logins[NEWCOMER]))

        # In a cluster, each attacker uses another node, so most requests are forwarded.
        for name, node in zip(ATTACKERS, itertools.cycle(cluster.running())):
            while not configure_groups(node, logins[name], 1000):
                pass
        create_topics(cluster, logins[NEWCOMER])
        check_only_attackers_are_rejected(cluster, logins, "before")

        # The controller has logged the rejections, with the largest holder.
        logs = "".join(node.log.read_text() for node in cluster.running())
        assert re.search("metadata limit reached.*group configs.*largest_owner=.?User:m1", logs)

        for node in cluster.running():
            node.kill()
        for node in cluster.nodes.values():
            node.start()
        cluster.wait_until_replicated()
        check_only_attackers_are_rejected(cluster, logins, "after")

        # The administrator finds the largest holder, and removes what it holds.
        assert list(usage(cluster, "group configs")) == [*ATTACKERS, NEWCOMER]
        assert usage(cluster, "partitions") == {NEWCOMER: 6}
        largest, *_, partitions = cluster.cli.rows("users", "usage", *cluster.admin_flags)
        assert largest["limit"] == "100000 and 16.0 MiB" and 60 < largest["percent_full"] < 94, largest
        assert (partitions["limit"], partitions["percent_full"]) == ("200000", 0), partitions
        topics = cluster.cli.rows("topics", "list", "--owner", NEWCOMER, *cluster.admin_flags)
        assert [row["topic"] for row in topics] == ["m-automatic", "m-created", "m-grown"]

        cluster.cli.run("configs", "clear", "--owner", ATTACKERS[0], "--execute", *cluster.admin_flags)
        remaining = [*ATTACKERS[1:], NEWCOMER]
        cluster.wait("the configs are gone", lambda: list(usage(cluster, "group configs")) == remaining)
        assert not configure_groups(cluster.running()[0], logins[ATTACKERS[1]], 1)

        properties = cluster.properties(f"{NEWCOMER}:{logins[NEWCOMER].password}")
        for listing in (["users", "usage"], ["groups", "list", "--owner", NEWCOMER]):
            cluster.cli.run(*listing, "-F", properties, status=1, says="only administrators may list")
        cluster.cli.run("users", "usage", ATTACKERS[0], *cluster.admin_flags, says="nothing is charged to m1")
