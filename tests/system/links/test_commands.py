"""Managing links with the command line, `apply` and the console."""

import json

import pytest
from confluent_kafka.admin import ConfigResource, ConfigSource, NewTopic

from system.harness.cluster import StableCluster
from system.harness.services import ServicesProcess
from system.harness.web import request
from system.links.commands import LINK, assert_read_only, links, mirror, status, wait_for_records, write


def test_dry_run_lists_topics_and_conflicts(east, west):
    for side, name in ((east, "other"), (east, "orders.local"), (west, "orders.local")):
        side.topic(name=name)
    rows = mirror(west, east, "--dry-run", topics="orders.*,misspelt", says="misspelt does not exist")
    assert [(row["topic"], row["offsets"], bool(row["message"])) for row in rows] == [
        ("orders", 1, False),
        ("orders.local", 0, True),
    ]
    mirror(west, west, "--dry-run", status=1, says="same cluster")
    mirror(west, east, "--dry-run", topics="order*", says="no topic matches")
    mirror(west, east, "--dry-run", "--acls", status=1, says="omit --acls")
    links(west, "create", "--from", "127.0.0.1:1", "--topics", "orders", "--dry-run", status=3, says="check --from,")
    assert west.cli.rows("links", "list") == []
    mirror(west, east)
    links(west, "alter", "--acls", "--dry-run", says="does not enforce")
    links(west, "switchover", status=1, says="orders.local is rejected")
    assert [row["topic"] for row in links(west, "switchover", "--topics", "orders")] == ["orders"]


@pytest.mark.slow
def test_link_is_corrected_paused_and_deleted(east, west):
    links(
        west,
        "create",
        "--from",
        "127.0.0.1:1",
        "--topics",
        "orders",
        "--timeout",
        "100ms",
        status=3,
        says="does not work yet",
    )
    assert "127.0.0.1:1" in status(west, None)["message"]
    assert [row["state"] for row in west.cli.rows("links", "list")] == ["failing"]
    mirror(west, east, status=1, says="already exists")
    links(west, "pause", link="misspelt", status=1, says="does not exist")
    links(west, "alter", "--from", east.bootstrap)
    west.wait("the topic is mirrored", lambda: status(west).get("lag") == 0)
    assert_read_only(west)
    links(west, "pause")
    links(west, "switchover", status=1, says="orders is paused")
    write(east, "second")
    links(west, "resume")
    wait_for_records(west, "first", "second")
    assert [(row["to"], row["status"]) for row in links(west, "verify")] == [(2, "equal")]
    links(west, "delete", "-y", status=1)
    links(west, "switchover", "--one-way", "--quiet", "100ms")
    write(east, "late")
    links(west, "switchover", "--one-way", status=1, says="has changed since mirroring ended")
    links(west, "delete", "-y")
    assert west.cli.rows("links", "list") == east.cli.rows("links", "list") == []
    wait_for_records(west, "first", "second")


def test_verify_accepts_later_records_on_a_source_that_mirrors_them(east, west):
    mirror(west, east)
    links(west, "switchover")
    write(west, "second")
    wait_for_records(east, "first", "second")
    assert [row["status"] for row in links(west, "verify")] == ["equal"]


def test_min_insync_replicas_is_copied_only_from_a_topic(new):
    east, west = (
        new("east").configure({"message.max.bytes": 5000}).start(),
        new("west").start(),
    )
    east.cli.run("configs", "set", "min.insync.replicas=3")
    east.topic(name="orders")
    east.topic(name="orders.own", configs={"min.insync.replicas": "2"})
    mirror(west, east)
    west.wait("both topics are mirrored", lambda: len(west.node.partitions()) >= 2)

    def overrides(topic):
        resource = ConfigResource("topic", topic)
        return {
            name: it.value
            for name, it in west.admin.describe_configs([resource])[resource].result().items()
            if it.source == ConfigSource.DYNAMIC_TOPIC_CONFIG.value
        }

    assert "min.insync.replicas" not in overrides("orders") and overrides("orders")["max.message.bytes"] == "5000"
    assert overrides("orders.own")["min.insync.replicas"] == "2"


def test_mirrors_are_marked_until_their_one_promotion(east, west):
    def marks():
        return {row["topic"]: row.get("mirrored_by") for row in west.cli.rows("topics", "list")}

    west.topic(name="local")
    mirror(west, east)
    assert marks() == {"local": None, "orders": LINK}
    west.cli.run("topics", "describe", "orders", says="read-only mirror")
    links(west, "failover", says="promoted 1 topic")
    links(west, "failover", says="(?s)^(?!.*promoted 1).*1 topic had already been promoted")
    assert marks() == {"local": None, "orders": None}


def test_apply_leaves_mirrors_and_a_failover_alone(east, west):
    def apply(file, *flags, **expected):
        west.cli.run("apply", "-f", "-", "--prune", *flags, stdin=json.dumps(file).encode(), **expected)

    section = {"links": {LINK: {"bootstrap.servers": east.bootstrap, "topics": "orders", "refresh.ms": 200}}}
    apply(section, "--diff", status=4)
    apply({"links": {LINK: {**section["links"][LINK], "misspelt": 1}}}, status=1, says="misspelt")
    apply({"links": {LINK: {**section["links"][LINK], "sync.acls": True}}}, "--diff", status=4, says="does not enforce")
    apply(section, says="applied 1 change")
    west.wait("the topic is mirrored", lambda: status(west).get("lag") == 0)
    exported = west.cli.run("apply", "export")
    assert b"topics: {}" in exported and east.bootstrap.encode() in exported
    west.cli.run("apply", "-f", "-", "--prune", stdin=exported, says="the cluster matches")
    links(west, "failover")
    apply(section, says="the cluster matches")
    apply({"links": {}}, status=1, says="--allow-destructive")
    apply({"links": {}}, "--allow-destructive")
    assert west.cli.rows("links", "list") == []


@pytest.mark.slow
def test_console_and_metrics_show_an_unreachable_source(east, west):
    mirror(west, east)
    console = ServicesProcess(west, ["console"]).start().urls["console"]
    west.wait("the link is listed", lambda: b">mirroring<" in request("GET", f"{console}/links").body)
    assert b"/topic?name=orders" in request("GET", f"{console}/link?name={LINK}").body
    assert request("GET", f"{console}/link?name=misspelt").status == 404
    east.node.kill()
    west.wait("the link is failing", lambda: b">failing<" in request("GET", f"{console}/links").body)
    west.wait("the link is stalled", lambda: west.node.metric("link_stalled", link=LINK))


@pytest.mark.slow
def test_switchover_with_tls_and_sasl(new):
    east, west = sides = [new(name).enable_secure_mode() for name in ("east", "west")]
    west.node.engine = "glommio"
    for side in sides:
        side.start("--link-secrets-dir", side.work)
    for side, other in (sides, sides[::-1]):
        other.properties(
            other.user("link", "topic:orders=read,describe-configs", "group:*=describe"), side.work / "peer"
        )
    east.create_topic("orders", 1)
    write(east, "first")
    mirror(west, east, "--secret", "peer")
    west.cli.run(
        "links",
        "failover",
        LINK,
        "-b",
        west.bootstrap,
        "-F",
        east.work / "peer",
        status=1,
        says="CLUSTER_AUTHORIZATION_FAILED",
    )
    links(west, "switchover", "--from-config", west.work / "peer", status=1, says="CLUSTER_AUTHORIZATION_FAILED")
    as_admin = ["--from-config", east.secure / "client.properties"]
    links(west, "switchover", *as_admin, "--timeout", "1s", status=3, says="--reverse-secret")
    write(east, "second")
    links(west, "switchover", *as_admin, "--reverse-secret", "peer")
    write(west, "third")
    wait_for_records(east, "first", "second", "third")


@pytest.mark.slow
def test_status_and_actions_may_exceed_the_longest_protocol_string(new, west):
    names = [f"orders.{number:0240}" for number in range(140)]
    for created in west.admin.create_topics([NewTopic(name, 1) for name in names]).values():
        created.result()
    east = new("east", StableCluster).start()
    mirror(east, west, "--timeout", "120s")
    for side in (east, west):
        assert [row["topic"] for row in links(side, "switchover")] == names


def test_migrate_is_a_link_and_a_dry_run_by_default(east, west):
    migrate = ["migrate", "from-kafka", "--kafka-servers", east.bootstrap, "--topics", "orders"]
    [plan] = west.cli.rows(*migrate, says="(?s)dry run.*add --execute")
    assert (plan["topic"], plan["offsets"]) == ("orders", 1)
    assert west.cli.rows("links", "list") == []

    west.cli.run(*migrate, "--execute", says="tailwater links switchover from-kafka")
    assert [row["link"] for row in west.cli.rows("links", "list")] == ["from-kafka"]
    west.wait("the record is mirrored", lambda: status(west, link="from-kafka").get("lag") == 0)
    wait_for_records(west, "first")
