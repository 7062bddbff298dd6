"""Makes a Tailwater cluster of three nodes comparable with a single Kafka broker.

The test talks to node 1. The others are in maintenance, so node 1 leads every partition and is every coordinator, and
one of them is the controller, so node 1 forwards admin requests. Where a request asks for one replica on broker 1,
Tailwater is asked for three. Where a response then names all three nodes, they are reduced to node 1 again; a missing
replica, ISR member, broker or voter therefore shows up as a difference.
"""

from system.differential import compare
from system.harness.deployment import ACL_SETTINGS

NODES = (1, 2, 3)
CREATE_TOPICS, CREATE_PARTITIONS, ALTER_PARTITION_REASSIGNMENTS = 19, 37, 45


def start(cluster):
    """Starts an empty `StableCluster` as described above, and returns the address of node 1."""
    cluster.shapes = ((None, 2),)
    cluster.configure(ACL_SETTINGS)
    # Without racks, like the Kafka broker.
    nodes = [cluster.add(node_id, "--cluster-secret-file", cluster.secret_file()) for node_id in NODES]
    for node in nodes:
        node.flags += ["--voters", ",".join(voter.voter for voter in nodes)]
        node.start()
    cluster.wait_until_replicated()

    first, *others = nodes
    while cluster.controller() is first:
        first.stop()
        first.start()
        cluster.wait_until_replicated()
    for node in others:
        cluster.command("cluster", "maintenance", node.id, "--yes", at=first)
    return first.address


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
