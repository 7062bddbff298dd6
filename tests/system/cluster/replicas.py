"""Compares the replicas of every partition, including internal ones, by fetching from each of them."""

from system.cluster.workload import assert_equal
from system.harness.batches import HEAD

FOLLOWER_FETCHING = "org.apache.kafka.common.replica.RackAwareReplicaSelector"
FETCH_BYTES = 8 << 20


def fetch(node, topic, index, offset):
    wanted = {
        "partition": index,
        "current_leader_epoch": -1,
        "fetch_offset": offset,
        "partition_max_bytes": FETCH_BYTES,
    }
    request = {
        "replica_id": -1,
        "max_bytes": FETCH_BYTES,
        "session_epoch": -1,
        "topics": [{"topic": topic, "partitions": [wanted]}],
    }
    # A follower serves only consumers that name a rack. No node is in this one, so the leader does not redirect.
    request["rack_id"] = "elsewhere"
    return node.call(1, 11, request)["responses"][0]["partitions"][0]


def list_offset(node, topic, index, timestamp):
    wanted = {"partition_index": index, "current_leader_epoch": -1, "timestamp": timestamp}
    found = node.call(2, 5, {"replica_id": -1, "topics": [{"name": topic, "partitions": [wanted]}]})["topics"][0][
        "partitions"
    ][0]
    return None if found["error_code"] else found["offset"]


def read_batches(node, topic, index, start, end):
    """Returns the (base offset, bytes) of the batches in an offset range, or None if the node cannot serve all yet."""
    batches = []
    while start < end:
        response, position, before = fetch(node, topic, index, start), 0, start
        data = response["records"] or b""
        while start < end and position + HEAD.size <= len(data):
            base_offset, length, *_, last_delta = HEAD.unpack_from(data, position)[:7]
            if position + 12 + length > len(data):
                break
            batches.append((base_offset, data[position : position + 12 + length]))
            position, start = position + 12 + length, base_offset + last_delta + 1
        if start == before:
            return None
    return batches


def read_replicas(cluster, topic, index, is_diskless=False):
    """Returns each replica's batches up to the leader's high watermark, by node ID, or None to retry."""
    state = cluster.running()[0].partitions(topic)[topic, index]
    if state["leader_id"] < 0:
        return None
    start, end = (list_offset(cluster.nodes[state["leader_id"]], topic, index, timestamp) for timestamp in (-2, -1))
    if None in (start, end):
        return None

    # A diskless partition also lists the brokers that could serve their own racks from the bucket.
    replicas = [state["leader_id"]] if is_diskless else state["replica_nodes"]
    logs = {replica: read_batches(cluster.nodes[replica], topic, index, start, end) for replica in replicas}
    return None if None in logs.values() else logs


def restart_all(cluster):
    """Kills all nodes at once, and starts them with follower fetching, which `compare` needs."""
    nodes = cluster.running()
    for node in nodes:
        node.process.kill()
    cluster.configure({"replica.selector.class": FOLLOWER_FETCHING})
    for node in nodes:
        node.wait_for_exit()
        node.start()
    cluster.wait_until_replicated()
    cluster.say("all nodes were killed at once, and have recovered")


def compare(cluster, factor=3, diskless=()):
    """Checks that every partition has `factor` identical replicas, leader epochs included. `diskless` topics have one."""
    partitions, count = cluster.wait("a node responds", cluster.running()[0].partitions), 0
    for topic, index in partitions:
        logs = cluster.wait(
            f"all replicas serve {topic}-{index}",
            lambda at=(topic, index, topic in diskless): read_replicas(cluster, *at),
        )
        assert len(logs) == (1 if topic in diskless else factor), f"{topic}-{index} has the replicas {list(logs)}"
        (first, expected), *others = logs.items()
        for replica, batches in others:
            assert_equal(f"{topic}-{index} on node {replica}, compared with node {first}", batches, expected)
        count += len(expected)
    cluster.say(f"{count} batches in {len(partitions)} partitions are equal on {factor} replicas")


def finish(cluster, workload, diskless=()):
    """Ends a scenario: restarts the cluster under load, then checks the clients' results and the replicas."""
    restart_all(cluster)
    workload.wait_for_progress()
    workload.finish()
    compare(cluster, diskless=diskless)
