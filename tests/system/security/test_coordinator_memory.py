"""Several users fill the coordinators' memory together, and cannot block a newcomer or the administrator."""

import itertools
import json

import pytest

from system.harness.cluster import StableCluster, Standalone
from system.harness.node import Login

GROUP, TRANSACTION = 0, 1
RETRIABLE = {14, 15, 16}
INVALID_COMMIT_OFFSET_SIZE, POLICY_VIOLATION, GROUP_MAX_SIZE_REACHED = 28, 44, 81
ATTACKERS = [Login(f"m{number}", "secret") for number in range(4)]
NEWCOMER = Login("newcomer", "secret")
ADMINISTRATOR = None
TOPIC = "wide"
SETTINGS = {"offsets.topic.num.partitions": 1, "transaction.state.log.num.partitions": 1}


def coordinator(cluster, kind):
    """Returns the node that coordinates all groups, or all transactional IDs."""

    def find():
        found = cluster.running()[0].call(10, 3, {"key": "any", "key_type": kind})
        return next((node for node in cluster.running() if node.id == found["node_id"]), None)

    return cluster.wait("there is a coordinator", find)


def error_code(cluster, kind, send):
    """Returns the error code that `send(node)` gets from the coordinator, once that is available."""

    def attempt():
        code = send(coordinator(cluster, kind))
        return None if code in RETRIABLE else [code]

    return cluster.wait("the coordinator responds", attempt)[0]


def join_share_group(cluster, login, group):
    request = {"group_id": group, "member_id": "member", "subscribed_topic_names": [TOPIC]}
    code = error_code(cluster, GROUP, lambda node: node.call(76, 1, request, login)["error_code"])
    if code == 0:
        leave = {"group_id": group, "member_id": "member", "member_epoch": -1}
        assert error_code(cluster, GROUP, lambda node: node.call(76, 1, leave, login)["error_code"]) == 0
    return code


def commit(cluster, login, group, partitions=(0,), metadata=""):
    offsets = [{"partition_index": index, "committed_metadata": metadata} for index in partitions]
    topics = [{"name": TOPIC, "partitions": offsets}]
    request = {"group_id": group, "generation_id_or_member_epoch": -1, "topics": topics}
    return error_code(
        cluster, GROUP, lambda node: node.call(8, 8, request, login)["topics"][0]["partitions"][-1]["error_code"]
    )


def open_transaction(cluster, login, name):
    init = {"transactional_id": name, "transaction_timeout_ms": 900_000, "producer_id": -1, "producer_epoch": -1}

    def send(node):
        given = node.call(22, 4, init, login)
        if given["error_code"]:
            return given["error_code"]

        producer = {key: given[key] for key in ("producer_id", "producer_epoch")}
        fields = {"transactional_id": name, **producer, "topics": [{"name": TOPIC, "partitions": [0]}]}
        added = node.call(24, 3, {f"v3_and_below_{key}": value for key, value in fields.items()}, login)
        return added["results_by_topic_v3_and_below"][0]["results_by_partition"][0]["partition_error_code"]

    return error_code(cluster, TRANSACTION, send)


def first_error(create, prefix):
    """Calls `create` with new names until it returns an error code."""
    return next(code for number in itertools.count() if (code := create(f"{prefix}-{number}")))


def rows(cluster, *command):
    output = cluster.command(*command, "--format", "json", at=cluster.running()[0])
    return json.loads(output)


def bytes_by_holder(holdings):
    return {(row["user"], row["budget"], row["count"]): row["bytes"] for row in holdings}


def attack(cluster):
    """Lets each attacker take all the memory that it can, by one of three means."""
    *of_groups, of_transactions, of_offsets = ATTACKERS
    for login in of_groups:
        code = first_error(lambda name, login=login: join_share_group(cluster, login, name), f"{login.name}-share")
        assert code == GROUP_MAX_SIZE_REACHED

    code = first_error(lambda name: open_transaction(cluster, of_transactions, name * 1000), "long")
    assert code == POLICY_VIOLATION

    # An administrator's group does not lend its reserve to others.
    assert commit(cluster, ADMINISTRATOR, "of-admin") == 0
    assert commit(cluster, of_offsets, "of-admin", range(150), "m" * 4000) == INVALID_COMMIT_OFFSET_SIZE


def check_others_work(cluster, suffix):
    assert commit(cluster, ATTACKERS[0], f"m0-{suffix}") == INVALID_COMMIT_OFFSET_SIZE
    assert commit(cluster, NEWCOMER, f"newcomer-{suffix}") == 0
    assert open_transaction(cluster, NEWCOMER, f"newcomer-{suffix}") == 0
    assert join_share_group(cluster, ADMINISTRATOR, f"admin-{suffix}") == 0
    assert open_transaction(cluster, ADMINISTRATOR, f"admin-{suffix}") == 0


@pytest.mark.parametrize(
    "kind",
    [Standalone, pytest.param(StableCluster, marks=pytest.mark.slow)],
    ids=["one node", "three nodes"],
)
def test_largest_holders_are_rejected_also_after_a_kill(deploy, kind):
    with deploy("coordinator-memory", kind) as cluster:
        cluster.memory = "32MiB"
        cluster.configure(SETTINGS).start_secure()
        cluster.create_topic(TOPIC, 150, factor=1)
        for login in (*ATTACKERS, NEWCOMER):
            cluster.command("users", "add", login.name, stdin=f"{login.password}\n")
        for resource in ("topic:*", "group:*", "transactional-id:*"):
            cluster.command("acls", "allow", "*", "all", resource)
        for node in cluster.running():
            cluster.wait(
                f"{node} has the ACLs",
                lambda node=node: node.call(10, 3, {"key": "a", "key_type": TRANSACTION}, NEWCOMER)["error_code"] == 0,
            )

        # Let both coordinators share one budget from the start. A failover could otherwise join two full budgets.
        if coordinator(cluster, TRANSACTION) is not coordinator(cluster, GROUP):
            cluster.wait_until_replicated()
            cluster.move_leader("__transaction_state", 0, coordinator(cluster, GROUP))

        attack(cluster)
        check_others_work(cluster, "before")
        holdings = rows(cluster, "users", "usage")
        assert next(row["user"] for row in holdings if row["budget"] == "groups") == "m0"
        assert next(row["user"] for row in holdings if row["budget"] == "transactional IDs") == "m2"
        largest = next(row for row in holdings if row["budget"] == "groups")
        assert largest["limit"] == "4.0 MiB per shard" and 50 < largest["percent_full"] < 88, largest
        assert "of-admin" in {row["name"] for row in rows(cluster, "users", "usage", "m3")}
        assert "of-admin" not in {row["group"] for row in rows(cluster, "groups", "list", "--owner", "m3")}

        # A standalone broker restarts, and in a cluster another node takes over.
        victim = coordinator(cluster, GROUP)
        victim.wait_for_log("coordinator memory limit reached.*largest_owner=.?User:m0")
        victim.kill()
        if not cluster.running():
            cluster.start()
        assert commit(cluster, NEWCOMER, "newcomer-before") == 0
        assert bytes_by_holder(rows(cluster, "users", "usage")) == bytes_by_holder(holdings)
        check_others_work(cluster, "after")

        # The listing finds the groups to delete.
        groups = [row["group"] for row in rows(cluster, "groups", "list", "--owner", "m0")]
        cluster.command("groups", "delete", *groups, "--yes", at=cluster.running()[0])
        assert rows(cluster, "groups", "list", "--owner", "m0") == []
        assert join_share_group(cluster, ATTACKERS[0], "m0-again") == 0
