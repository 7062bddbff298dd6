"""Follows Kafka's recipe for dead letters (KIP-1191) with Kafka's own tools, and expects the same of both brokers."""

import pytest

pytestmark = pytest.mark.brokers("standalone", "cluster", "kafka")

ENABLE = "errors.deadletterqueue.group.enable=true"
# The reason is a sentence in each broker's own words. Only Tailwater marks a record whose content was not copied.
UNCOMPARED = {"__dlq.errors.message", "__dlq.errors.omitted"}


def reject_one(broker, group, configs):
    """Configures a share group with the name of its topic, and rejects its only record."""
    broker.topic(name=group)
    broker.produce(group, [("key", "value")])
    broker.tool(
        "ConfigCommand", "--alter", "--group", group, "--add-config", f"share.auto.offset.reset=earliest,{configs}"
    )
    words = ["--topic", group, "--group", group, "--max-messages", 1, "--reject"]
    assert "value" in broker.tool("consumer.ConsoleShareConsumer", *words)


def check_dead_letter(broker, topic, group, key, value):
    (letter,) = broker.wait("there is a dead letter", lambda: broker.consume(topic))
    assert (letter.key(), letter.value()) == (key, value)

    headers = {name: text.decode() for name, text in letter.headers()}
    assert "reject" in headers["__dlq.errors.message"]
    origin = {"topic": group, "partition": "0", "offset": "0", "group": group, "delivery.count": "1"}
    assert {name: text for name, text in headers.items() if name not in UNCOMPARED} == {
        f"__dlq.errors.{name}": text for name, text in origin.items()
    }


def test_recipe_with_its_defaults(broker):
    assert "upgraded to 2" in broker.tool("FeatureCommand", "upgrade", "--feature", "share.version=2")
    broker.tool("TopicCommand", "--create", "--topic", "dlq.plain", "--config", ENABLE)
    reject_one(broker, "plain", "errors.deadletterqueue.topic.name=dlq.plain")
    check_dead_letter(broker, "dlq.plain", "plain", None, None)


def test_copy_to_a_created_topic_with_another_prefix(broker):
    cluster_default = ["--alter", "--entity-type", "brokers", "--entity-default"]
    settings = {
        "errors.deadletterqueue.auto.create.topics.enable": "true",
        "errors.deadletterqueue.topic.name.prefix": "dl",
    }
    broker.tool("ConfigCommand", *cluster_default, "--add-config", ",".join(map("=".join, settings.items())))
    reject_one(
        broker, "copied", "errors.deadletterqueue.topic.name=dl-copied,errors.deadletterqueue.copy.record.enable=true"
    )

    broker.wait("the topic is created", lambda: "dl-copied" in broker.admin.list_topics(timeout=60).topics)
    check_dead_letter(broker, "dl-copied", "copied", b"key", b"value")
    assert ENABLE in broker.tool("ConfigCommand", "--describe", "--topic", "dl-copied")
