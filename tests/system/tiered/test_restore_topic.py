"""`restore --topic`, from the bucket of a broker that keeps running."""

import json

import pytest

from system.harness.cluster import StableCluster
from system.tiered.records import CompactedTopic, Sequence, consume, write_transactions

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("store", ["file"], indirect=True)]


@pytest.fixture
def target(deploy, request):
    """A cluster without a bucket or a key, whose defaults would delete the restored records and replace their timestamps."""
    with deploy(f"{request.node.name}-target", StableCluster) as cluster:
        yield cluster.configure({"log.retention.ms": 60_000, "log.message.timestamp.type": "LogAppendTime"}).start()


@pytest.fixture
def events(deployment):
    """An offloaded topic of an encrypted broker."""
    deployment.key_flags = ["--encryption-key", deployment.generate_key("key")]
    deployment.start_standalone()
    deployment.create_tiered("events", 2)
    sequence = Sequence(deployment.bootstrap, "events", [0, 0])
    sequence.write(3)
    deployment.wait_until_offloaded("events")
    return sequence


def restore(deployment, topic, *flags, **expected):
    output = deployment.cli.text(
        "restore", deployment.url, "--topic", topic, "--json", *deployment.key_flags, *flags, **expected
    )
    return output and json.loads(output)["partitions"]


def overrides(cluster, topic):
    return {
        row["config"]: row["value"]
        for row in json.loads(cluster.command("topics", "describe", topic, "--configs", "--format", "json"))
    }


def test_into_another_cluster(deployment, events, target):
    table, into = CompactedTopic(deployment, "table"), ["-b", target.bootstrap]
    table.write(30)
    deployment.wait(
        "the table is backed up",
        lambda: deployment.restore("unused", "--dry-run").get("table", [{}])[0].get("end_offset") == 30,
    )
    planned = restore(deployment, "table", *into, "--dry-run")
    assert planned[0]["last_offset"] == 29 and not target.nodes[1].partitions("table")
    restore(deployment, "table", *into)
    table.check(target.bootstrap)
    target.wait("the timestamp type is reset", lambda: "message.timestamp.type" not in overrides(target, "table"))
    assert {"cleanup.policy": "compact", "retention.ms": "604800000"}.items() <= overrides(target, "table").items()
    assert len(target.nodes[1].partitions("table")["table", 0]["replica_nodes"]) == 3
    restore(deployment, "table", *into, status=1, says="is not empty")

    restore(deployment, "events", *into, status=1, says="first create it with 2 partitions")
    target.command("topics", "create", "stamped", "-p", 2)
    target.command(
        "topics", "create", "events", "-p", 2, "-c", "retention.ms=-1", "-c", "message.timestamp.type=CreateTime"
    )
    target.wait("all nodes know the topics", lambda: all(node.partitions("events") for node in target.running()))
    restore(deployment, "events", *into, "--as", "stamped", status=1, says="would replace the timestamps")
    assert [(row["records"], row["same_offsets"]) for row in restore(deployment, "events", *into)] == [
        (end, True) for end in events.ends
    ]
    copy = Sequence(target.bootstrap, "events", events.ends)
    copy.write(0.1)
    copy.check()

    events.write(1)
    deployment.wait_until_offloaded("events")
    deployment.verify()


def test_into_its_own_cluster_under_another_name(deployment, events):
    deployment.create_diskless("payments", 1)
    _, committed = write_transactions(deployment)
    assert deployment.wait("the last marker is stored", lambda: deployment.offsets("payments", -1) == [144])
    [row] = restore(deployment, "payments", "--as", "copy", "-b", deployment.bootstrap)
    assert (row["records"], row["same_offsets"]) == (len(committed), False)
    assert [it.key() for it in consume(deployment.bootstrap, "copy", [0], "read_uncommitted")] == committed
    assert overrides(deployment, "copy")["storage.mode"] == "diskless"


def test_at_the_same_offsets_through_a_link(deployment, events, target):
    deployment.command("topics", "trim", "events", "--before", 7, "--execute")
    deployment.command("groups", "reset", "billing", "--topic", "events", "--to", 9, "--execute")

    def is_backed_up():
        topics = deployment.restore("unused", "--dry-run")
        return all(it["start_offset"] == 7 for it in topics["events"]) and any(
            it["end_offset"] for it in topics.get("__consumer_offsets", ())
        )

    deployment.wait("the bucket has the changes", is_backed_up)
    broker = deployment.add(2)
    restore(deployment, "events", "--data-dir", broker.data, "--node-id", 2)
    broker.start_and_wait()
    target.command("links", "create", "restored", "--from", broker.address, "--topics", "events")
    target.wait("the topic is mirrored", lambda: target.nodes[1].partitions("events"))
    target.command("links", "switchover", "restored", "--one-way")
    events.check([7, 7], target.bootstrap)
    assert [
        row["committed_offset"] for row in json.loads(target.command("groups", "lag", "billing", "--format", "json"))
    ] == [9, 9]


def test_warns_of_records_beyond_the_retention(deployment, events):
    deployment.create("short", 2, {"retention.ms": 60_000})
    restore(
        deployment,
        "events",
        "--as",
        "short",
        "-b",
        deployment.bootstrap,
        says=f"will delete {sum(events.ends)} restored records",
    )


def test_checks_alter_configs_before_it_creates_the_topic(deployment):
    deployment.configure(
        {
            "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
            "allow.everyone.if.no.acl.found": "true",
        }
    )
    node = deployment.start_standalone()
    deployment.create_diskless("events", 1)
    deployment.command("produce", "events", stdin="record\n")
    for operation in ("create", "write"):
        deployment.command("acls", "allow", "ANONYMOUS", operation, "topic:copy")
    into = ["--as", "copy", "-b", deployment.bootstrap]
    for flags in (["--dry-run"], []):
        restore(deployment, "events", *into, *flags, status=1, says="nothing was restored")
    assert not node.partitions("copy")
    deployment.command("acls", "allow", "ANONYMOUS", "alter-configs", "topic:copy")
    assert restore(deployment, "events", *into)[0]["records"] == 1


def test_backup_that_exceeds_the_partition_limit(deployment):
    deployment.start_standalone()
    deployment.create_tiered("events", 1)
    sequence = Sequence(deployment.bootstrap, "events", [0])
    sequence.write(3)
    deployment.command("configs", "set", "--topic", "events", "max.partition.bytes=1000")
    # A backup that has this topic also has the limit.
    deployment.create_tiered("later", 1)
    deployment.wait_until_offloaded("events")
    deployment.wait("the limit is backed up", lambda: "later" in deployment.restore("unused", "--dry-run"))
    assert [
        it["records"] for it in restore(deployment, "events", "--as", "copy", "-b", deployment.bootstrap)
    ] == sequence.ends
    assert overrides(deployment, "copy")["max.partition.bytes"] == "1000"
    deployment.create("small", 1, {"max.partition.bytes": 1000, "retention.ms": -1})
    restore(deployment, "events", "--as", "small", "-b", deployment.bootstrap, status=1, says="max.partition.bytes")
