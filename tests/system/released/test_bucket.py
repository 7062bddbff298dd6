"""A bucket with tiered and diskless topics, together with its broker's directory and alone."""

import shutil

from system.released.brokers import Broker, produce, records
from system.released.clock import START_MS
from system.released.kafka_state import TOPIC, cluster_state, commit_offset, committed_offsets, configs
from system.released.release import ROOT
from system.tiered.tiered_cluster import EARLIEST_LOCAL, LATEST

BUCKET = ROOT / "bucket"
URL = f"file://{BUCKET}"
TOPICS = ("tiered", "diskless", "journaled", "compacted")


def start(release):
    intervals = ["--remote-task-interval=200ms", "--remote-backup-interval=1s"]
    broker = release.deploy(Broker, 1, 2).enable_acls().configure({"log.retention.check.interval.ms": 200})
    return broker.start("--remote-storage", URL, *intervals)


def wait_until_offloaded(broker, topic):
    def offset(timestamp):
        return broker.node.list_offset(topic, 0, timestamp)

    broker.wait(f"{topic} has no local records", lambda: offset(EARLIEST_LOCAL) == offset(LATEST))


def read(broker):
    return {
        **{topic: records(broker, topic) for topic in TOPICS},
        "configs": [configs(broker, TOPIC, topic) for topic in TOPICS],
        "offset by time": broker.node.list_offset("tiered", 0, START_MS + 1),
        "offsets": committed_offsets(broker, "readers"),
        "cluster": cluster_state(broker),
    }


def write(release):
    BUCKET.mkdir()
    broker = start(release)
    broker.node.stop()
    broker.node.start_and_wait("--remote-roll-interval=1s")

    # Two topics end up in segments of the bucket.
    broker.topic(configs={"remote.storage.enable": "true", "local.retention.ms": "1"}, name="tiered")
    diskless = ["--storage-mode", "diskless"]
    broker.cli.run("topics", "create", "diskless", "-p", 1, *diskless, "-c", "local.retention.ms=1")
    for topic in ("tiered", "diskless"):
        produce(broker, topic, [(f"key {number}", f"{topic} {number}") for number in range(3)], headers=[("h", b"1")])
        wait_until_offloaded(broker, topic)

        producer = broker.producer({"transactional.id": topic})
        producer.init_transactions(60)
        for outcome, end in (("aborted", producer.abort_transaction), ("committed", producer.commit_transaction)):
            producer.begin_transaction()
            producer.produce(topic, outcome, timestamp=START_MS + 1000)
            assert producer.flush(60) == 0
            end(60)
        wait_until_offloaded(broker, topic)

    # With the default roll interval, the records of another one stay in journals.
    broker.node.stop()
    broker.start()
    broker.cli.run("topics", "create", "journaled", "-p", 2, *diskless)
    broker.cli.run("users", "add", "alice", stdin=b"a password of the released data")
    broker.cli.run("acls", "allow", "alice", "read", "topic:tiered")
    for partition in range(2):
        produce(broker, "journaled", ["first", "second"], partition=partition)
    broker.topic(configs={"cleanup.policy": "compact"}, name="compacted")
    produce(broker, "compacted", [("a", "1"), ("b", "2")])
    commit_offset(broker, "readers", "tiered", 2)

    def is_backed_up():
        partitions = broker.cli.rows("restore", URL, "--dry-run")["partitions"]
        return {"compacted", "__consumer_offsets"} <= {each["topic"] for each in partitions if each["end_offset"]}

    broker.wait("the snapshots are in the bucket", is_backed_up)
    assert "only in journals" in broker.cli.text("verify", URL)
    release.eventually("stored", lambda: read(broker))


def check_and_continue(release):
    broker = start(release)
    release.same("stored", read(broker))

    for topic in TOPICS:
        produce(broker, topic, [("c", "continued")], partition=0)
    broker.node.stop()
    broker.start("--remote-roll-interval=1s")
    wait_until_offloaded(broker, "tiered")
    release.same("continued", read(broker))
    broker.node.stop()
    broker.cli.run("verify", URL)


def test_broker_with_its_bucket(release):
    release.open("bucket", write)
    check_and_continue(release)


def test_restore_from_the_bucket_alone(release):
    release.open("bucket", write)
    lost = release.deploy(Broker)
    shutil.rmtree(lost.node.data)
    lost.cli.run("restore", URL, "--data-dir", lost.node.data, "--node-id", 1)
    check_and_continue(release)
