"""Scenarios with processes that do not belong in the cluster. It must keep serving, and lose nothing."""

import contextlib
import random
import socket
import uuid

import pytest

from system.cluster import replicas
from system.cluster.rpc import (
    CLUSTER_RPC,
    IDENTIFY,
    PREAMBLE,
    cbor,
    frame,
    payload,
    rpc_frame,
    send_to_cluster_listener,
)
from system.cluster.workload import EVENTS, Workload
from system.harness import network, protocol
from system.harness.cluster import VOTERS
from system.harness.node import APIS, NamespaceNode

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]


def test_duplicate_id(cluster):
    cluster.start()
    workload = Workload(cluster, producers_only=True)
    for host, node in enumerate((cluster.controller(), cluster.others(cluster.controller())[0]), 4):
        duplicate = NamespaceNode(cluster, node.id, ["--voters", VOTERS, "--cluster-advertise", f"h{host}:9093"], host)
        duplicate.start()
        duplicate.expect_error(f"Node ID {node.id} is in use by the broker at h{node.host}")
        cluster.wait_until_replicated()
        workload.wait_for_progress()
    replicas.finish(cluster, workload)


def test_other_cluster(cluster):
    """Starts a node of another cluster as a new broker, and then in place of a voter, at its address."""
    stranger = NamespaceNode(cluster, 3, ["--voters", "3@h4:9093"], host=4)
    stranger.start()
    cluster.wait("the other cluster has formed", lambda: stranger.metadata()["brokers"])
    cluster.command("produce", "theirs", "a record", at=stranger)
    stranger.stop()
    cluster.start()
    workload = Workload(cluster, producers_only=True)
    stranger.flags = ["--voters", VOTERS]
    stranger.start("--cluster-advertise", "h4:9093")
    stranger.expect_error("belongs to cluster")
    third = cluster.nodes[3]
    third.kill()
    stranger.host = third.host
    stranger.start()
    stranger.expect_error("belongs to cluster")
    third.start()
    cluster.wait_until_replicated()
    stranger.host, stranger.flags = 4, ["--voters", "3@h4:9093"]
    stranger.start()
    cluster.wait("the other cluster has restarted", lambda: stranger.metadata()["brokers"])
    assert cluster.command("consume", "theirs", at=stranger) == "a record\n", "the other cluster's data has changed"
    replicas.finish(cluster, workload)


def send_garbage(node, cluster_id, generator):
    noise = generator.randbytes
    for preamble in (b"", noise(8), PREAMBLE[:6] + b"\xff\xff", PREAMBLE):
        for data in (noise(3), noise(5000), b"\x7f\xff\xff\xff", b"\xff" * 4, bytes(4), b"GET / HTTP/1.1\r\n\r\n"):
            send_to_cluster_listener(node, data, preamble, timeout_s=0.2)
    for key, version in ((0, 9), (1, 15), (1, 99), (19, 5), (24, 4), (27, 1), (CLUSTER_RPC, 1), (-1, 0)):
        send_to_cluster_listener(node, frame(key, version, noise(generator.randrange(200))), timeout_s=1)
    for _ in range(100):
        tail = noise(generator.randrange(200))
        damaged = bytearray(payload(cluster_id, "Identify"))
        damaged[generator.randrange(len(damaged))] ^= 1 << generator.randrange(8)
        for data in (
            tail,
            bytes(damaged),
            payload(cluster_id, "Raft", tail),
            payload(cluster_id, "Raft", b"\x01" + tail),
        ):
            send_to_cluster_listener(node, rpc_frame(data))


def send_forgeries(cluster, node, cluster_id):
    """Sends well-formed requests in the name of another cluster, and of a broker whose epoch the sender does not know."""
    unregister = {"Controller": {"UnregisterBroker": {"broker_id": 2}}}
    response = send_to_cluster_listener(node, rpc_frame(payload(uuid.uuid4().bytes, unregister)))
    assert b"another cluster" in response, f"{node} responded with {response}"
    state = {"metadata_version": 1, "is_ready": False, "wants_shutdown": True, "is_degraded": True}
    heartbeat = {"Controller": {"BrokerHeartbeat": {"broker_id": 2, "broker_epoch": 1 << 40, **state}}}
    response = send_to_cluster_listener(node, rpc_frame(payload(cluster_id, heartbeat)))
    assert any(word in response for word in (b"StaleBrokerEpoch", b"NotController", b"Unknown")), (
        f"{node} responded with {response}"
    )

    topic = next(each for each in node.metadata()["topics"] if each["name"] == EVENTS)
    wanted = [
        {
            "partition": each["partition_index"],
            "current_leader_epoch": each["leader_epoch"],
            "fetch_offset": 1,
            "last_fetched_epoch": -1,
            "partition_max_bytes": 1000,
        }
        for each in topic["partitions"]
    ]
    for replica, epoch in ((cluster.others(node)[0].id, 0), (99, 1)):
        request = {
            "replica_state": {"replica_id": replica, "replica_epoch": epoch},
            "max_bytes": 1000,
            "session_epoch": 0,
        }
        with contextlib.closing(protocol.Connection(node.cluster_address, APIS)) as connection:
            connection.send(PREAMBLE)
            response = connection.call(
                1, 17, {**request, "topics": [{"topic_id": topic["topic_id"], "partitions": wanted}]}
            )
        served = [each for topic in response["responses"] for each in topic["partitions"] if each["error_code"] == 0]
        assert not served, f"{node} served a forged fetch of replica {replica}: {served}"


def test_hostile_peer(cluster):
    """Attacks the cluster listeners of a cluster without a secret, where the attacker's bytes reach every parser."""
    cluster.start()
    workload = Workload(cluster, producers_only=True)
    seed = random.randrange(1 << 32)
    cluster.say(f"the seed is {seed}")
    for node in cluster.running():
        identity = send_to_cluster_listener(node, rpc_frame(IDENTIFY))
        cluster_id = identity.partition(cbor("cluster_id"))[2][1:17]
        assert len(cluster_id) == 16, f"{node} responded with {identity}"
        idle = [socket.create_connection((f"h{node.host}", network.CLUSTER_PORT)) for _ in range(100)]
        send_garbage(node, cluster_id, random.Random(seed + node.id))
        send_forgeries(cluster, node, cluster_id)
        workload.wait_for_progress()
        for connection in idle:
            connection.close()
        cluster.say(f"{node} has rejected garbage and forged requests")
    cluster.wait_until_replicated()
    replicas.finish(cluster, workload)
