"""Share groups on one broker: deliveries, dead letters, and the kinds of topics. Each group has the name of its topic."""

import contextlib
import itertools
import os
import signal
import time

import pytest
from confluent_kafka import ShareConsumer

from system.harness import protocol
from system.harness.cluster import StableCluster
from system.harness.node import APIS, Login
from system.tiered.tiered_cluster import TieredCluster

DEAD_LETTER_TOPIC = "errors.deadletterqueue.topic.name"
COPY = "errors.deadletterqueue.copy.record.enable=true"
ENABLE = "errors.deadletterqueue.group.enable=true"
AUTO_CREATE = "errors.deadletterqueue.auto.create.topics.enable"


@pytest.fixture(scope="module")
def broker(unstarted_broker):
    settings = {
        "group.share.max.share.sessions": 20,
        "group.share.min.record.lock.duration.ms": 1000,
        "log.retention.check.interval.ms": 200,
        "log.cleaner.backoff.ms": 200,
    }
    return unstarted_broker.enable_acls().configure(settings).start()


def queue(broker, values, *configs, topic_configs=None):
    topic = broker.topic(configs=topic_configs)
    broker.cli.run("configs", "set", "--group", topic, "share.auto.offset.reset=earliest", *configs)
    broker.produce(topic, values)
    return topic


def take(broker, topic, count, *flags):
    return broker.cli.text("consume", topic, "--share-group", topic, "--follow", "-n", count, *flags).split()


def status(broker, topic):
    return broker.cli.rows("groups", "describe", topic)[0]


def wait_until_finished(broker, topic):
    broker.wait("the group has no lag", lambda: status(broker, topic)["lag"] == 0)


def wait_for_error(broker, topic, text):
    broker.wait(f"the status says {text}", lambda: text in (status(broker, topic)["error"] or ""))


def test_accepted_records_return_only_after_a_reset(broker):
    topic = queue(broker, "abcd")
    assert take(broker, topic, 2) == ["a", "b"]
    assert take(broker, topic, 1, "--release") == ["c"]
    broker.restart()
    assert take(broker, topic, 2) == ["c", "d"]
    assert status(broker, topic).items() >= {"start_offset": 4, "lag": 0, "in_flight": 0, "redeliveries": 1}.items()
    broker.cli.run("groups", "reset", topic, "--to", "start", "--yes")
    assert take(broker, topic, 1) == ["a"]
    broker.wait("the metric has the lag", lambda: broker.node.metric("share_lag_records", group=topic) == 3)
    broker.cli.run("groups", "delete", topic, "--yes")
    assert take(broker, topic, 4) == list("abcd")


def test_an_expired_lock_frees_its_record(broker):
    topic = queue(broker, "a", "share.record.lock.duration.ms=1000")
    with ShareConsumer(
        {"bootstrap.servers": broker.bootstrap, "group.id": topic, "share.acknowledgement.mode": "explicit"}
    ) as stuck:
        stuck.subscribe([topic])
        broker.wait("a member holds the record", lambda: len(stuck.poll(1)))
        assert take(broker, topic, 1) == ["a"]


def test_dead_letters_have_their_origin_and_can_be_replayed(broker):
    target = broker.dead_letter_topic()
    topic = queue(broker, "ab", f"{DEAD_LETTER_TOPIC}={target}", COPY, "share.delivery.count.limit=2")
    assert [take(broker, topic, 1, flag) for flag in ("--reject", "--release", "--release")] == [["a"], ["b"], ["b"]]
    wait_until_finished(broker, topic)
    letters = {
        it.value(): {key.removeprefix("__dlq.errors."): value.decode() for key, value in it.headers()}
        for it in broker.consume(target)
    }
    origin = {"topic": topic, "partition": "0", "group": topic}
    assert letters == {
        b"a": {**origin, "offset": "0", "delivery.count": "1", "message": "rejected by a consumer"},
        b"b": {**origin, "offset": "1", "delivery.count": "2", "message": "delivery limit reached"},
    }
    broker.cli.run("dlq", "replay", target, "--origin", topic)
    assert take(broker, topic, 2) == ["a", "b"]


def test_a_record_waits_for_its_dead_letter_topic(broker):
    target = broker.dead_letter_topic()
    topic = queue(broker, "ab", f"{DEAD_LETTER_TOPIC}={target}", COPY)
    broker.delete_topic(target)
    assert take(broker, topic, 1, "--reject") + take(broker, topic, 1) == ["a", "b"]
    broker.restart()
    wait_for_error(broker, topic, target)
    assert status(broker, topic).items() >= {"start_offset": 0, "pending_dead_letters": 1}.items()
    broker.dead_letter_topic(name=target)
    wait_until_finished(broker, topic)
    assert [it.value() for it in broker.consume(target)] == [b"a"]


def test_a_refused_dead_letter_does_not_hold_up_others(broker):
    target = broker.dead_letter_topic(configs={"max.message.bytes": "5000"})
    topic = queue(
        broker,
        [os.urandom(9000).hex(), *"a" * 300],
        f"{DEAD_LETTER_TOPIC}={target}",
        COPY,
        "share.partition.max.record.locks=100",
    )
    take(broker, topic, 301, "--reject")
    broker.wait("only the large record is left", lambda: status(broker, topic)["lag"] == 1)
    assert "offset 0" in status(broker, topic)["error"]
    broker.cli.run("configs", "unset", "--topic", target, "max.message.bytes")
    wait_until_finished(broker, topic)
    assert len(broker.consume(target)) == 301


@pytest.mark.parametrize("is_anonymous", [False, True])
def test_one_user_cannot_take_all_sessions(broker, is_anonymous):
    address = broker.bootstrap if is_anonymous else broker.sasl_bootstrap
    with contextlib.closing(protocol.Connection(address, APIS, source_address=("127.0.0.9", 0))) as connection:
        if not is_anonymous:
            Login(*broker.root.split(":")).authenticate(connection)
        codes = [connection.call(78, 2, {"group_id": "idle", "member_id": str(n)})["error_code"] for n in range(21)]
        assert codes == [0] * 20 + [133]
        assert take(broker, queue(broker, "a"), 1) == ["a"]


@pytest.mark.parametrize("epoch_step", [0, 1], ids=["restarted", "continued"])
def test_a_session_sees_a_reset(broker, epoch_step):
    topic = queue(broker, "a")
    take(broker, topic, 1)
    topics = [
        {"topic_id": it["topic_id"], "partitions": [{}]}
        for it in broker.node.metadata()["topics"]
        if it["name"] == topic
    ]
    request = {"group_id": topic, "member_id": "a", "max_wait_ms": 300, "max_records": 1, "topics": topics}
    with contextlib.closing(protocol.Connection(broker.bootstrap, APIS)) as connection:
        responses = (
            connection.call(78, 2, {**request, "share_session_epoch": epoch})
            for epoch in itertools.count(0, epoch_step)
        )
        next(responses)
        broker.cli.run("groups", "reset", topic, "--to", "start", "--yes")
        broker.wait("the record returns", lambda: next(responses)["responses"][0]["partitions"][0]["acquired_records"])


@pytest.mark.parametrize("flag", ["--share-group", "--group"])
def test_a_terminated_member_leaves_its_group(broker, flag):
    topic = queue(broker, "a")
    with broker.cli.start("consume", topic, flag, topic, "--from-beginning", "--follow") as member:
        try:
            assert member.stdout.readline() == b"a\n"
            broker.cli.run("groups", "delete", topic, "--yes", status=1, says="stop them first")
        finally:
            member.terminate()
    assert member.returncode == -signal.SIGTERM
    assert status(broker, topic).items() >= {"state": "Empty", "lag": 0}.items()


def test_dead_letters_wait_for_a_topic_with_the_prefix_that_has_opted_in(broker):
    topic = queue(broker, "a")
    setting = ["configs", "set", "--group", topic]
    unprefixed, target = broker.dead_letter_topic(name=f"{topic}-dlq"), f"dlq.{topic}"
    broker.cli.run(*setting, f"{DEAD_LETTER_TOPIC}={unprefixed}", COPY, says="starts with `dlq.`")
    take(broker, topic, 1, "--reject")
    wait_for_error(broker, topic, "starts with `dlq.`")

    broker.cli.run(*setting, f"{DEAD_LETTER_TOPIC}={target}", says=f"topics create {target} -c {ENABLE}")
    wait_for_error(broker, topic, "does not exist")
    broker.topic(name=target)
    broker.cli.run(*setting, f"{DEAD_LETTER_TOPIC}={target}", says=f"configs set --topic {target} {ENABLE}")
    wait_for_error(broker, topic, "must have the configuration")
    assert broker.consume(unprefixed) == broker.consume(target) == []

    broker.cli.run("configs", "set", "--topic", target, ENABLE)
    wait_until_finished(broker, topic)
    broker.cli.run("dlq", "replay", target)
    assert take(broker, topic, 1) == ["a"]


def test_replay_asks_for_the_origin_if_the_name_implies_a_missing_topic(broker):
    target = broker.topic(name="dlq.named-after-a-group")
    broker.cli.run("dlq", "replay", target, status=1, says="name their topic with --origin")


def test_a_dead_letter_topic_is_created_only_if_its_owner_may(broker):
    topic = queue(broker, "a")
    target = f"dlq.{topic}"
    user = broker.user("creator", f"group:{topic}=all", f"topic:{topic}=read", f"topic:{target}=write")
    login = ["-b", broker.sasl_bootstrap, "-F", broker.properties(user)]
    broker.cli.run("configs", "set", "--group", topic, f"{DEAD_LETTER_TOPIC}={target}", *login)
    broker.cli.run("configs", "set", f"{AUTO_CREATE}=true")
    try:
        take(broker, topic, 1, "--reject")
        wait_for_error(broker, topic, f"must be allowed to create {target}")
        broker.cli.run("acls", "allow", "creator", "create", f"topic:{target}")
        wait_until_finished(broker, topic)
    finally:
        broker.cli.run("configs", "unset", AUTO_CREATE)
    assert [it.value() for it in broker.consume(target)] == [None]
    assert [row["topic"] for row in broker.cli.rows("topics", "list", "--owner", "creator")] == [target]


def test_a_services_topic_cannot_take_dead_letters(broker):
    setting = f"{DEAD_LETTER_TOPIC}=_tailwater-state-job"
    broker.cli.run("configs", "set", "--group", "forger", setting, status=1, says="does not start with _")


def test_the_command_acquires_only_what_it_prints(deploy):
    with deploy("queue-cluster", StableCluster) as cluster:
        cluster.start().cli.run("configs", "set", "--group", "jobs", "share.auto.offset.reset=earliest")
        cluster.create_topic("jobs", 3)
        for partition in range(3):
            cluster.produce("jobs", "abc", partition=partition)
        assert sorted(value for _ in range(9) for value in take(cluster, "jobs", 1)) == list("aaabbbccc")
        assert [row["redeliveries"] for row in cluster.cli.rows("groups", "describe", "jobs")] == [0] * 3


def test_a_slow_member_reads_all_partitions_of_a_leader(deploy):
    with deploy("queue-turns", StableCluster) as cluster:
        cluster.start().cli.run("configs", "set", "--group", "jobs", "share.auto.offset.reset=earliest")
        unread, node = {0, 1}, cluster.running()[0]
        assignments = [{"partition_index": index, "broker_ids": [1, 2, 3]} for index in unread]
        topic = {"name": "jobs", "num_partitions": -1, "replication_factor": -1, "assignments": assignments}
        assert node.call(19, 5, {"topics": [topic], "timeout_ms": 60_000})["topics"][0]["error_code"] == 0
        cluster.wait("all nodes know the topic", lambda: all(it.partitions("jobs") for it in cluster.running()))
        for partition in [*unread] * 10:
            cluster.produce("jobs", "a", partition=partition)
        with ShareConsumer(
            {"bootstrap.servers": cluster.bootstrap, "group.id": "jobs", "max.poll.records": 1}
        ) as member:
            member.subscribe(["jobs"])
            for _ in range(5):
                unread -= {*cluster.wait("a record arrives", lambda: [it.partition() for it in member.poll(1)])}
                # This outlasts the leader's lease.
                time.sleep(1.3)
        assert not unread


def test_a_topic_cannot_take_its_own_dead_letters(broker):
    topic = queue(broker, "ab")
    broker.cli.run(
        "consume", topic, "--share-group", topic, "--follow", "-n", 1, "--reject", says="rejected records are skipped"
    )
    broker.cli.run("configs", "set", "--group", topic, f"{DEAD_LETTER_TOPIC}={topic}")
    take(broker, topic, 1, "--reject")
    wait_for_error(broker, topic, "would fail again")
    broker.cli.run("check", "lag", topic, status=2)
    broker.cli.run("groups", "delete", topic, "--yes", says="1 pending dead letter")


def test_dead_letters_need_their_owners_permissions(broker):
    topic, target = queue(broker, "a"), broker.dead_letter_topic()
    login = ["-b", broker.sasl_bootstrap, "-F", broker.properties(broker.user("operator", f"group:{topic}=all"))]
    setting = ["configs", "set", "--group", topic, f"{DEAD_LETTER_TOPIC}={target}", *login]
    broker.cli.run(*setting, status=1, says=target)
    broker.cli.run("acls", "allow", "operator", "write", f"topic:{target}")
    # The group has no topics yet.
    broker.cli.run(*setting)
    take(broker, topic, 1, "--reject")
    wait_for_error(broker, topic, "User:operator")
    assert broker.consume(target) == []
    broker.cli.run(*setting, status=1, says="read")
    broker.cli.run(
        "configs", "unset", "--group", topic, "errors.deadletterqueue.copy.record.enable", *login, status=1, says="read"
    )
    broker.cli.run("acls", "allow", "operator", "read", f"topic:{topic}")
    wait_until_finished(broker, topic)


def test_read_committed_skips_aborted_records(broker):
    topic = queue(broker, [], "share.isolation.level=read_committed")
    producer = broker.producer({"transactional.id": topic})
    producer.init_transactions()
    for value, end in (("aborted", producer.abort_transaction), ("committed", producer.commit_transaction)):
        producer.begin_transaction()
        producer.produce(topic, value)
        producer.flush()
        end()
    assert take(broker, topic, 1) == ["committed"]
    assert broker.cli.text("consume", topic, "--share-group", topic) == ""
    wait_until_finished(broker, topic)


def test_compacted_and_deleted_records_are_skipped(broker):
    configs = {
        "cleanup.policy": "compact,delete",
        "segment.ms": "200",
        "max.compaction.lag.ms": "200",
        "min.cleanable.dirty.ratio": "0",
    }
    topic = queue(
        broker, [("first", "a"), ("second", "b"), *(("key", str(n)) for n in range(5000))], topic_configs=configs
    )
    assert take(broker, topic, 1, "--release") == ["a"]

    def is_compacted():
        # Only an append rolls the segment.
        broker.produce(topic, [("last", "z")])
        return broker.consume(topic)[2].value() == b"4999"

    broker.wait("the topic is compacted", is_compacted)
    broker.delete_records(topic, 1)
    assert take(broker, topic, 2) == ["b", "4999"]
    broker.nodes[1].wait_for_log("deleted before the share group")
    assert status(broker, topic)["start_offset"] >= 5002


@pytest.mark.parametrize("store", ["file"], indirect=True)
@pytest.mark.parametrize("engine", ["uring", "glommio", "epoll"])
def test_offloaded_records_are_delivered_and_copied(deploy, store, engine):
    with deploy(f"queue-{engine}", TieredCluster, store) as broker:
        broker.start_standalone(engine)
        target, values = broker.dead_letter_topic(), [f"{n:01000}" for n in range(3000)]
        tiered = {"remote.storage.enable": "true", "local.retention.ms": "1", "segment.bytes": str(1 << 20)}
        topic = queue(broker, values, f"{DEAD_LETTER_TOPIC}={target}", COPY, topic_configs=tiered)
        broker.wait_until_offloaded(topic)
        assert take(broker, topic, len(values), "--reject") == values
        wait_until_finished(broker, topic)
        assert [it.value().decode() for it in broker.consume(target)] == values
