"""A secured cluster, set up as in docs/security.md. Users, ACLs, quotas and tokens must hold on every node."""

import base64
import os
import re
import shutil
import time

import pytest

from system.cluster import faults, replicas
from system.cluster.rpc import IDENTIFY, rpc_frame, send_to_cluster_listener
from system.cluster.workload import Workload
from system.harness.batches import batch
from system.harness.cluster import VOTERS
from system.harness.network import address
from system.harness.node import AuthenticationFailed, Login, NamespaceNode

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]


ALICE = Login("alice", "wonderland")
TOPIC_AUTHORIZATION_FAILED = 29


def produce(node, login, topic, value=b"x"):
    """Writes to a partition that the node leads. Returns the error code and the throttle time, or None if it leads none."""
    led = [index for (_, index), state in node.partitions(topic).items() if state["leader_id"] == node.id]
    if not led:
        return None
    data = [{"index": led[0], "records": batch([value], int(time.time() * 1000))}]
    response = node.call(
        0, 9, {"acks": -1, "timeout_ms": 10_000, "topic_data": [{"name": topic, "partition_data": data}]}, login
    )
    return response["responses"][0]["partition_responses"][0]["error_code"], response["throttle_time_ms"]


def can_authenticate(node, login):
    try:
        return bool(node.call(3, 12, {"topics": []}, login))
    except AuthenticationFailed:
        return False


def on_all_nodes(cluster, what, condition):
    for node in cluster.running():
        cluster.wait(f"{what} on {node}", lambda node=node: condition(node))
    cluster.say(f"{what} on all nodes")


def check_permissions(cluster, token):
    def error(node, login, topic):
        return (produce(node, login, topic) or [None])[0]

    for name, login in (("alice", ALICE), ("her token", token)):
        on_all_nodes(cluster, f"{name} authenticates", lambda node: can_authenticate(node, login))
        on_all_nodes(cluster, f"{name} may write orders", lambda node: error(node, login, "orders") == 0)
        on_all_nodes(
            cluster,
            f"{name} may not write payroll",
            lambda node: error(node, login, "payroll") == TOPIC_AUTHORIZATION_FAILED,
        )
    on_all_nodes(
        cluster, "her quota applies", lambda node: (produce(node, ALICE, "orders", bytes(60_000)) or (0, 0))[1] > 0
    )
    assert not any(can_authenticate(node, Login("alice", "wrong")) for node in cluster.running())


def check_outsiders(cluster):
    """Checks that neither a plain connection nor a node with other credentials gets into the cluster."""
    for node in cluster.running():
        assert b"Identity" not in send_to_cluster_listener(node, rpc_frame(IDENTIFY)), (
            f"{node} responded without authentication"
        )
    outsider = NamespaceNode(cluster, 4, ["--secure", "--voters", VOTERS, "--cluster-advertise", "h4:9093"])
    shutil.copytree(cluster.secure, outsider.data / "secure")
    (outsider.data / "secure" / "cluster.secret").write_text(os.urandom(24).hex())
    outsider.start()
    cluster.wait(
        "node 4 reports its rejection",
        lambda: re.search("waiting for a voter.*(secret|credentials)", outsider.log.read_text()),
    )
    cluster.wait_until_replicated()
    outsider.kill()
    cluster.say("a node with another secret cannot join")


def test_secure(cluster):
    cluster.configure({"delegation.token.secret.key": os.urandom(16).hex()})
    first, second, third = cluster.start_secure().nodes.values()
    for topic in ("orders", "payroll"):
        cluster.create_topic(topic, 6)
    cluster.command("users", "add", ALICE.name, at=first, stdin=f"{ALICE.password}\n")
    cluster.command("acls", "allow", ALICE.name, "read,write", "topic:orders", at=second)
    cluster.command("quotas", "set", "--user", ALICE.name, "produce=5KB", at=third)
    cluster.wait("node 2 knows alice", lambda: can_authenticate(second, ALICE))
    created = second.call(38, 1, {"max_lifetime_ms": -1}, ALICE)
    assert created["error_code"] == 0, created
    token = Login(created["token_id"], base64.b64encode(created["hmac"]).decode(), is_token=True)
    check_permissions(cluster, token)
    check_outsiders(cluster)

    third.kill()
    shutil.rmtree(third.data)
    shutil.copytree(cluster.secure, third.data / "secure")
    third.start()
    cluster.wait_until_replicated()
    cluster.say("node 3 is replaced")
    check_permissions(cluster, token)

    expired = third.call(40, 1, {"hmac": created["hmac"], "expiry_time_period_ms": -1}, ALICE)
    assert expired["error_code"] == 0, expired
    on_all_nodes(cluster, "the expired token is rejected", lambda node: not can_authenticate(node, token))
    cluster.command("acls", "remove", ALICE.name, "-y", at=third)
    on_all_nodes(
        cluster,
        "the removed ACL is gone",
        lambda node: (produce(node, ALICE, "orders") or [0])[0] == TOPIC_AUTHORIZATION_FAILED,
    )
    cluster.command("users", "remove", ALICE.name, "-y", at=second)
    on_all_nodes(cluster, "the removed user is rejected", lambda node: not can_authenticate(node, ALICE))


def test_secret_is_rotated_under_load(cluster):
    old, new, wrong = files = [cluster.work / f"{name}.secret" for name in ("old", "new", "wrong")]
    for file in files:
        file.write_text(os.urandom(24).hex())

    def check_rejected(secret, node_id):
        outsider = NamespaceNode(cluster, node_id, ["--voters", VOTERS, "--cluster-advertise", f"h{node_id}:9093"])
        outsider.start("--cluster-secret-file", secret)
        outsider.wait_for_log("different cluster secret")
        outsider.kill()

    def restart_in_turn(*flags):
        for node in cluster.running():
            node.stop()
            # The other two must form a quorum, also when they are at different steps.
            workload.wait_for_acknowledgements()
            node.start(*flags)
            faults.recover(cluster, workload)

    for node in cluster.add_voters():
        node.start("--cluster-secret-file", old)
    cluster.wait_until_replicated()
    workload = Workload(cluster, producers_only=True)
    restart_in_turn("--cluster-secret-file", old, "--cluster-secondary-secret-file", new)
    check_rejected(wrong, 4)
    restart_in_turn("--cluster-secret-file", new, "--cluster-secondary-secret-file", old)
    restart_in_turn("--cluster-secret-file", new)
    check_rejected(old, 5)
    logs = "".join(node.log.read_text() for node in cluster.running())
    assert set(re.findall(r"peer=([\d.]+):.*different cluster secret", logs)) == {address(4), address(5)}
    replicas.finish(cluster, workload)
