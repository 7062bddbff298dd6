"""What MQTT sessions learn when records or topics are deleted before they have received them."""

import pytest

from system.gateways.mqtt_client import DISCONNECT, PUBLISH
from system.gateways.mqtt_gateway import PERSISTENT, REJECTED, UNSPECIFIED, Gateway, payloads_before


@pytest.fixture(scope="module")
def broker(unstarted_broker):
    return unstarted_broker.configure({"log.cleaner.backoff.ms": 100}).start()


@pytest.fixture
def topic(broker):
    return broker.topic()


@pytest.fixture
def gateway(broker, topic):
    yield (gateway := Gateway(broker, f"--services-routes=#={topic}").start())
    gateway.stop()


def notice(packet):
    return packet.properties.get("reason_string")


def leave(broker, client):
    client.disconnect()
    broker.wait("no group has members", lambda: "Stable" not in broker.cli.text("groups", "list"))


@pytest.mark.parametrize("topic_filter", ["#", "$share/trimmed/#"])
def test_records_deleted_during_an_absence_are_reported_once_and_not_delivered(broker, topic, gateway, topic_filter):
    leave(broker, client := gateway.subscriber(topic_filter, **PERSISTENT))
    online = gateway.subscriber("#")
    broker.produce(topic, [b"deleted", b"deleted", b"kept"])
    assert len(payloads_before(online, b"kept")) == 2, "the records must be cached"
    broker.delete_records(topic, 2)
    last = gateway.resume(client).until_closed()[-1]
    assert (last.reason, notice(last)) == (REJECTED, f"messages may be lost: offsets 0 to 1 of {topic}-0 were deleted")
    client = gateway.resume(client)
    assert (notice(client.connack), client.message().payload) == (notice(last), b"kept")
    leave(broker, client)
    broker.delete_records(topic, 3)
    broker.produce(topic, [b"next"])
    client = gateway.resume(client)
    assert (notice(client.connack), client.message().payload, gateway.metric("gaps_total")) == (None, b"next", 1)
    leave(broker, client)


def test_deletion_that_overtakes_the_gateway_is_reported(broker, topic, gateway):
    client, unsubscribed = gateway.subscriber("#", **PERSISTENT), gateway.subscriber("#")
    unsubscribed.unsubscribe("#")
    with gateway.paused():
        # A fetch that is already waiting can return only the first of these.
        for _ in range(3):
            broker.produce(topic, [b"deleted"])
        broker.delete_records(topic, 3)
    last = client.until_closed()[-1]
    assert last.reason == REJECTED and f"to 2 of {topic}-0 were deleted" in notice(last)
    assert gateway.metric("gaps_total") == 1
    unsubscribed.ping()
    broker.produce(topic, [b"next"])
    assert gateway.resume(client).message().payload == b"next"


@pytest.mark.slow
def test_connected_session_that_is_behind_stops_receiving_deleted_records(broker, topic, gateway):
    client, online = gateway.subscriber("#", receive_maximum=1), gateway.subscriber("#")
    broker.produce(topic, [b"deleted"] * 5000 + [b"last"])
    payloads_before(online, b"last")
    broker.delete_records(topic, 5001)

    def take_one():
        if (packet := client.receive()).kind == PUBLISH:
            client.complete(packet)
        return packet.kind == DISCONNECT and packet.reason

    assert broker.wait("it is disconnected", take_one) == REJECTED


@pytest.mark.slow
@pytest.mark.parametrize("recreated", [False, True])
def test_shared_subscription_reports_a_deleted_topic(broker, topic, gateway, recreated):
    offline, online = (gateway.subscriber(f"$share/{topic}/#", **PERSISTENT) for _ in range(2))
    offline.disconnect()
    broker.produce(topic, [b"old"])
    online.message()
    broker.delete_topic(topic)
    if recreated:
        broker.topic(name=topic)
    (last,) = online.until_closed()
    assert (last.reason, notice(last)) == (UNSPECIFIED, f"unavailable: {topic} has been deleted")
    for client in online, offline:
        assert f"messages may be lost: {topic} was deleted" in notice(gateway.resume(client).connack)
        client = gateway.resume(client)
        broker.produce(topic, [b"new"])
        assert (notice(client.connack), client.message().payload) == (None, b"new")
        client.disconnect()
    assert gateway.metric("gaps_total") == 2


@pytest.mark.slow
def test_compacted_route_is_rejected(broker, topic, gateway):
    filters = ["#", "$share/compacted/#"]
    clients = [gateway.subscriber(it, **PERSISTENT) for it in filters]
    broker.cli.run("configs", "set", "--topic", topic, "cleanup.policy=compact", "-y")
    for topic_filter, client in zip(filters, clients):
        assert gateway.connect().subscribe(topic_filter, qos=1) == [REJECTED]
        assert f"{topic} is compacted" in notice(client.until_closed()[-1])
        assert f"{topic} is compacted" in notice(gateway.open().connect(client.client_id, **PERSISTENT))
    assert [gateway.connect(**PERSISTENT).publish("a", qos=qos).reason for qos in (1, 2)] == [REJECTED] * 2
    assert gateway.get("/ready").status == 503
    broker.cli.run("configs", "set", "--topic", topic, "cleanup.policy=delete", "-y")
    broker.produce(topic, [b"next"])
    assert [gateway.resume(it).message().payload for it in clients] == [b"next"] * 2


@pytest.mark.slow
def test_connected_member_is_told_of_deleted_records(broker, topic, gateway):
    member = gateway.subscriber("$share/slow/#", receive_maximum=1)
    broker.produce(topic, [b"deleted"] * 100)
    member.expect(PUBLISH)
    broker.delete_records(topic, 100)
    assert f"to 99 of {topic}-0 were deleted" in notice(member.until_closed()[-1])


def compact_once(broker, topic):
    """Writes the values `a`, `compacted` and some `later`, and has compaction on until the second is removed."""
    broker.cli.run(
        "configs",
        "set",
        "--topic",
        topic,
        "cleanup.policy=compact",
        "segment.ms=100",
        "min.cleanable.dirty.ratio=0",
        "-y",
    )
    broker.produce(topic, [("kept", "a"), ("name", "compacted")])

    def is_compacted():
        broker.produce(topic, [("name", "later")])
        return b"compacted" not in [it.value() for it in broker.consume(topic)]

    broker.wait("the topic is compacted", is_compacted)
    broker.cli.run("configs", "set", "--topic", topic, "cleanup.policy=delete", "-y")


@pytest.mark.slow
@pytest.mark.parametrize("topic_filter", ["#", "$share/absent/#"])
def test_compaction_during_an_absence_is_reported(broker, topic, gateway, topic_filter):
    leave(broker, client := gateway.subscriber(topic_filter, **PERSISTENT))
    gateway.stop()
    compact_once(broker, topic)
    assert "messages may be lost" in notice(gateway.start().resume(client).until_closed()[-1])
    client = gateway.resume(client)
    assert "messages may be lost" in notice(client.connack)
    broker.produce(topic, [b"last"])
    assert b"later" in payloads_before(client, b"last")
