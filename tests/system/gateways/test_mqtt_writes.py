"""MQTT while partitions are unavailable or deleted, fencing, and the deletion of retained messages."""

import contextlib
import select
from collections import Counter

import pytest
from confluent_kafka import Consumer, TopicPartition

from system.gateways.mqtt_client import PUBLISH, will
from system.gateways.mqtt_gateway import PERSISTENT, QUOTA, UNSPECIFIED, Gateway, closing_reason, payloads_before
from system.gateways.redis_support import RedisGateway
from system.harness.deployment import unique

STATE = "_tailwater_mqtt"
# These tests reach a partition through a name.
BY_NAME = "--mqtt-partition-by=name"
any_broker = pytest.mark.brokers("standalone", "kafka")


@pytest.fixture
def topic():
    return unique("routed")


@pytest.fixture
def gateway(broker, topic):
    gateway = Gateway(broker, f"--services-routes=kept=kept,#={topic}", "--mqtt-state-memory=200KiB", BY_NAME).start()
    yield gateway
    gateway.stop()


def retained(gateway, name):
    client = gateway.subscriber(name)
    client.publish(name, b"end", 1)
    payloads = payloads_before(client, b"end")
    client.disconnect()
    return payloads


def last_state(broker, text):
    return [it for it in broker.consume(STATE) if text.encode() in it.key()][-1]


@contextlib.contextmanager
def uncommitted(broker, record):
    """Repeats a record of the state topic in a transaction. Until the end of the block, no gateway applies it or later ones."""
    producer = broker.producer({"transactional.id": unique("open")})
    producer.init_transactions()
    producer.begin_transaction()
    producer.produce(STATE, record.value(), record.key())
    producer.flush()
    try:
        yield
    finally:
        producer.commit_transaction()


@any_broker
@pytest.mark.parametrize("qos", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_publish_recreates_a_deleted_topic_with_fewer_partitions(broker, gateway, topic, qos):
    def publish_all(payload):
        client = gateway.connect(**PERSISTENT)
        client.send(*(client.encode.publish(f"name/{id}", payload, qos, id=id) for id in range(1, 17)))
        assert [client.receive().reason for _ in range(16)] == [0] * 16

    broker.topic(3, name=topic)
    publish_all(b"old")
    broker.delete_topic(topic)
    publish_all(b"new")
    assert [it.value() for it in broker.wait("the records are committed", lambda: broker.consume(topic))] == [
        b"new"
    ] * 16


@any_broker
@pytest.mark.slow
@pytest.mark.parametrize("is_recreated", [False, True])
def test_retained_messages_are_deleted_with_their_topic(broker, gateway, topic, is_recreated):
    client, old, new = gateway.connect(), unique("old"), unique("new")
    for name in ["kept", old]:
        client.publish(name, b"1", 1, retain=True)
    broker.delete_topic(topic)
    if is_recreated:
        broker.topic(name=topic)
        client.publish(new, b"2", 1, retain=True)
        assert retained(gateway, old) == []
    broker.wait("the message is deleted", lambda: last_state(broker, old).value() is None)
    assert (topic in broker.admin.list_topics(timeout=60).topics) == is_recreated
    assert [retained(gateway, name) for name in ["kept", old, new]] == [[b"1"], [], [b"2"] * is_recreated]


@any_broker
@pytest.mark.slow
def test_expired_retained_message_frees_its_quota(broker, gateway):
    def publish(name, **options):
        return client.publish(name, bytes(60_000), 1, retain=True, **options).reason

    client = gateway.connect()
    assert publish("expires", message_expiry=1) == 0
    client.subscribe("waits-for-the-state")
    broker.wait("the quota is free", lambda: publish("lasts", message_expiry=3600) == 0)
    assert retained(gateway, "lasts") and publish("exceeds") == QUOTA
    assert last_state(broker, "expires").value() is None


@any_broker
@pytest.mark.slow
def test_expiry_spares_a_message_that_replaces_the_expired_one(broker, gateway, cleanup):
    client, name = gateway.connect(), unique("replaced")
    client.publish(name, b"new", 1, retain=True)
    client.subscribe("waits-for-the-state")
    new = last_state(broker, name)
    reader = Consumer(
        {
            "bootstrap.servers": broker.bootstrap,
            "group.id": "unused",
            "enable.auto.commit": False,
            "isolation.level": "read_uncommitted",
        }
    )
    cleanup.callback(reader.close)
    reader.assign([TopicPartition(STATE, 0, new.offset())])
    client.publish(name, b"old", 1, retain=True, message_expiry=4)
    with uncommitted(broker, new):
        broker.wait(
            "a tombstone is written",
            lambda: any((it.key(), it.value()) == (new.key(), None) for it in reader.consume(100, 0.1)),
        )
    assert retained(gateway, name) == [b"new"]


@any_broker
@pytest.mark.slow
def test_nothing_commits_behind_a_fence_that_is_not_applied_yet(broker, gateway, topic):
    client = gateway.connect(**PERSISTENT)
    client.publish("a", b"before", 2)
    start = last_state(broker, client.client_id).offset()
    heartbeat, *_ = broker.wait(
        "there is a heartbeat",
        lambda: [it for it in broker.consume(STATE) if it.offset() > start and b"Heartbeat" in it.key()],
    )
    with uncommitted(broker, heartbeat):
        broker.produce(STATE, [(heartbeat.key().replace(b"\x69Heartbeat", b"\x65Fence"), heartbeat.value())])
        client.send(client.encode.publish("a", b"fenced", 2))
        assert client.receive().reason == UNSPECIFIED
    assert [it.value() for it in broker.consume(topic)] == [b"before"]


@contextlib.contextmanager
def killed(node):
    node.kill()
    yield
    node.start()


def name_in_each_partition(cluster, client):
    for number in range(16):
        client.publish(f"name/{number}", b"probe", 1)
    return [cluster.consume("messages", index)[0].key().decode() for index in range(3)]


def exchange_messages(gateway, name):
    client = gateway.subscriber(name, qos=2, **PERSISTENT)
    for qos in range(3):
        client.publish(name, b"%d" % qos, qos)
        assert client.message().payload == b"%d" % qos
    client.disconnect()
    gateway.resume(client).disconnect(session_expiry=0)


@pytest.mark.slow
@pytest.mark.parametrize("outage", [killed, lambda node: node.paused()], ids=["killed", "paused"])
def test_unavailable_partition_affects_only_its_publishers(cluster, outage):
    def publish_to_unavailable():
        clients = [first.connect(**PERSISTENT) for _ in range(2)]
        for qos, client in enumerate(clients, 1):
            client.send(client.encode.publish(unavailable, b"stuck %d" % qos, qos))
        return clients

    def written():
        return Counter(it.value() for it in cluster.consume("messages", index))

    cluster.start().create_topic("messages", 3, 1)
    first, second = gateways = [Gateway(cluster, BY_NAME).start() for _ in range(2)]
    names = name_in_each_partition(cluster, first.connect())
    leaders = [cluster.leader("messages", index) for index in range(3)]
    victim = cluster.others(cluster.leader(STATE, 0))[0]
    index = leaders.index(victim)
    unavailable, healthy = names[index], names[index - 1]
    first.subscriber(unavailable, qos=0)
    observer, early = second.subscriber("#", qos=0), first.connect(**PERSISTENT)
    early.publish(unavailable, b"before", 2)
    with outage(victim):
        # The partition still has its leader, so this transaction stalls, and its ID stays blocked.
        early.send(early.encode.publish(unavailable, b"once", 2, id=7))
        assert closing_reason(early) == UNSPECIFIED
        for gateway in gateways:
            exchange_messages(gateway, healthy)
        stuck = publish_to_unavailable()
        for gateway in gateways:
            exchange_messages(gateway, healthy)
        assert select.select([it.socket for it in stuck], [], [], 0)[0] == [], "the others have not waited for these"
        assert [closing_reason(it) for it in stuck] == [UNSPECIFIED] * 2
        # These are more wills than a gateway attempts at once.
        for _ in range(520):
            first.connect(will=will(unavailable, b"late"))
        first.connect("last", will=will(healthy, b"will", will_delay=1), **PERSISTENT)
        first.kill()
        assert b"once" not in payloads_before(observer, b"will")
    second.resume(early).publish(unavailable, b"once", 2, id=7, dup=True)
    cluster.wait("all are committed", lambda: (counts := written())[b"late"] >= 520 and counts[b"once"])
    counts = written()
    # The unacknowledged QoS 1 message is not checked: a paused node finds it in its socket.
    assert [counts[it] for it in [b"before", b"once", b"stuck 2", b"late"]] == [1, 1, 0, 520]


@pytest.mark.slow
@pytest.mark.parametrize("is_reading", [False, True], ids=["idle", "reading"])
def test_session_resumes_while_a_partition_has_no_leader(cluster, is_reading):
    cluster.start().create_topic("messages", 3, 1)
    cluster.create_topic("other", 1, 3)
    routes = "--services-routes=other=other,#=messages"
    first, second = (Gateway(cluster, routes, BY_NAME).start() for _ in range(2))
    names = name_in_each_partition(cluster, publisher := first.connect())
    victim = cluster.others(cluster.leader(STATE, 0))[0]
    index = [cluster.leader("messages", it) for it in range(3)].index(victim)
    unavailable, healthy = names[index], names[index - 1]
    client = first.subscriber("name/#", **PERSISTENT)
    publisher.publish(unavailable, b"unacknowledged", 1)
    client.expect(PUBLISH)
    client.disconnect()
    publisher.publish(unavailable, b"postponed", 1)
    publisher.publish(healthy, b"queued", 1)
    if is_reading:
        second.subscriber("name/none")
    with killed(victim):
        cluster.wait(
            "there is no leader",
            lambda: all(it.partitions("messages")["messages", index]["leader_id"] == -1 for it in cluster.running()),
        )
        client, new = second.resume(client), second.connect()
        assert client.message().payload == b"queued"
        granted = 1 if is_reading else UNSPECIFIED
        assert client.subscribe("name/#", "name/new", qos=1) == [1, granted]
        assert new.subscribe(unavailable, "other", qos=1) == [granted, 1]
        # These are enough matches to suspend the listener.
        for number in range(40):
            new.publish(healthy, b"%d" % number, 1)
            assert client.message().payload == b"%d" % number
        if not is_reading:
            assert new.subscribe("$share/group/name/#", qos=1) == [UNSPECIFIED]
            with RedisGateway(cluster, routes).start().raw() as redis:
                assert f"messages-{index} has no leader" in redis.call("SUBSCRIBE name")
                assert redis.call("SUBSCRIBE other") == "*3 subscribe other :1"
    assert [client.message().payload for _ in range(2)] == [b"unacknowledged", b"postponed"]
    assert new.subscribe(unavailable, qos=1) == [1]
    second.connect().publish(unavailable, b"after", 1)
    assert [it.message().payload for it in (client, new)] == [b"after"] * 2


@pytest.mark.slow
def test_partition_without_enough_replicas_is_avoided_until_it_recovers(cluster):
    cluster.start().topic(name="strict", configs={"min.insync.replicas": "3"})
    cluster.create_topic("messages", 1)
    gateway = Gateway(cluster, "--services-routes=strict=strict,#=messages").start()
    with killed(cluster.others(cluster.leader("strict", 0))[-1]):
        exchange_messages(gateway, "healthy")
        cluster.wait(
            "the ISR shrinks", lambda: len(cluster.running()[0].partitions("strict")["strict", 0]["isr_nodes"]) == 2
        )
        stuck = gateway.connect(**PERSISTENT)
        stuck.send(*(stuck.encode.publish(name, b"once", 2, id=id) for id, name in enumerate(["strict", "other"], 1)))
        exchange_messages(gateway, "healthy")
        assert select.select([stuck.socket], [], [], 0)[0] == []
        assert closing_reason(stuck) == UNSPECIFIED
        assert sum("has stalled" in line and "strict" in line for line in gateway.log.read_text().splitlines()) == 1
    cluster.wait_until_replicated()
    gateway.resume(stuck).publish("strict", b"once", 2, id=1, dup=True)
    assert [it.value() for it in cluster.wait("the record is committed", lambda: cluster.consume("strict"))] == [
        b"once"
    ]
