"""The balancer, leader racks, and hot partitions and keys, through the commands."""

import json
from collections import Counter

import pytest

from system.harness.cluster import StableCluster, Standalone

# The test machine's disk may be nearly full.
FAST = {
    "balancer.interval.ms": 200,
    "balancer.cooldown.ms": 500,
    "balancer.dead.broker.timeout.ms": 1000,
    "balancer.disk.max.percent": 100,
}


@pytest.fixture
def cluster(request, deploy):
    with deploy(request.node.name, StableCluster) as cluster:
        yield cluster


def rows(cluster, *words):
    return json.loads(cluster.command(*words, "--format", "json"))


def balancer(cluster):
    return rows(cluster, "cluster", "balancer")[0]


def replicas(cluster):
    return Counter(node for row in rows(cluster, "topics", "describe", "events") for node in row["replicas"])


def wait_for_leaders(cluster, node):
    cluster.wait(
        f"{node} leads all partitions",
        lambda: {row["leader"] for row in rows(cluster, "topics", "describe", "events")} == {node.id},
    )


@pytest.mark.slow
def test_dead_broker_is_replaced_and_gets_its_share_back(cluster):
    cluster.configure(FAST)
    controller = cluster.start().controller()
    lost = cluster.others(controller)[0]
    cluster.command("topics", "create", "events", "-p", 12)
    cluster.command("produce", "events", stdin="".join(f"{number}\n" for number in range(100)))
    assert balancer(cluster)["state"] == "off"
    cluster.command("configs", "set", "balancer.mode=repair")
    lost.kill()
    cluster.wait("the balancer is blocked", lambda: controller.metric("balancer_blocked") == 1)
    assert "too_few_brokers" in cluster.command("cluster", "balancer")
    assert "blocked balancer" in cluster.cli.text("check", "cluster", "-b", controller.address, status=1)

    spare = cluster.add(4, *lost.flags)
    spare.flags += ["--cluster-advertise", spare.voter.partition("@")[2]]
    spare.start()
    cluster.wait("the replicas are replaced", lambda: lost.id not in replicas(cluster))
    cluster.cli.run(
        "topics", "alter", "events", "-c", "leader.rack=typo", "-b", cluster.bootstrap, status=1, says="have the racks"
    )
    cluster.command("topics", "alter", "events", "-c", f"leader.rack={lost.flags[1]}")
    cluster.command("cluster", "rebalance", "--yes")
    wait_for_leaders(cluster, spare)
    assert sorted(map(int, cluster.command("consume", "events").split())) == list(range(100))

    lost.start()
    cluster.wait_until_replicated()
    assert rows(cluster, "cluster", "rebalance", "--by-load", "--dry-run")
    cluster.command("configs", "set", "balancer.mode=full")
    cluster.wait(
        "the rack's brokers share its replicas", lambda: replicas(cluster)[lost.id] == replicas(cluster)[4] == 6
    )
    cluster.wait("the balancer has finished", lambda: balancer(cluster)["state"] == "balanced")
    assert controller.metric("balancer_moves_started_total") == 12 + 6


def test_standalone_broker_reports_settings_that_need_a_cluster(deploy):
    with deploy("standalone", Standalone) as broker:
        broker.configure({"balancer.mode": "repair"}).start()
        broker.nodes[1].wait_for_log("balancer.mode")
        for words in (["configs", "set", "balancer.mode=full"], ["topics", "create", "events", "-c", "leader.rack=a"]):
            broker.cli.run(*words, "-b", broker.bootstrap, status=1, says="is standalone")


def test_describe_names_the_hot_partition_and_key(deploy):
    with deploy("hot", Standalone) as broker:
        broker.start()
        broker.command("topics", "create", "events", "-p", 3)
        broker.command("produce", "events", "-p", 0, "-k", "quiet", stdin="x\n")
        broker.command("produce", "events", "-p", 1, "-k", "busy", stdin=("x" * 100_000 + "\n") * 50)
        describe = ["topics", "describe", "events"]
        broker.cli.run(*describe, "-b", broker.bootstrap, says="Hot partitions: 1")
        assert [(row["hot"], row["suggested_partitions"]) for row in rows(broker, *describe, "--load")] == [
            (False, 3),
            (True, 3),
            (False, 3),
        ]
        assert rows(broker, *describe, "--hot-keys") == [
            {"partition": 1, "key": "busy", "records": 50, "sampled": 50, "percent": 100}
        ]
        assert rows(broker, *describe, "--load")[1]["out_bytes_per_s"] > 0
