"""The grace period of deleted topics: `topics delete`, `topics deleted`, `restore --topic` and `topics purge`."""

import json
import re
from datetime import datetime, timedelta

import pytest

from system.tiered.records import MARKER, CompactedTopic, Sequence

pytestmark = pytest.mark.parametrize("store", ["file"], indirect=True)


def restore(deployment, topic, *flags, **expected):
    words = ["restore", deployment.url, "--topic", topic, "--json", "-b", deployment.bootstrap, *deployment.key_flags]
    output = deployment.cli.text(*words, *flags, **expected)
    return output and json.loads(output)


def deleted(deployment):
    return deployment.rows("topics", "deleted")


def delete(deployment, topic):
    """Deletes a topic, waits until the bucket's backup shows that, and returns the topic's ID."""
    [row] = deployment.rows("topics", "delete", topic, "-y")
    deployment.wait("the deletion is backed up", lambda: topic not in deployment.restore("unused", "--dry-run"))
    return row["topic_id"]


@pytest.mark.parametrize("is_cluster", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_restores_every_kind_of_topic_after_a_restart(deployment, is_cluster):
    deployment.key_flags = ["--encryption-key", deployment.generate_key("key")]
    nodes = deployment.start(*deployment.remote_flags).running() if is_cluster else [deployment.start_standalone()]
    deployment.create_tiered("events", 2)
    deployment.create_diskless("logs", 1)
    deployment.create("plain", 1, {})
    table = CompactedTopic(deployment, "table")
    events, logs = Sequence(deployment.bootstrap, "events", [0, 0]), Sequence(deployment.bootstrap, "logs", [0])
    table.write(20)
    events.write(0.3)
    logs.write(0.1)
    deployment.wait_until_offloaded("events")
    deployment.wait(
        "the table is backed up", lambda: deployment.restore("unused", "--dry-run")["table"][0]["end_offset"] == 20
    )

    # Running producers would create their topics again.
    events.producer = logs.producer = None
    words = ["topics", "delete", "events", "logs", "plain", "table", "-y", "-b", deployment.bootstrap]
    deployment.cli.run(*words, says="records of events can be restored until")
    for node in nodes:
        node.kill()
    for node in nodes:
        node.start()
    deployment.wait(
        "the brokers are back", lambda: all(len(node.metadata()["brokers"]) == len(nodes) for node in nodes)
    )
    rows = deleted(deployment)
    assert {row["topic"]: row["source"] for row in rows} == {
        "events": "tiered",
        "logs": "diskless",
        "table": "snapshot",
    }
    assert datetime.fromisoformat(rows[0]["kept_until"]) - datetime.fromisoformat(rows[0]["deleted"]) == timedelta(1)
    deployment.wait("the deletions are backed up", lambda: not deployment.restore("unused", "--dry-run").get("table"))

    assert restore(deployment, "events", says="this is the topic that was deleted")["deleted_ms"]
    events.check()
    restore(deployment, "table")
    table.check()
    restore(deployment, "logs", "--as", "logs-again")
    Sequence(deployment.bootstrap, "logs-again", logs.ends).check()
    restore(deployment, "plain", status=1, says="has no topic plain")
    restore(deployment, "events", "--topic-id", rows[0]["topic_id"], status=1, says="is not empty")
    deployment.verify()


def test_topics_of_one_name(deployment):
    deployment.start_standalone()
    ids = []
    for value in ("first", "second"):
        deployment.create_diskless("logs", 1)
        deployment.command("produce", "logs", stdin=f"{value} {MARKER.decode()}\n")
        ids.append(delete(deployment, "logs"))
    assert [row["topic_id"] for row in deleted(deployment)] == ids

    restore(deployment, "logs", status=1, says=f"--topic-id: {re.escape(ids[0])} .*{re.escape(ids[1])}")
    restore(deployment, "logs", "--topic-id", ids[0])
    assert [message.value().split()[0] for message in deployment.consume("logs")] == [b"first"]

    deployment.cli.run("topics", "purge", "logs", "-y", status=1, says="nothing was purged")
    deployment.cli.run("topics", "purge", "logs", "--topic-id", ids[0], says="--execute")
    deployment.cli.run("topics", "purge", "logs", "--topic-id", ids[0], "-y")
    assert [row["topic_id"] for row in deleted(deployment)] == ids[1:]
    assert deployment.consume("logs")

    delete(deployment, "logs")
    deployment.cli.run("topics", "purge", "logs", "--all", "-y")
    deployment.cli.run("topics", "purge", "logs", "-y", status=1, says="keeps no deleted topic")
    deployment.wait("the records are gone", lambda: not deployment.objects("/topics/") + deployment.objects("/data/"))


def test_grace_period_ends(deployment):
    deployment.configure({"remote.deletion.grace.ms": 2000}).start_standalone()
    deployment.create_diskless("logs", 1)
    deployment.command("produce", "logs", stdin="record\n")
    deployment.cli.run("topics", "delete", "logs", "-y", says="can be restored")
    deployment.wait("the records are gone", lambda: not deployment.objects("/topics/") + deployment.objects("/data/"))
    assert not deleted(deployment)


def test_acls_of_the_former_name_apply(deployment):
    deployment.configure(
        {
            "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
            "allow.everyone.if.no.acl.found": "true",
        }
    ).start_standalone()
    for topic in ("hidden", "visible", "own"):
        deployment.create_tiered(topic, 1)
        deployment.command("topics", "delete", topic, "-y")
    deployment.command("acls", "allow", "other", "all", "topic:hidden")
    deployment.command("acls", "allow", "ANONYMOUS", "describe", "topic:visible")
    deployment.command("acls", "allow", "ANONYMOUS", "alter", "cluster")

    assert [row["topic"] for row in deleted(deployment)] == ["own", "visible"]
    deployment.cli.run("topics", "purge", "visible", "-y", status=1, says="TOPIC_AUTHORIZATION_FAILED")
    deployment.cli.run("topics", "purge", "own", "-y")
    assert [row["topic"] for row in deleted(deployment)] == ["visible"]


def test_confirmation_spares_a_topic_that_was_created_again(deployment):
    deployment.start_standalone()
    deployment.create("orders", 1, {})
    [row] = deployment.cli.rows("topics", "delete", "orders", says="also add --topic-id")
    confirmed = ["topics", "delete", "orders", "--topic-id", row["topic_id"], "-y"]
    deployment.cli.run(*confirmed)
    deployment.create("orders", 1, {"deletion.protection": "true"})
    deployment.cli.run(*confirmed, status=1, says="nothing was deleted")
    deployment.cli.run("topics", "delete", "orders", "-y", status=1, says="deletion.protection=false")
    assert deployment.running()[0].partitions("orders")
