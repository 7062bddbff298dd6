"""Tests that the commands point out an administrator's typical slips."""

import pytest


@pytest.fixture(scope="module")
def broker(unstarted_broker):
    return unstarted_broker.enable_acls().start()


def test_previews_say_how_to_lift_a_protection(broker):
    topic = broker.topic(configs={"deletion.protection": "true"})
    broker.produce(topic, [("a", "1")])
    advice = f"topics alter {topic} -c deletion.protection=false"

    broker.cli.run("topics", "delete", topic, says=advice)
    broker.cli.run("topics", "trim", topic, "--before", "end", says=advice)
    broker.cli.run("topics", "trim", topic, "--before", "end", "-y", status=1, says=advice)


def test_principal_is_rejected_as_a_user_name(broker):
    broker.cli.run("users", "add", "User:bob", stdin=b"secret\n", status=2, says="only the user's name, `bob`")


def test_denying_an_unknown_user_warns(broker):
    broker.cli.run("users", "add", "alice", stdin=b"secret\n")

    broker.cli.run("acls", "deny", "alcie", "read", "topic:a", says="has no user alcie")
    broker.cli.run("acls", "deny", "alice", "read", "topic:a", says=r"\Aadded ACL: .*\n\Z")


def test_removing_a_user_says_that_the_acls_stay(broker):
    broker.cli.run("users", "add", "carol", stdin=b"secret\n")

    broker.cli.run("users", "remove", "carol", says="would remove user carol")
    broker.cli.run("users", "remove", "carol", "-y", says="acls remove carol")


@pytest.mark.parametrize("key", ["log.retention.hours", "log.retention.minutes"])
def test_static_retention_key_names_the_dynamic_one(broker, key):
    broker.cli.run("configs", "set", f"{key}=1", status=1, says=r"set log\.retention\.ms instead")
