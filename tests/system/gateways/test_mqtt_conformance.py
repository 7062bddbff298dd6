"""What the MQTT standards require of connections, sessions and wills. mqtt_statements.py explains the IDs."""

import contextlib
import importlib

import pytest

from system.gateways.mqtt_client import (
    AUTH,
    CONNACK,
    CONNECT,
    DISCONNECT,
    PINGREQ,
    PINGRESP,
    PUBACK,
    PUBCOMP,
    PUBLISH,
    PUBREC,
    PUBREL,
    SUBACK,
    SUBSCRIBE,
    Client,
    Closed,
    Encoder,
    frame,
    string,
    will,
)
from system.gateways.mqtt_servers import *  # noqa: F403
from system.gateways.mqtt_statements import ALL, TESTED, WITHOUT_OWN_TEST, covers, covers_each, expand

SURROGATE, OVERLONG = b"\xed\xa0\x80", b"\xc0\xaf"


@pytest.mark.parametrize("version, count", [(4, 141), (5, 251)])
def test_every_statement_is_accounted_for_once(version, count):
    importlib.import_module("system.gateways.test_mqtt_conformance_delivery")
    others = [id for ids in WITHOUT_OWN_TEST.values() for id in expand(ids.get(version, ""))]
    assert {*TESTED[version], *others} == expand(ALL[version])
    assert len(TESTED[version]) + len(others) == count, TESTED[version] & set(others)


def with_flags(packet, flags):
    return bytes([packet[0] & 0xF0 | flags]) + packet[1:]


def responses_until_closed(client, *packets):
    """Sends packets, and asserts that the server closes the connection instead of responding to a later one."""
    client.send(*packets, client.encode.unsubscribe("later", id=999))
    responses = []
    with contextlib.suppress(Closed):
        while True:
            responses.append(client.receive())
            assert responses[-1].id != 999, responses
    return responses


@covers_each(
    "packet",
    {
        "other-packet": ("3.1.0-1", "3.1.0-1", lambda e: e.publish("a")),
        "protocol-name": ("3.1.2-1", "3.1.2-1", lambda e: e.connect("c", protocol="MQTX")),
        "header-flags": ("2.2.2-1,2", "2.1.3-1", lambda e: with_flags(e.connect("c"), 1)),
        "reserved-flag": ("3.1.2-3 3.1.4-1", "3.1.2-3 3.1.4-1", lambda e: e.connect("c", flip_flags=1)),
        "missing-will": ("3.1.2-9", "3.1.2-9", lambda e: e.connect("c", flip_flags=4)),
        "unflagged-will": ("3.1.2-11", "", lambda e: e.connect("c", will=will("a"), flip_flags=4)),
        "qos-without-will": ("3.1.2-13", "3.1.2-11", lambda e: e.connect("c", flip_flags=8)),
        "retain-without-will": ("3.1.2-15", "3.1.2-13", lambda e: e.connect("c", flip_flags=32)),
        "will-qos-3": ("3.1.2-14", "3.1.2-12", lambda e: e.connect("c", will=will("a", qos=3))),
        "unflagged-user": ("3.1.2-18", "3.1.2-16", lambda e: e.connect("c", user="u", flip_flags=128)),
        "missing-user": ("3.1.2-19", "3.1.2-17", lambda e: e.connect("c", flip_flags=128)),
        "unflagged-password": ("3.1.2-20", "3.1.2-18", lambda e: e.connect("c", user="u:p", flip_flags=64)),
        "missing-password": ("3.1.2-21", "3.1.2-19", lambda e: e.connect("c", user="u", flip_flags=64)),
        "password-without-user": ("3.1.2-22", None, lambda e: e.connect("c", user="p", flip_flags=128 | 64)),
        "missing-id": ("3.1.3-3", "3.1.3-3", lambda e: frame(CONNECT, e.connect("")[2:-2])),
        "id-encoding": ("3.1.3-4", "3.1.3-4", lambda e: e.connect(SURROGATE)),
        "id-null": ("1.5.3-2", "1.5.4-2", lambda e: e.connect("c\0")),
        "will-encoding": ("3.1.3-10", "3.1.3-11", lambda e: e.connect("c", will=will(OVERLONG))),
        "will-wildcard": ("4.7.1-1", "4.7.0-1", lambda e: e.connect("c", will=will("a/#"))),
        "will-empty-topic": ("4.7.3-1", "4.7.3-1", lambda e: e.connect("c", will=will(""))),
        "will-response-wildcard": (None, "3.3.2-14", lambda e: e.connect("c", will=will("a", response_topic="#"))),
        "user-encoding": ("3.1.3-11", "3.1.3-12", lambda e: e.connect("c", user=SURROGATE)),
        "user-null": ("1.5.3-2", "1.5.4-2", lambda e: e.connect("c", user="u\0")),
        "repeated-property": (None, "4.13.1-1", lambda e: e.connect("c", session_expiry=[1, 1])),
        "receive-maximum-0": (None, "", lambda e: e.connect("c", receive_maximum=0)),
        "packet-size-0": (None, "", lambda e: e.connect("c", maximum_packet_size=0)),
        "boolean-2": (None, "", lambda e: e.connect("c", request_problem_information=2)),
        "authentication-method": (None, "4.12.0-1", lambda e: e.connect("c", authentication_method="unknown")),
    },
)
def test_invalid_connect_is_rejected(mqtt, version, packet):
    client = mqtt.open()
    responses = responses_until_closed(client, packet(client.encode))
    assert all(version == 5 and response.reason >= 0x80 for response in responses), responses


@covers_each(
    "packet",
    {
        "second-connect": ("3.1.0-2", "3.1.0-2", lambda e: e.connect("c")),
        "packet-type-0": ("4.8.0-1", "4.13.1-1 4.13.2-1 3.14.4-2", lambda e: frame(0)),
        "server-packet": ("4.8.0-1", "4.13.1-1", lambda e: frame(CONNACK, b"\0\0" + e.properties({}))),
        "length-of-5-bytes": ("", "", lambda e: b"\x30\x80\x80\x80\x80\x01"),
        "ping-flags": ("2.2.2-1,2", "2.1.3-1", lambda e: frame(PINGREQ, flags=1)),
        "ping-body": ("", "", lambda e: frame(PINGREQ, b"\0")),
        "puback-flags": ("2.2.2-1,2", "2.1.3-1", lambda e: with_flags(e.ack(PUBACK, 1), 2)),
        "pubrel-flags": ("3.6.1-1", "3.6.1-1", lambda e: with_flags(e.ack(PUBREL, 1), 0)),
        "subscribe-flags": ("3.8.1-1", "3.8.1-1", lambda e: with_flags(e.subscribe("a"), 0)),
        "unsubscribe-flags": ("3.10.1-1", "3.10.1-1", lambda e: with_flags(e.unsubscribe("a"), 0)),
        "disconnect-flags": ("3.14.1-1", "3.14.1-1", lambda e: frame(DISCONNECT, flags=1)),
        "auth-flags": (None, "3.15.1-1", lambda e: frame(AUTH, flags=1)),
        "auth": ("", "4.12.0-7", lambda e: frame(AUTH, b"\x19" + e.properties({"authentication_method": "m"}))),
        "publish-id-0": ("2.3.1-1", "2.2.1-3", lambda e: e.publish("a", qos=1, id=0)),
        "subscribe-id-0": ("2.3.1-1", "2.2.1-3", lambda e: e.subscribe("a", id=0)),
        "unsubscribe-id-0": ("2.3.1-1", "2.2.1-3", lambda e: e.unsubscribe("a", id=0)),
        "dup-with-qos-0": ("3.3.1-2", "3.3.1-2", lambda e: e.publish("a", dup=True)),
        "qos-3": ("3.3.1-4", "3.3.1-4", lambda e: e.publish("a", qos=3)),
        "topic-truncated": ("3.3.2-1", "3.3.2-1", lambda e: frame(PUBLISH, b"\0\x09a")),
        "topic-surrogate": ("1.5.3-1", "1.5.4-1", lambda e: e.publish(SURROGATE)),
        "topic-overlong": ("1.5.3-1", "1.5.4-1", lambda e: e.publish(OVERLONG)),
        "topic-null": ("4.7.3-2", "4.7.3-2", lambda e: e.publish("a\0")),
        "topic-empty": ("4.7.3-1", "4.7.3-1", lambda e: e.publish("")),
        "topic-plus": ("3.3.2-2", "3.3.2-2", lambda e: e.publish("a/+")),
        "topic-hash": ("3.3.2-2", "3.3.2-2", lambda e: e.publish("a#")),
        "no-property-length": (None, "2.2.2-1", lambda e: frame(PUBLISH, string("a"))),
        "foreign-property": (None, "", lambda e: e.publish("a", session_expiry=1)),
        "pair-encoding": (None, "1.5.7-1", lambda e: e.publish("a", user_property=(SURROGATE, "v"))),
        "pair-null": (None, "1.5.7-1", lambda e: e.publish("a", user_property=("k", "\0"))),
        "alias-0": (None, "3.3.2-8", lambda e: e.publish("a", topic_alias=0)),
        "alias-too-large": (None, "3.2.2-17 3.3.2-9", lambda e: e.publish("a", topic_alias=65535)),
        "response-encoding": (None, "3.3.2-13", lambda e: e.publish("a", response_topic=OVERLONG)),
        "response-wildcard": (None, "3.3.2-14", lambda e: e.publish("a", response_topic="b/+")),
        "content-type-encoding": (None, "3.3.2-19", lambda e: e.publish("a", content_type=OVERLONG)),
        "content-type-null": (None, "3.3.2-19", lambda e: e.publish("a", content_type="\0")),
        "publish-subscription-id": (None, "3.3.4-6", lambda e: e.publish("a", subscription_id=1)),
        "subscribe-encoding": ("3.8.3-1", "3.8.3-1", lambda e: e.subscribe(SURROGATE)),
        "subscribe-null": ("4.7.3-2", "4.7.3-2", lambda e: e.subscribe("a\0")),
        "subscribe-nothing": ("3.8.3-3", "3.8.3-2", lambda e: e.subscribe()),
        "subscribe-no-options": ("3.8.3-3", "3.8.3-2", lambda e: frame(SUBSCRIBE, e.subscribe("a")[2:-1])),
        "subscribe-qos-3": ("3.8.3-4", "", lambda e: e.subscribe("a", qos=3)),
        "subscribe-reserved": ("3.8.3-4", "3.8.3-5", lambda e: e.subscribe("a", options=64)),
        "retain-handling-3": ("3.8.3-4", "", lambda e: e.subscribe("a", options=48)),
        "subscription-id-0": (None, "", lambda e: e.subscribe("a", subscription_id=0)),
        "shared-no-local": (None, "3.8.3-4", lambda e: e.subscribe("$share/g/a", options=4)),
        "unsubscribe-encoding": ("3.10.3-1", "3.10.3-1", lambda e: e.unsubscribe(SURROGATE)),
        "unsubscribe-nothing": ("3.10.3-2", "3.10.3-2", lambda e: e.unsubscribe()),
        "expiry-raised-from-0": (None, "", lambda e: e.disconnect(session_expiry=1)),
    },
)
def test_violation_closes_the_connection_and_publishes_the_will(mqtt, topic, packet):
    watcher, client = mqtt.subscriber(topic), mqtt.connect(will=will(topic, "gone"))
    responses = responses_until_closed(client, packet(client.encode))
    assert all(response.kind == DISCONNECT and response.reason >= 0x80 for response in responses), responses
    assert watcher.message().payload == b"gone"


@covers("3.1.2-2", "3.1.2-2")
def test_unknown_protocol_version_is_rejected(mqtt):
    client = mqtt.open(version=4)
    packet = Encoder(mqtt.version).connect("c")
    assert [it.reason for it in responses_until_closed(client, packet[:8], b"\x06", packet[9:])] == [1]


@covers("3.1.3-5 3.1.4-4 3.12.4-1 7.0.0-2", "3.1.3-5 3.1.4-5 3.12.4-1 3.1.2-28 3.2.2-9 4.12.0-6")
@pytest.mark.parametrize("client_id", ["7", "0123456789abcdxyzABCXYZ"])
def test_connect_is_accepted(mqtt, client_id):
    client = mqtt.connect(client_id)
    client.ping()
    assert not {"response_information", "authentication_method", "maximum_qos", "assigned_client_id"} & set(
        client.connack.properties
    )
    assert all(value for name, value in client.connack.properties.items() if name.endswith("_available"))


@covers("3.1.3-6", "3.1.3-6")
def test_empty_client_ids_are_distinct(mqtt):
    for client in [mqtt.connect(""), mqtt.connect("")]:
        client.ping()


@covers(v4="3.1.3-7..9")
def test_empty_client_id_needs_a_clean_session(mqtt):
    client = mqtt.open()
    assert [it.reason for it in responses_until_closed(client, client.encode.connect("", clean=False))] == [2]


@covers("3.1.3-9", "3.1.3-8")
def test_overlong_client_id_is_rejected(mqtt, implementation, version):
    if implementation == "mosquitto":
        pytest.skip("it has no limit")
    client = mqtt.open()
    assert [it.reason for it in responses_until_closed(client, client.encode.connect("c" * 65535))] == [
        0x85 if version == 5 else 2
    ]


@covers(v5="3.1.3-7 3.2.2-16")
@pytest.mark.parametrize("clean", [True, False])
def test_assigned_client_id_resumes_its_session(mqtt, clean):
    first, second = (
        mqtt.connect("", clean=clean, session_expiry=3600).connack.properties["assigned_client_id"] for _ in range(2)
    )
    assert first != second and mqtt.persistent(first).connack.session_present


@covers("3.1.3-1 3.1.4-5 3.2.2-5", "3.1.3-1 3.1.4-2,6 3.2.2-7")
def test_rejected_client_has_no_effect(secure_server, version, topic, cleanup):
    owner, intruder = (
        cleanup.enter_context(Client(secure_server.urls["mqtts"], version, secure_server.ca)) for _ in range(2)
    )
    topic = f"allowed/{topic}"
    owner.connected(user=secure_server.user, will=will(topic)).subscribe(topic)
    connect = intruder.encode.connect(owner.client_id, user=f"{secure_server.user}x", will=will(topic))
    assert all(
        it.reason in (4, 5, 0x86, 0x87)
        for it in responses_until_closed(intruder, connect, intruder.encode.publish(topic))
    )
    owner.publish(topic, "end", 1)
    assert owner.messages_before(b"end") == []


@covers("3.3.5-2", "4.3.3-9")
def test_denied_message_frees_its_packet_id(secure_server, version, topic):
    with Client(secure_server.urls["mqtts"], version, secure_server.ca).connected(
        user=secure_server.user, request_problem_information=0
    ) as client:
        client.subscribe(f"allowed/{topic}")
        try:
            assert client.publish("denied", "first", 2, id=7).reason == (0x87 if version == 5 else 0)
        except Closed:
            assert version == 4
            return
        client.publish(f"allowed/{topic}", "second", 2, id=7)
        assert client.message().payload == b"second"


@covers(v4="4.8.0-2")
def test_failed_write_closes_the_connection(mqtt, implementation, topic):
    if implementation == "mosquitto":
        pytest.skip("its writes cannot fail")
    with pytest.raises(Closed):
        mqtt.connect().publish(f"small/{topic}", bytes(range(256)), 1)


@covers("6.0.0-2 7.1.1-1", "6.0.0-2 4.2.0-1")
@pytest.mark.parametrize("scheme", ["mqtt", "ws"])
@pytest.mark.parametrize("size", [1, 7, 1000])
def test_packets_are_independent_of_frames_and_need_not_wait_for_connack(mqtt, topic, scheme, size):
    client = mqtt.open(scheme)
    data = (
        client.encode.connect(topic)
        + client.encode.subscribe(topic)
        + client.encode.publish(topic, "x" * 130)
        + frame(PINGREQ)
    )
    for start in range(0, len(data), size):
        client.send(data[start : start + size])
    assert {client.receive().kind for _ in range(4)} == {CONNACK, SUBACK, PUBLISH, PINGRESP}


@covers("6.0.0-1,4", "6.0.0-1,4")
def test_websocket_takes_only_binary_frames(mqtt):
    client = mqtt.open("ws").connected()
    assert client.websocket.subprotocol == "mqtt"
    client.websocket.send(client.encode.publish("a", qos=1).decode())
    with pytest.raises(Closed):
        client.expect(PUBACK)


@covers(v5="3.1.2-29 3.2.2-19,20 3.4.2-2,3 3.5.2-2,3 3.6.2-2,3 3.7.2-2,3 3.9.2-1,2 3.11.2-1,2 3.14.2-3,4")
@pytest.mark.parametrize(
    "limit", [{"maximum_packet_size": 32}, {"request_problem_information": 0}], ids=["size", "information"]
)
def test_responses_respect_the_clients_limits(mqtt, topic, limit):
    """`Client.read` has the assertions. The gateway fails the writes below small/, so it has a problem to report."""
    client = mqtt.connect(keep_alive=600, **limit)
    client.subscribe(topic, qos=2)
    for qos in (1, 2):
        client.publish(f"small/{topic}", bytes(range(256)), qos)
        client.publish(topic, qos=qos)
        client.message()
    client.ack(PUBREL, 77)
    client.expect(PUBCOMP, 77)
    client.unsubscribe("unknown")
    client.send(client.encode.publish("a", topic_alias=65535))
    assert [it.reason for it in client.until_closed()] == [0x94]


@covers("3.1.2-4,5 3.1.3-2 3.2.2-2,3 4.1.0-1 4.5.0-1", "3.1.2-5,6,23 3.1.3-2 3.2.2-3 4.5.0-1")
@pytest.mark.parametrize("end", [Client.disconnect, Client.close])
def test_session_keeps_subscriptions_and_messages(mqtt, topic, end):
    mqtt.publish(topic, "before")
    end(first := mqtt.subscriber(topic, qos=2))
    mqtt.publish(topic, "one")
    mqtt.publish(topic, "two", qos=2)
    second = mqtt.persistent(first.client_id)
    assert (first.connack.session_present, second.connack.session_present) == (False, True)
    assert [(it.payload, it.qos) for it in mqtt.messages(second, topic)] == [(b"one", 1), (b"two", 2)]
    assert mqtt.messages(mqtt.reconnect(second), topic) == []


@covers("3.1.2-6 3.1.4-3 3.2.2-1", "3.1.2-4 3.1.4-4 3.2.2-2")
def test_clean_start_discards_the_session(mqtt, topic):
    old = mqtt.subscriber(topic)
    old.send(old.encode.publish(topic, "in flight", 2, id=7))
    old.expect(PUBREC)
    old.disconnect()
    mqtt.publish(topic, "queued")
    new = mqtt.connect(old.client_id)
    mqtt.publish(topic, "unsubscribed")
    new.subscribe(topic)
    new.publish(topic, "same ID", 2, id=7)
    assert not new.connack.session_present and mqtt.payloads(new, topic) == [b"same ID"]
    new.disconnect()
    assert not mqtt.persistent(old.client_id).connack.session_present


@covers(v5="4.1.0-2")
def test_disconnect_can_end_the_session(mqtt, topic):
    (client := mqtt.subscriber(topic)).disconnect(session_expiry=0)
    assert not mqtt.persistent(client.client_id).connack.session_present


@pytest.mark.slow
@covers("4.1.0-2", "4.1.0-1,2")
def test_session_expires_only_without_a_connection(mqtt, version, topic):
    connected, expired, extended = (mqtt.subscriber(topic, session_expiry=1) for _ in range(3))
    expired.disconnect()
    extended.disconnect(session_expiry=0xFFFFFFFF)
    mqtt.let_pass(3)
    assert [mqtt.persistent(it.client_id).connack.session_present for it in (expired, extended)] == [version == 4, True]
    assert mqtt.messages(connected, topic) == []


@covers("3.1.4-2", "3.1.4-3")
def test_takeover_closes_the_old_connection(mqtt, version, topic):
    old = mqtt.subscriber(topic)
    assert mqtt.messages(mqtt.persistent(old.client_id), topic) == []
    assert [it.reason for it in old.until_closed()] == [0x8E] * (version == 5)


@pytest.mark.slow
@covers("3.1.2-24", "3.1.2-22 3.2.2-22")
def test_keep_alive_closes_a_silent_connection(mqtt, topic):
    watcher, silent = mqtt.subscriber(topic, keep_alive=0), mqtt.connect(keep_alive=1, will=will(topic, "gone"))
    assert all(it.reason == 0x8D for it in silent.until_closed())
    assert watcher.message().payload == b"gone"


@covers("3.1.2-8,10,12,16,17", "3.1.2-7,8,10,14,15")
@pytest.mark.parametrize("qos, retain", [(0, False), (1, True), (2, False)])
def test_will_is_published_once(mqtt, topic, qos, retain):
    watcher, client = mqtt.subscriber(topic, qos=2), mqtt.persistent(will=will(topic, b"\xff\0", qos, retain))
    client.close()
    message = watcher.message()
    assert (message.payload, message.qos, message.retain) == (b"\xff\0", qos, False)
    responses_until_closed(mqtt.persistent(client.client_id), frame(0))
    mqtt.connect(client.client_id)
    assert mqtt.messages(watcher, topic) == []
    assert mqtt.payloads(mqtt.subscriber(topic), topic) == [b"\xff\0"] * retain


@covers("3.14.4-3", "3.14.4-3")
def test_disconnect_discards_the_will_but_not_earlier_messages(mqtt, topic):
    watcher, client = mqtt.subscriber(topic), mqtt.persistent(will=will(topic, "gone", 1))
    client.send(client.encode.publish(topic, "last"), client.encode.disconnect())
    client.close()
    assert watcher.message().payload == b"last"
    mqtt.connect(client.client_id)
    assert mqtt.messages(watcher, topic) == []


@covers("3.1.2-8", "3.1.2-8")
@pytest.mark.parametrize("clean", [True, False])
def test_takeover_publishes_the_will(mqtt, topic, clean):
    watcher = mqtt.subscriber(topic)
    mqtt.connect(mqtt.persistent(will=will(topic, "offline", 1)).client_id, clean=clean).publish(topic, "online", 1)
    assert mqtt.payloads(watcher, topic) == [b"offline", b"online"]


@covers(v5="3.1.3-10")
def test_requested_will_has_its_properties(mqtt, topic):
    properties = {
        "payload_format": 1,
        "content_type": "t",
        "response_topic": "r",
        "correlation_data": b"\xff",
        "user_property": [("b", "1"), ("a", "2"), ("b", "0")],
    }
    watcher = mqtt.subscriber(topic)
    mqtt.connect(will=will(topic, will_delay=0, **properties)).disconnect(reason=4)
    assert watcher.message().properties == properties


@covers(v5="3.1.2-8")
@pytest.mark.parametrize("session_expiry", [0, pytest.param(1, marks=pytest.mark.slow), 3600])
def test_end_of_the_session_ends_the_will_delay(mqtt, topic, session_expiry):
    watcher, client = (
        mqtt.subscriber(topic),
        mqtt.connect(session_expiry=session_expiry, will=will(topic, "gone", 1, will_delay=3600)),
    )
    client.disconnect(reason=4)
    if session_expiry == 3600:
        assert mqtt.messages(watcher, topic) == []
        mqtt.connect(client.client_id)
    assert watcher.message().payload == b"gone"


@covers(v5="3.1.3-9")
@pytest.mark.parametrize("is_takeover", [False, True])
def test_resumed_session_cancels_a_delayed_will(mqtt, topic, is_takeover):
    watcher, client = mqtt.subscriber(topic), mqtt.persistent(will=will(topic, "gone", 1, will_delay=3600))
    if not is_takeover:
        client.disconnect(reason=4)
    mqtt.persistent(client.client_id).disconnect(reason=4, session_expiry=0)
    mqtt.connect(client.client_id)
    assert mqtt.messages(watcher, topic) == []
