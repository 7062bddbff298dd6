"""Tests mirroring an Apache Kafka cluster, first with one source broker and then with two."""

import contextlib
import signal
import time
import urllib.request

import pytest
from confluent_kafka import Producer
from confluent_kafka.admin import AclBinding, NewTopic

from system.harness.cluster import TwoShardBroker
from system.harness.deployment import Deployment
from system.harness.waiting import wait_until
from system.mirroring.move import move
from system.mirroring.sides import CONTROLLER, LINK, QUIET, Mirror, Source, tool

pytestmark = pytest.mark.kafka


@pytest.fixture(scope="module")
def source(deploy):
    """The source cluster, with broker 1. The last tests add broker 2."""
    with deploy("source", Deployment) as deployment:
        source = Source(deployment)
        source.up(CONTROLLER, 1)
        yield source


@pytest.fixture
def mirrored(deploy):
    """A context manager for a new `Mirror`, from a name and the arguments of its link."""

    @contextlib.contextmanager
    def create(name, *flags, **options):
        with deploy(name, TwoShardBroker) as broker:
            yield Mirror(broker, *flags, **options)

    return create


@pytest.fixture
def mirror(source, mirrored):
    with mirrored("mirror", "--from", source.address, "--topics", "orders.*", "--groups", ".*") as mirror:
        yield mirror


def write(side, topic, word, count=100, *flags):
    side.run("produce", topic, "--template", word + "{{i}}", "-n", count, *flags)


def first_offset(side, topic):
    return side.rows("topics", "describe", topic)[0]["log_start_offset"]


def configs(side, topic):
    return {row["config"]: row["value"] for row in side.rows("topics", "describe", topic, "--configs")}


def test_topics(source, mirror):
    """The mirror follows topic creation, added partitions, config changes, deletion and re-creation."""
    source.create(NewTopic("other", 1, 1))
    source.create(NewTopic("orders", 2, 1, config={"retention.ms": "7200000"}))
    write(source, "orders", "first")
    mirror.wait_in_sync("orders")
    assert not mirror.status("other") and configs(mirror, "orders")["retention.ms"] == "7200000"
    mirror.run("produce", "orders", "x", status=1, says="POLICY_VIOLATION.*mirror")
    metrics = lambda: urllib.request.urlopen(f"http://{mirror.node.admin}/metrics").read().decode()
    wait_until(
        "the lag metric is 0", lambda: 'tailwater_link_lag_records{link="old",topic="orders"} 0.0\n' in metrics()
    )
    source.run("topics", "add-partitions", "orders", 1)
    source.run("topics", "alter", "orders", "-c", "max.message.bytes=3000000")
    wait_until("the config change is mirrored", lambda: configs(mirror, "orders").get("max.message.bytes") == "3000000")
    write(source, "orders", "third", 100, "-p", 2)
    assert len(mirror.wait_in_sync("orders")) == 3
    mirror.node.kill()
    source.run("topics", "delete", "orders", "-y")
    wait_until("the topic is deleted on the source", lambda: not source.partitions("orders"))
    source.create(NewTopic("orders", 1, 1))
    write(source, "orders", "again", 300)
    mirror.up()
    assert mirror.same_segments(source, "orders") and mirror.text("consume", "orders").count("again") == 300
    source.run("topics", "delete", "orders", "-y")
    wait_until("the topic is deleted on the mirror", lambda: not mirror.status("orders"))


def test_deletions(source, mirror, mirrored):
    """DeleteRecords, retention and compaction are mirrored both by a running mirror and by one started afterwards."""
    names = trimmed, aged, compacted = "orders.trimmed", "orders.aged", "orders.compacted"
    cleans = {
        "cleanup.policy": "compact",
        "segment.ms": "100",
        "min.cleanable.dirty.ratio": "0",
        "min.compaction.lag.ms": "3600000",
    }
    for name, config in zip(names, ({}, {"segment.ms": "100"}, cleans)):
        source.create(NewTopic(name, 1, 1, config=config))
    producer = Producer({"bootstrap.servers": source.address, "transactional.id": "keys", **QUIET})
    producer.init_transactions(120)
    for turn in range(12):
        producer.begin_transaction()
        for name in names:
            for key in range(turn, turn + 20):
                producer.produce(
                    name,
                    None if key % 9 == 0 else b"%d" % turn,
                    b"%d" % key,
                    timestamp=int(time.time() * 1000) - (12 - turn) * 1000,
                )
        producer.flush(60)
        (producer.abort_transaction if turn % 4 == 1 else producer.commit_transaction)(60)
    for name in names:
        mirror.wait_in_sync(name)
    source.run("topics", "trim", trimmed, "--before", 50, "-y")
    source.run("topics", "alter", aged, "-c", "retention.bytes=1000", "-y")
    source.run("topics", "alter", compacted, "-c", "min.compaction.lag.ms=0", "-y")
    wait_until("the source has compacted", lambda: len(source.text("consume", compacted, "-f", "%o ").split()) < 100)
    wait_until(
        "the log start offsets have advanced",
        lambda: first_offset(mirror, trimmed) == 50 and first_offset(mirror, aged) > 0,
    )
    source.run("topics", "alter", compacted, "-c", "min.compaction.lag.ms=3600000")
    mirror.wait_in_sync(compacted)
    mirror.same_segments(source, trimmed, aged)
    with mirrored("second", "--from", source.address, "--topics", ",".join(names)) as second:
        second.same_segments(source, *names)
        for name in names:
            assert second.text("consume", name, "-f", "%o %k %v\n") == source.text("consume", name, "-f", "%o %k %v\n")
        assert not second.status(compacted)["message"]


def test_authorization(source, mirror, mirrored):
    """READ permission is enough to mirror a topic. Missing ACLs, unknown topics and wrong addresses are reported."""
    source.run("users", "add", "reader", stdin=b"only for this test\n")
    for topic, operation in (("readable", "READ"), ("listed", "DESCRIBE"), ("hidden", None), ("misspelt", "READ")):
        if topic != "misspelt":
            source.create(NewTopic(topic, 1, 1))
            write(source, topic, "r")
        if operation:
            acl = AclBinding("TOPIC", topic, "LITERAL", "User:reader", "*", operation, "ALLOW")
            source.admin.create_acls([acl])[acl].result(60)
    login = mirror.work / "login"
    login.write_text(
        "security.protocol=SASL_PLAINTEXT\nsasl.mechanism=SCRAM-SHA-256\nsasl.username=reader\nsasl.password=only for this test\n"
    )
    with mirrored(
        "reader",
        "--from",
        source.sasl_address,
        "--topics",
        "readable,listed,hidden,misspelt",
        "--secret",
        login.name,
        secrets=login.parent,
    ) as reader:
        reader.wait_in_sync("readable", "--from-config", login)
        for topic, words in (
            ("readable", "DESCRIBE_CONFIGS"),
            ("listed", "READ permission"),
            ("hidden", "READ permission"),
            ("misspelt", "does not exist on the source"),
        ):
            reader.wait_for_message(topic, words)
    for number, (address, words) in enumerate(
        (
            (mirror.node.admin, "not a plaintext Kafka listener"),
            ("127.0.0.1:1", "cannot connect to broker"),
            (source.address, "no source topic matches"),
        )
    ):
        with mirrored(f"lost-{number}", "--from", address, "--topics", "none.*") as lost:
            wait_until(words, lambda: words in lost.text("links", "status", LINK))
    mirror.run(
        "links", "create", "other", "--from", source.address, "--topics", "*", status=2, says="to match all names"
    )
    mirror.run("links", "failover", LINK, "--topics", "none", status=1, says="has no topic none")
    source.run("links", "status", LINK, status=1, says="not its source")


def test_encrypted(deploy, mirrored):
    """Mirrors a Tailwater source over SASL_SSL."""
    with deploy("secure-source", TwoShardBroker) as source:
        source.enable_secure_mode().start()
        [login] = source.secure.glob("kcat*")
        write(source.cli, "secret", "s", 5000, "-F", login)
        with mirrored(
            "tls", "--from", source.bootstrap, "--topics", "secret", "--secret", login.name, secrets=login.parent
        ) as own:
            own.wait_in_sync("secret", "--from-config", login)


def test_open_transaction(source, mirror):
    """A switchover refuses an open transaction. A failover aborts it and reports that."""
    source.create(NewTopic("orders.open", 1, 1))
    producer = Producer({"bootstrap.servers": source.address, "transactional.id": "open", **QUIET})
    producer.init_transactions(120)
    producer.begin_transaction()
    producer.produce("orders.open", b"open")
    producer.flush(60)
    source.run("produce", "orders.open", "behind")
    mirror.wait_in_sync("orders.open")
    assert mirror.text("consume", "orders.open") == ""
    mirror.run("links", "switchover", LINK, "--quiet", "100ms", status=1, says="open transaction")
    [at] = mirror.rows("links", "failover", LINK, "--topics", "orders.open", says="missing: 0")
    assert (at["offset"], at["aborted"]) == (2, 1), at
    producer.abort_transaction(60)
    mirror.run("produce", "orders.open", "own")
    assert mirror.text("consume", "orders.open") == "behind\nown\n"


def test_election(source, mirror, mirrored):
    """Kills the source leader so that an unclean election truncates the log, then migrates a Java consumer group."""
    source.up(2)
    topic = "orders.elected"
    source.create(NewTopic(topic, 1, replica_assignment=[[1, 2]], config={"unclean.leader.election.enable": "true"}))
    write(source, topic, "kept")
    source.down(2, signal.SIGTERM)
    write(source, topic, "lost")
    with mirrored("promoted", "--from", source.address, "--topics", topic) as promoted:
        assert mirror.wait_in_sync(topic)[0]["to"] == promoted.wait_in_sync(topic)[0]["to"] == 200
        source.down(1)
        assert promoted.rows("links", "failover", LINK)[0]["offset"] == 200, "promotion works while the source is down"
        with mirror.node.paused():
            source.up(2)
            write(source, topic, "new", 150)
        assert "differs at offset 100" in promoted.text("links", "verify", LINK, "--topics", topic, status=1)
    source.up(1)
    mirror.same_segments(source, topic)
    assert "source log was truncated" in mirror.node.log.read_text()
    group = ["--topic", topic, "--group", "java", "--from-beginning", "--timeout-ms", 120_000]
    read = lambda side, count: tool(
        "org.apache.kafka.tools.consumer.ConsoleConsumer",
        "--bootstrap-server",
        side.address,
        *group,
        "--max-messages",
        count,
    )
    seen = read(source, 120)
    wait_until("the group is mirrored", lambda: "java" in mirror.text("groups", "list"))
    wait_until(
        "the group's offset is mirrored", lambda: [row["lag"] for row in mirror.rows("groups", "lag", "java")] == [130]
    )
    seen += read(mirror, 60)
    mirror.run("links", "switchover", LINK, "--topics", topic)
    write(mirror, topic, "own", 10)
    seen += read(mirror, 80)
    assert seen == mirror.text("consume", topic) and "lost" not in seen, seen


@pytest.mark.timeout(7200)
def test_move(source, mirror, pytestconfig):
    source.up(2)
    print(move(source, mirror, pytestconfig.getoption("records") or 10_000_000))
