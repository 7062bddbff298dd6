"""Deleted records leave all local files: the segments, the WAL and the staging buffers."""

import subprocess

import pytest

from system.harness.cluster import StableCluster, TwoShardBroker
from system.harness.deployment import unique


def files_with(deployment, text):
    """Returns the files in the nodes' data directories that contain the text."""
    directories = [node.data for node in deployment.nodes.values()]
    found = subprocess.run(["grep", "-rlsF", text, *directories], capture_output=True, text=True, check=False)
    return found.stdout.split()


def write_secret(deployment, topic):
    """Writes a unique text, once through the staging buffer and once without, and returns it."""
    secret = unique("secret")
    for acks in ("1", "all"):
        producer = deployment.producer({"enable.idempotence": False, "acks": acks})
        producer.produce(topic, secret, "key")
        assert producer.flush(60) == 0
    assert any(path.endswith(".wal") for path in files_with(deployment, secret))
    return secret


def wait_until_erased(deployment, secrets):
    for cause, secret in secrets.items():
        deployment.wait(
            f"no file has the record after {cause}", lambda secret=secret: not files_with(deployment, secret)
        )


@pytest.mark.parametrize("kind", [TwoShardBroker, StableCluster])
def test_deleted_records_leave_all_files(deploy, kind):
    with deploy("erasure", kind) as deployment:
        deployment.configure({"log.retention.check.interval.ms": 500}).start()
        kept = deployment.topic()
        kept_secret = write_secret(deployment, kept)

        deleted, purged = deployment.topic(), deployment.topic()
        expiring = deployment.topic(configs={"retention.ms": "3000"})
        secrets = {
            "the topic's deletion": write_secret(deployment, deleted),
            "DeleteRecords": write_secret(deployment, purged),
            "retention": write_secret(deployment, expiring),
        }
        deployment.delete_topic(deleted)
        deployment.delete_records(purged, 2)
        wait_until_erased(deployment, secrets)

        for node in deployment.nodes.values():
            node.kill()
        for node in deployment.nodes.values():
            node.start()
        deployment.wait_until_replicated()
        assert [message.value().decode() for message in deployment.consume(kept)] == [kept_secret] * 2


def test_restart_with_fewer_shards_completes_the_erasure(deploy):
    with deploy("erasure", TwoShardBroker) as broker:
        broker.start()
        topics = [broker.topic() for _ in range(4)]
        secrets = {topic: write_secret(broker, topic) for topic in topics}
        for topic in topics:
            broker.delete_topic(topic)

        broker.node.shards = 1
        broker.restart()
        wait_until_erased(broker, secrets)
