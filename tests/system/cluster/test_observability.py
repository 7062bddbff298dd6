"""What a cluster tells its operators: the log, its levels, the commands that cover all nodes, and the bundle."""

import contextlib
import json
import re

import pytest
from confluent_kafka import Consumer, TopicPartition

from system.harness.cluster import StableCluster, Standalone
from system.harness.services import ServicesProcess
from system.harness.web import request

SECRET = "correct-horse"
BROKER_LOGGER, SET, APPEND = 8, 0, 2
INVALID_CONFIG, INVALID_REQUEST = 40, 42


@pytest.fixture(scope="module")
def cluster(deploy):
    """Three nodes with the default log filter. The commands know only the address of the first."""
    with deploy("observability", StableCluster) as cluster:
        cluster.configure(
            {"group.initial.rebalance.delay.ms": 0, "offsets.topic.num.partitions": 1, "ssl.key.password": SECRET}
        )
        for node in cluster.add_voters():
            del node.environment["TAILWATER_LOG"]
            node.start()
        cluster.wait_until_replicated()
        cluster.cli.environment["TAILWATER_BOOTSTRAP"] = cluster.nodes[1].address
        yield cluster


def logged(cluster, pattern):
    return cluster.wait(
        f"a node logs {pattern!r}",
        lambda: re.search(pattern, "".join(node.log.read_text() for node in cluster.nodes.values())),
    )


def alter_levels(node, *changes, name="1", validate_only=False):
    configs = [{"name": logger, "config_operation": operation, "value": level} for logger, operation, level in changes]
    resource = {"resource_type": BROKER_LOGGER, "resource_name": name, "configs": configs}
    return node.call(44, 1, {"resources": [resource], "validate_only": validate_only})["responses"][0]["error_code"]


def test_topic_changes_are_logged(cluster):
    cluster.create_topic("brief", 2)
    cluster.cli.run("configs", "set", "retention.ms=1234567", "--topic", "brief", "-y")
    cluster.delete_topic("brief")
    for event in (
        'created topic="brief".* partitions=2 replicas=3',
        'configuration changed topic="brief".*1234567',
        'deleted topic="brief"',
    ):
        cluster.nodes[2].wait_for_log(f"topic {event}")
    cluster.cli.run("produce", "implied", "x")
    logged(cluster, 'topic created topic="implied"')


@pytest.mark.parametrize("protocol", ["classic", "consumer"])
def test_rebalances_are_logged_with_their_reason(cluster, protocol):
    with contextlib.closing(
        Consumer({"bootstrap.servers": cluster.bootstrap, "group.id": protocol, "group.protocol": protocol})
    ) as consumer:
        consumer.subscribe([cluster.topic()])
        cluster.wait("the member has partitions", lambda: consumer.poll(0.1) or consumer.assignment())
    logged(cluster, f'new assignment group="{protocol}".* members=1')
    for reason in ("joined", "left"):
        logged(cluster, f'rebalancing group="{protocol}" member=.* reason="member {reason}"')


def test_many_changes_are_summarized(deploy):
    with deploy("summary", Standalone) as broker:
        topics = [{"name": f"t{number}", "num_partitions": 1, "replication_factor": 1} for number in range(200)]
        broker.start().node.call(19, 5, {"topics": topics, "timeout_ms": 60_000})
        omitted = int(logged(broker, r'omitted change="topic created" count=(\d+)')[1])
        assert omitted + broker.node.log.read_text().count("topic created topic=") == len(topics)


def test_log_level_changes_at_run_time(cluster):
    node, levels = (
        cluster.nodes[2],
        lambda: [row["level"] for row in cluster.cli.rows("log-level", "--logger", "tailwater_admin")],
    )
    cluster.tool(
        "ConfigCommand",
        "--entity-type",
        "broker-loggers",
        "--entity-name",
        2,
        "--alter",
        "--add-config",
        "tailwater_admin=DEBUG",
    )
    assert levels() == ["WARN", "DEBUG", "WARN"]
    for each in cluster.nodes.values():
        request("GET", f"http://{each.admin}/", headers={"Content-Length": "invalid"})
    node.wait_for_log("DEBUG tailwater_admin")
    assert "DEBUG" not in cluster.nodes[1].log.read_text()
    cluster.cli.run("log-level", "default", "--logger", "tailwater_admin")
    assert levels() == ["WARN"] * 3


def test_rejected_log_level_changes_nothing(cluster):
    node, valid, before = cluster.nodes[1], ("root", SET, "DEBUG"), cluster.cli.rows("log-level")
    assert alter_levels(node, valid, validate_only=True) == 0
    assert alter_levels(node, valid, ("openraft", SET, "INFO")) == INVALID_CONFIG
    assert alter_levels(node, valid, ("tailwater_raft", SET, "LOUD")) == INVALID_CONFIG
    assert alter_levels(node, ("root", APPEND, "INFO")) == alter_levels(node, valid, name="2") == INVALID_REQUEST
    assert cluster.cli.rows("log-level") == before


def test_log_levels_and_discovery_need_permissions(deploy):
    with deploy("permissions", Standalone) as broker:
        broker.enable_acls().start()
        reader, nobody = (
            ["-b", broker.sasl_bootstrap, "-F", broker.properties(broker.user(*it))]
            for it in (["reader", "cluster=describe-configs"], ["nobody"])
        )
        assert broker.cli.rows("log-level", *reader) and broker.cli.rows("top", "--once", *reader)
        for words, status in (
            (["log-level", "debug", *reader], 1),
            (["log-level", *nobody], 1),
            (["top", "--once", *nobody], 1),
            (["check", "cluster", *nobody], 3),
        ):
            broker.cli.run(*words, status=status, says="CLUSTER_AUTHORIZATION_FAILED")
        assert "CLUSTER_AUTHORIZATION_FAILED" in broker.cli.text("check", "disk", *nobody, status=3)
        assert "engine" in broker.cli.rows("info", *reader)[0] and "engine" not in broker.cli.rows("info", *nobody)[0]


def test_kafka_features_shows_the_metadata_version(cluster):
    assert re.search(
        r"Feature: metadata.version\s.*FinalizedVersionLevel: 4.0-IV3", cluster.tool("FeatureCommand", "describe")
    )


def test_check_cluster_follows_failures(deploy):
    with deploy("health", StableCluster) as cluster:
        cluster.start().create_topic("checked", 1, 3)
        cluster.wait_until_replicated()
        cluster.cli.run("check", "cluster")
        survivor = cluster.controller()
        stages = [
            (1, "1 under-replicated partition; 1 fenced broker"),
            (2, "no active controller; 1 under-min-isr partition"),
        ]
        for node, (status, finding) in zip(cluster.others(survivor), stages):
            node.kill()

            def is_reported(status=status, finding=finding):
                check = cluster.cli.start("check", "cluster", "-b", survivor.address)
                return finding in check.communicate()[0].decode() and check.returncode == status

            cluster.wait(f"the check reports {finding!r}", is_reported)
        survivor.kill()
        cluster.cli.run("check", "cluster", status=2)


def test_check_cluster_reports_what_metadata_does_not_show(deploy):
    with deploy("problems", Standalone) as broker:
        broker.start().cli.run("produce", "kept", stdin=b"x" * 500_000)
        broker.node.stop()
        bucket = ["--remote-storage", f"file://{broker.work}/bucket", "--set", "remote.storage.conflict=detach"]
        broker.node.start_and_wait(*bucket)
        assert "detached bucket on broker 1" in broker.cli.text("check", "cluster", status=1)
        broker.node.stop()
        max(broker.node.data.glob("*-*/*/*.log"), key=lambda path: path.stat().st_size).unlink()
        broker.disk_reserve = "1000000GiB"
        broker.start()
        for finding in ("1 damaged partition", "full disk on broker 1"):
            broker.wait(
                finding,
                lambda finding=finding: finding in broker.cli.start("check", "cluster").communicate()[0].decode(),
            )


def test_commands_cover_all_nodes(cluster):
    cli = cluster.cli
    for factor in (1, 3):
        cluster.create_topic(f"spread{factor}", 3, factor)
        for partition in range(3):
            assert cli.rows("produce", f"spread{factor}", "x", "-p", partition, "--explain")
    topics = {
        row["topic"]: (row["partitions"], row["size_bytes"]) for row in cli.rows("top", "--once", "--by", "topic")
    }
    assert topics["spread1"] == topics["spread3"] and topics["spread1"][0] == 3, topics
    for words in (["top", "--once"], ["latency", "--slow", 1000]):
        assert {row["broker"] for row in cli.rows(*words, says=r"(?s)\A(?!.*partial)")} == {1, 2, 3}
    cli.run("latency", says=r"(?s)broker 1: .*broker 2: .*broker 3: .*the slowest")
    cli.run("top", "--once", "--admin", cluster.nodes[2].admin, says="partial data: only broker 2 of 3")
    cli.run("check", "latency", "--admin", cluster.nodes[2].admin)


def test_top_fetches_one_batch_for_the_lag_of_a_group(cluster, cleanup):
    topic, batch_bytes = cluster.topic(), 10_000
    producer = cluster.producer({"batch.num.messages": 1})
    for _ in range(20):
        producer.produce(topic, "x" * batch_bytes)
    assert producer.flush(120) == 0
    with contextlib.closing(Consumer({"bootstrap.servers": cluster.bootstrap, "group.id": "behind"})) as consumer:
        consumer.commit(offsets=[TopicPartition(topic, 0, 0)], asynchronous=False)
    admin = cluster.leader(topic, 0).admin

    def fetched():
        return next(
            it["bytes_out"]
            for it in request("GET", f"http://{admin}/v1/partitions").json["partitions"]
            if it["partition"] == f"{topic}-0"
        )

    before, top = fetched(), cleanup.enter_context(cluster.cli.start("top", "--by", "group", "--format", "jsonl"))
    cleanup.callback(top.kill)
    ages = (row["lag_seconds"] for row in map(json.loads, top.stdout) if row["group"] == "behind")
    assert next(ages) < next(ages)
    assert batch_bytes < fetched() - before < 2 * batch_bytes


def test_console_finds_all_nodes_or_labels_partial_data(cluster, cleanup):
    def shows(path, texts, *flags):
        services = ServicesProcess(cluster, ["console"], *flags).start()
        cleanup.callback(services.kill)
        cluster.wait(
            f"the console shows {texts}",
            lambda: all(text.encode() in request("GET", services.urls["console"] + path).body for text in texts),
        )

    shows("/brokers", [node.admin for node in cluster.nodes.values()])
    shows("/topics", ["Partial data: rates and latency cover 1 of 3"], "--console-admin", cluster.nodes[1].admin)


def test_bundle_has_every_node_and_no_secret(cluster, tmp_path):
    cluster.create_topic("bundled", 1)
    cluster.cli.run("bundle", "-o", tmp_path / "bundle")
    text = (tmp_path / "bundle").read_text()
    bundle = json.loads(text)
    assert SECRET not in text and len(bundle["quorum"]["members"]) == 3
    for node in cluster.nodes.values():
        own = bundle["nodes"][f"broker {node.id}"]["diagnostics"]
        assert (own["configuration"]["admin"], own["configuration"]["ssl.key.password"]) == (node.admin, "[hidden]")
        assert own["doctor"][0]["check"] and any('topic created topic="bundled"' in line for line in own["log"])


def test_failed_node_is_logged_and_reported_as_missing(cluster, tmp_path):
    cluster.create_topic("failover", 3)
    node = cluster.nodes[min({2, 3} - {cluster.controller().id})]
    node.kill()
    logged(cluster, f'broker state changed broker={node.id} .*state="fenced" reason="it')
    logged(cluster, f'leader changed topic="failover" .*from={node.id} .*reason="broker is fenced"')
    logged(cluster, f'ISR shrank topic="failover" .*broker={node.id} .*reason="broker is fenced"')
    assert len(cluster.cli.rows("top", "--once", says=f"partial data: broker {node.id}")) == 2
    for check in ("disk", "latency"):
        assert f"broker {node.id}" in cluster.cli.text("check", check, status=3)
    assert "is not running" in cluster.cli.text("check", "brokers", "--running", node.id, status=2)
    cluster.cli.run("bundle", "-o", tmp_path / "bundle", status=1, says=f"missing: broker {node.id}")
    assert len(json.loads((tmp_path / "bundle").read_text())["nodes"]) == 2
    node.start()
    logged(cluster, f'ISR expanded topic="failover" .*broker={node.id} .*reason="follower caught up"')
    cluster.wait_until_replicated()
