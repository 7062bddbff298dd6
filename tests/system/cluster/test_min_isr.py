"""Tests that a cluster applies the `min.insync.replicas` of its nodes' configuration."""

KEY = "min.insync.replicas"


def wait_for_default(cluster, value):
    request = {"resources": [{"resource_type": 2, "resource_name": "events", "configuration_keys": [KEY]}]}

    def has_value(node):
        return [entry["value"] for entry in node.call(32, 1, request)["results"][0]["configs"]] == [str(value)]

    cluster.wait(f"all nodes have {KEY}={value}", lambda: all(map(has_value, cluster.running())))


def restart_with(cluster, node, value):
    node.stop()
    node.start_and_wait("--set", f"{KEY}={value}")
    cluster.wait_until_replicated()


def test_static_value_raises_the_default_until_a_client_chooses_one(cluster):
    cluster.start().create_topic("events", 1)
    wait_for_default(cluster, 2)
    node = cluster.others(cluster.controller())[0]
    restart_with(cluster, node, 3)
    wait_for_default(cluster, 3)

    restart_with(cluster, node, 1)
    node.wait_for_log(f"{KEY}=1 is overridden by the cluster default of 3")

    cluster.command("configs", "set", f"{KEY}=2")
    restart_with(cluster, node, 3)
    node.wait_for_log(f"{KEY}=3 is overridden by the cluster default of 2")
    wait_for_default(cluster, 2)
