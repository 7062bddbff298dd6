"""Three nodes that were killed together."""

from system.released.brokers import ThreeNodes, records
from system.released.kafka_state import KafkaState, cluster_state


def replicas(cluster, topic):
    return sorted([index, state["replica_nodes"]] for (_, index), state in cluster.nodes[1].partitions(topic).items())


def check(release, cluster, state):
    release.eventually("cluster", lambda: cluster_state(cluster))
    release.same("replicas", replicas(cluster, state.events))
    release.same("voters", sorted(voter["replica_id"] for voter in cluster.controller().quorum()["current_voters"]))
    state.check()


def write(release):
    cluster = release.deploy(ThreeNodes).start()
    state = KafkaState(release, cluster, "replicated")
    state.write()

    # The restart gives one node a checkpoint, and the partitions that it led further leader epochs.
    node = cluster.leader(state.ledger, 0)
    node.stop()
    node.start()
    cluster.wait_until_replicated()
    check(release, cluster, state)

    # No node may see another one fail.
    with cluster.nodes[1].paused(), cluster.nodes[2].paused():
        for node in reversed(cluster.running()):
            node.process.kill()
    for node in cluster.running():
        node.kill()


def test_killed_cluster(release):
    release.open("cluster", write)
    cluster = release.deploy(ThreeNodes).start()
    state = KafkaState(release, cluster, "replicated")
    check(release, cluster, state)

    state.continue_writing()
    state.check_continued()

    expected = records(cluster, state.ledger)
    for node in cluster.running():
        cluster.move_leader(state.ledger, 0, node)
        cluster.wait(f"{node} serves the same records", lambda: records(cluster, state.ledger) == expected)
