"""Tests of the broker's protection of topics, and of the confirmation of changes that delete data."""

import json

import pytest
from confluent_kafka import KafkaError, KafkaException, TopicPartition
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, ConfigSource

from system.harness.cluster import Standalone

pytestmark = pytest.mark.brokers("standalone", "cluster")

KEY = "deletion.protection"
POLICY_VIOLATION = KafkaError.POLICY_VIOLATION
COMPACT = {"cleanup.policy": "compact"}


def described(broker, topic, key):
    resource = ConfigResource("topic", topic)
    return broker.admin.describe_configs([resource])[resource].result()[key]


def wait_for_value(broker, topic, key, value):
    def has_value(node):
        request = {"resources": [{"resource_type": 2, "resource_name": topic, "configuration_keys": [key]}]}
        return [entry["value"] for entry in node.call(32, 1, request)["results"][0]["configs"]] == [value]

    broker.wait(f"all nodes have {key}={value}", lambda: all(map(has_value, broker.running())))


def create(broker, configs=None, name=None):
    topic = broker.topic(configs=configs, name=name)
    broker.wait("all nodes know the topic", lambda: all(node.partitions(topic) for node in broker.running()))
    broker.produce(topic, [("a", "1"), ("b", "2")])
    return topic


def alter(broker, name, values, resource_type=2):
    """Sends IncrementalAlterConfigs as Kafka's tools do, and returns the error code. `None` removes a key."""
    configs = [{"name": key, "config_operation": int(value is None), "value": value} for key, value in values.items()]
    request = {"resources": [{"resource_type": resource_type, "resource_name": name, "configs": configs}]}
    return broker.running()[0].call(44, 0, request)["responses"][0]["error_code"]


def violation(action, *arguments):
    with pytest.raises(KafkaException) as raised:
        action(*arguments)
    assert raised.value.args[0].code() == POLICY_VIOLATION


@pytest.mark.parametrize(
    "name, configs",
    [
        ("_schemas", COMPACT),
        ("_tailwater_jobs", COMPACT),
        ("_tailwater_fleet.oslo.config", {"retention.ms": "-1"}),
        ("_tailwater-state-copy..3f2a9c1e-buffer", {"retention.ms": "-1"}),
        ("orders--xgroups", {"retention.ms": "-1"}),
        ("ledger", {KEY: "true"}),
    ],
)
def test_protected_topic_keeps_its_records_until_the_key_is_false(broker, name, configs):
    create(broker, configs, name)
    entry = described(broker, name, KEY)
    # A tool that copies the overrides to Kafka must not find a key that nobody has set.
    assert (entry.value, entry.source == ConfigSource.DEFAULT_CONFIG.value) == ("true", KEY not in configs)

    violation(broker.delete_topic, name)
    broker.cli.run("topics", "delete", name, "-y", status=1, says=f"{name} -c {KEY}=false")
    violation(broker.delete_records, name, 1)
    broker.cli.run("topics", "trim", name, "--before", "end", "-y", status=1, says=KEY)
    deletes = {"cleanup.policy": "delete", "retention.ms": "1"}
    assert alter(broker, name, deletes) == POLICY_VIOLATION
    assert alter(broker, name, {**deletes, KEY: None}) == POLICY_VIOLATION
    assert alter(broker, name, {"segment.ms": "600000"}) == 0
    assert len(broker.consume(name)) == 2

    broker.lift_protection(name)
    broker.delete_topic(name)


def test_offsets_topic_is_protected_and_its_compaction_can_be_tuned(broker):
    broker.cli.run("consume", create(broker), "-G", "commits")
    violation(broker.delete_topic, "__consumer_offsets")
    assert alter(broker, "__consumer_offsets", {"cleanup.policy": "compact,delete"}) == POLICY_VIOLATION
    assert alter(broker, "__consumer_offsets", {"delete.retention.ms": "600000"}) == 0


def test_service_trims_only_its_own_logs(broker):
    service = AdminClient({"bootstrap.servers": broker.bootstrap, "client.id": "tailwater-redis"})

    def trim(topic):
        [deleted] = service.delete_records([TopicPartition(topic, 0, 1)]).values()
        deleted.result()

    trim(groups := create(broker, name="trimmed--xgroups"))
    assert len(broker.consume(groups)) == 1
    violation(trim, stream := create(broker, {KEY: "true"}))
    for topic in (groups, stream):
        broker.lift_protection(topic)


def test_delete_permission_lifts_only_the_protection_of_a_jobs_state(deploy):
    with deploy("acls", Standalone) as broker:
        broker.enable_acls().start()
        owner = broker.user("owner", "topic:*=delete", "topic:_tailwater*=delete")
        as_owner = ["-F", broker.properties(owner), "-b", broker.sasl_bootstrap]
        state = create(broker, name="_tailwater-state-copy..3f2a9c1e")
        denied = {"status": 1, "says": "TOPIC_AUTHORIZATION_FAILED"}

        for topic in (create(broker, {KEY: "true"}), create(broker, name="_tailwater_jobs")):
            broker.cli.run("topics", "alter", topic, "-c", f"{KEY}=false", *as_owner, **denied)
        broker.cli.run("topics", "alter", state, "-c", f"{KEY}=false", "-c", "segment.ms=1", *as_owner, **denied)
        broker.cli.run("topics", "alter", state, "-c", f"{KEY}=false", *as_owner)
        broker.delete_topic(state)


def test_topics_of_kafka_streams_are_ordinary(broker):
    broker.delete_records(repartition := create(broker, name="app-counts-repartition"), 2)
    broker.delete_topic(repartition)
    broker.delete_topic(create(broker, COMPACT, "app-counts-changelog"))


def test_replacing_all_overrides_keeps_the_protection(broker):
    topic = create(broker, {KEY: "true"})
    resource = {"resource_type": 2, "resource_name": topic, "configs": [{"name": "segment.ms", "value": "600000"}]}
    assert broker.running()[0].call(33, 0, {"resources": [resource]})["responses"][0]["error_code"] == 0
    violation(broker.delete_topic, topic)
    broker.lift_protection(topic)


def test_broker_default_cannot_delete_the_records_of_a_protected_topic(broker):
    topic = create(broker, {KEY: "true"})
    lower = {"log.retention.ms": "86400000"}
    for scope in ("", str(broker.running()[-1].id)):
        assert alter(broker, scope, lower, resource_type=4) == POLICY_VIOLATION

    assert alter(broker, topic, {"retention.ms": "604800000"}) == 0
    assert alter(broker, "", lower, resource_type=4) == 0
    assert alter(broker, topic, {"retention.ms": None}) == POLICY_VIOLATION
    assert alter(broker, "", {"log.retention.ms": None}, resource_type=4) == 0
    broker.lift_protection(topic)


def test_delete_records_needs_a_policy_other_than_compact(broker):
    violation(broker.delete_records, topic := create(broker, COMPACT), 1)
    assert len(broker.consume(topic)) == 2
    for policy in ("compact,delete", ""):
        broker.delete_records(topic := create(broker, {"cleanup.policy": policy}), 1)
        assert len(broker.consume(topic)) == 1


@pytest.mark.parametrize(
    "configs, flags, key, value",
    [
        ({}, ["-c", "retention.ms=3600000"], "retention.ms", "3600000"),
        ({}, ["-c", "retention.bytes=5000000"], "retention.bytes", "5000000"),
        ({"retention.ms": "-1"}, ["--reset", "retention.ms"], "retention.ms", "604800000"),
        ({}, ["-c", "cleanup.policy=compact"], "cleanup.policy", "compact"),
        (COMPACT, ["--reset", "cleanup.policy"], "cleanup.policy", "delete"),
    ],
)
def test_change_that_deletes_data_needs_a_confirmation(broker, configs, flags, key, value):
    topic = create(broker, configs)
    old = described(broker, topic, key).value
    broker.cli.run("topics", "alter", topic, *flags, status=1, says=f"{key}: {old} -> .*\n.*not changed.*--execute")
    broker.cli.run("topics", "alter", topic, *flags, "--dry-run", says="needs --execute.*\n.*nothing was changed")
    assert described(broker, topic, key).value == old
    broker.cli.run("topics", "alter", topic, *flags, "-y")
    wait_for_value(broker, topic, key, value)


def test_other_changes_need_no_confirmation(broker):
    topic = create(broker, {"retention.ms": "3600000"})
    broker.cli.run("configs", "unset", "retention.ms", "--topic", topic)
    wait_for_value(broker, topic, "retention.ms", "604800000")
    broker.cli.run("topics", "alter", topic, "-c", "retention.ms=-1", "-c", "local.retention.ms=1")

    # Kafka's tools have no confirmation.
    lower = ConfigEntry("retention.ms", "3600000", incremental_operation=AlterConfigOpType.SET)
    resource = ConfigResource("topic", topic, incremental_configs=[lower])
    broker.admin.incremental_alter_configs([resource])[resource].result()
    wait_for_value(broker, topic, "retention.ms", "3600000")


def test_lower_broker_default_needs_a_confirmation(broker):
    for scope in ([], ["--broker", broker.running()[-1].id]):
        broker.cli.run("configs", "set", "log.retention.bytes=1", *scope, status=1, says="deletes records.*--execute")
    file = json.dumps({"brokers": {"default": {"log.retention.ms": 1000}}}).encode()
    broker.cli.run("apply", "-f", "-", stdin=file, status=1, says="--allow-destructive")


def test_pruning_keeps_a_protected_topic_and_its_key(broker):
    listed, unlisted = (create(broker, {KEY: "true"}) for _ in range(2))
    ordinary = create(broker)
    file = json.dumps({"topics": {listed: {}}}).encode()
    broker.cli.run("apply", "-f", "-", "--prune", "--allow-destructive", stdin=file, says=f"delete topic {ordinary}")
    for topic in (listed, unlisted):
        violation(broker.delete_topic, topic)
