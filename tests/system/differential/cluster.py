"""Makes a Tailwater cluster of three nodes comparable with a single Kafka broker.

The test talks to node 1. The others are in maintenance, so node 1 leads every partition and is every coordinator, and
one of them is the controller, so node 1 forwards admin requests. Where a request asks for one replica on broker 1,
Tailwater is asked for three. Where a response then names all three nodes, they are reduced to node 1 again; a missing
replica, ISR member, broker or voter therefore shows up as a difference.
"""
import os
import subprocess
from pathlib import Path

import brokers
import compare
from cli import BINARY
from local_cluster import NODES, LocalCluster

CREATE_TOPICS, CREATE_PARTITIONS, ALTER_PARTITION_REASSIGNMENTS, DESCRIBE_QUORUM = 19, 37, 45, 55
QUORUM = {"topics": [{"topic_name": "__cluster_metadata", "partitions": [{"partition_index": 0}]}]}


def start(work, apis, started):
    """Starts the cluster, adds it to `started`, and returns the address of node 1."""
    secret = Path(work) / "cluster.secret"
    secret.touch(0o600)
    secret.write_text(os.urandom(24).hex())
    cluster = LocalCluster(work, brokers.ACL_CONFIGS, ["--cluster-secret-file", str(secret)])
    started.append(cluster)
    cluster.form()
    while compare.Broker("ours", cluster.address, apis).call(DESCRIBE_QUORUM, 0, QUORUM)["topics"][0]["partitions"][0]["leader_id"] == 1:
        cluster.processes[1].terminate()
        cluster.processes[1].wait()
        cluster.start(1)
        cluster.wait_until_formed()
    for node in NODES[1:]:
        subprocess.run([BINARY, "cluster", "maintenance", str(node), "--yes", "-b", cluster.address], check=True, capture_output=True)
    return cluster.address


def rewrite(value, replace):
    """Returns a copy of a message in which each field's value is `replace(name, value)`."""
    if isinstance(value, dict):
        return {name: rewrite(replace(name, inner), replace) for name, inner in value.items()}
    return [rewrite(inner, replace) for inner in value] if isinstance(value, list) else value


def on_three_nodes(name, value):
    if name == "replication_factor" and value > 0:
        return value + 2
    return list(NODES) if name in ("broker_ids", "replicas") and value == [1] else value


def on_one_node(name, value):
    if name == "replication_factor" and value > 0:
        return value - 2
    if name in ("replica_nodes", "isr_nodes") and value:
        return [1] if sorted(value) == list(NODES) else [f"only {value}"]
    if name in ("brokers", "nodes", "current_voters") and value:
        ids = [node.get("node_id", node.get("broker_id", node.get("replica_id"))) for node in value]
        return [value[ids.index(1)]] if sorted(ids) == list(NODES) else [{"only": ids}]
    return value


class ClusterBroker(compare.Broker):
    DIFFERENCES = ["cluster-differences.txt", *compare.Broker.DIFFERENCES]

    def call(self, key, version, value, corrupt=None, timeout_s=20):
        if key in (CREATE_TOPICS, CREATE_PARTITIONS, ALTER_PARTITION_REASSIGNMENTS):
            value = rewrite(value, on_three_nodes)
        return rewrite(super().call(key, version, value, corrupt, timeout_s), on_one_node)
