"""What the MQTT standards require of subscriptions and messages. mqtt_statements.py explains the IDs."""

import contextlib

import pytest

from system.gateways.mqtt_client import (
    NO_LOCAL,
    NO_RETAINED,
    PUBACK,
    PUBCOMP,
    PUBLISH,
    PUBREC,
    PUBREL,
    RETAIN_AS_PUBLISHED,
    RETAINED_IF_NEW,
    Closed,
)
from system.gateways.mqtt_servers import *  # noqa: F403
from system.gateways.mqtt_statements import covers, covers_each

PROPERTIES = {
    "payload_format": 1,
    "content_type": "text/é",
    "response_topic": "reply/here",
    "correlation_data": b"\0\xff",
    "user_property": [("b", "1"), ("a", ""), ("b", "1"), ("", "é")],
}


@covers("3.3.4-1 3.8.4-6 4.3.1-1", "3.3.4-1 3.8.4-8 4.3.1-1 4.3.2-2,4 4.3.3-2,4,8,11")
def test_delivery_has_the_lower_qos(mqtt, topic):
    subscribers, publisher = [mqtt.subscriber(topic, qos=qos) for qos in range(3)], mqtt.connect()
    for qos in range(3):
        publisher.publish(topic, bytes(range(256)), qos)
        for granted, message in enumerate(it.message() for it in subscribers):
            assert (message.topic, message.payload, message.qos, message.dup) == (
                topic,
                bytes(range(256)),
                min(qos, granted),
                False,
            )
    assert publisher.disconnect() == []


@covers("3.3.1-3 4.3.2-2 4.3.3-2", "3.3.1-3 4.3.2-5 4.3.3-12")
@pytest.mark.parametrize("qos", [1, 2])
def test_completed_packet_id_is_a_new_message(mqtt, topic, qos):
    subscriber = mqtt.subscriber(topic)
    mqtt.publish(topic, "same", "same", qos=qos, id=65535, dup=True)
    assert [(it.payload, it.dup) for it in mqtt.messages(subscriber, topic)] == [(b"same", False)] * 2


@covers("4.3.3-2", "4.3.3-10")
def test_repeated_qos_2_packets_deliver_once(mqtt, topic):
    subscriber, publisher = mqtt.subscriber(topic), mqtt.persistent()
    first, repeated = (publisher.encode.publish(topic, "once", 2, dup=dup) for dup in (False, True))
    publisher.send(first, repeated)
    assert all(publisher.expect(PUBREC, 1).reason < 0x80 for _ in range(2))
    for packet, response in [(repeated, PUBREC), *[(publisher.encode.ack(PUBREL, 1), PUBCOMP)] * 2]:
        (publisher := mqtt.reconnect(publisher)).send(packet)
        publisher.expect(response, 1)
    assert mqtt.payloads(subscriber, topic) == [b"once"]


@covers("2.3.1-4 3.3.1-1 4.3.2-1 4.3.3-1 4.4.0-1 4.6.0-1", "2.2.1-4 3.3.1-1 4.3.2-1,3 4.3.3-1,3 4.4.0-1")
@pytest.mark.parametrize("qos", [1, 2])
def test_unacknowledged_messages_are_resent_with_their_ids(mqtt, topic, qos):
    client = mqtt.subscriber(f"{topic}/#", qos=qos)
    for number in range(6):
        mqtt.publish(f"{topic}/{number}", str(number), qos=qos)
    sent = [client.expect(PUBLISH) for _ in range(6)]
    assert len({it.id for it in sent}) == 6
    client.complete(sent.pop(0))
    for _ in range(2):
        client = mqtt.reconnect(client)
        assert [(it.id, it.payload, it.dup) for it in (client.receive() for _ in sent)] == [
            (it.id, it.payload, True) for it in sent
        ]
    mqtt.publish(topic, "new", qos=qos)
    assert client.receive().id not in [it.id for it in sent]


@covers("4.3.3-1 4.6.0-4", "4.3.3-5,6")
def test_pubrel_is_resent_instead_of_its_message(mqtt, topic):
    client = mqtt.subscriber(topic, qos=2)
    mqtt.publish(topic, *"abc", qos=2)
    ids = [client.expect(PUBLISH).id for _ in range(3)]
    client.send(*(client.encode.ack(PUBREC, id) for id in ids))
    assert [client.expect(PUBREL).id for _ in ids] == ids
    client = mqtt.reconnect(client)
    for id in ids:
        client.ack(PUBCOMP, client.expect(PUBREL, id).id)
    assert mqtt.messages(client, topic) == []
    assert mqtt.messages(client := mqtt.reconnect(client), topic) == client.pending == []


@covers(v5="4.4.0-2")
@pytest.mark.parametrize("qos, kind", [(1, PUBACK), (2, PUBREC)])
def test_negative_acknowledgement_completes_a_message(mqtt, topic, qos, kind):
    client = mqtt.subscriber(topic, qos=qos, receive_maximum=1)
    mqtt.publish(topic, "unwanted", qos=qos)
    client.ack(kind, client.expect(PUBLISH).id, reason=0x80)
    assert mqtt.messages(client, topic) == client.pending == []
    assert mqtt.messages(client := mqtt.reconnect(client), topic) == client.pending == []


@covers("4.6.0-2,3,5,6", "4.6.0-5,6")
@pytest.mark.parametrize("qos", [0, 1, 2])
def test_pipelined_messages_and_acknowledgements_stay_in_order(mqtt, topic, qos):
    subscriber, publisher, ids = mqtt.subscriber(topic, qos=qos), mqtt.connect(), range(18, 0, -1)
    publisher.send(
        *(
            publisher.encode.publish(topic if id % 3 else f"{topic}/{id}", bytes([id]), qos, retain=id % 4 == 0, id=id)
            for id in ids
        )
    )
    for id in ids if qos else []:
        publisher.expect(PUBACK if qos == 1 else PUBREC, id)
        if qos == 2:
            publisher.ack(PUBREL, id)
    assert [subscriber.message().payload[0] for _ in range(12)] == [id for id in ids if id % 3]


@covers(v5="3.3.4-9,10 4.9.0-1..3")
@pytest.mark.parametrize("qos", [1, 2])
def test_receive_maximum_delays_only_messages(mqtt, topic, qos):
    client, witness = mqtt.subscriber(topic, qos=qos, receive_maximum=2), mqtt.subscriber(topic)
    mqtt.publish(topic, *"abcd", qos=qos)
    witness.messages_before(b"d")
    in_flight = [client.expect(PUBLISH) for _ in range(2)]
    for payload in (b"c", b"d"):
        id = in_flight.pop(0).id
        if qos == 2:
            client.ack(PUBREC, id)
            client.expect(PUBREL, id)
        client.subscribe(f"{topic}/idle")
        client.publish(f"{topic}/other", qos=2)
        client.ping()
        assert client.pending == []
        client.ack(PUBACK if qos == 1 else PUBCOMP, id)
        in_flight.append(client.expect(PUBLISH))
        assert in_flight[-1].payload == payload


@covers(v5="4.9.0-1")
def test_lower_receive_maximum_applies_to_resent_messages(mqtt, topic):
    client = mqtt.subscriber(topic)
    mqtt.publish(topic, *"abc")
    sent = [client.expect(PUBLISH) for _ in range(3)]
    client = mqtt.reconnect(client, receive_maximum=1)
    for message in sent:
        client.expect(PUBLISH, message.id)
        client.ping()
        assert client.pending == []
        client.complete(message)


@covers(v5="3.1.2-24,25")
def test_message_over_the_maximum_packet_size_is_discarded(mqtt, topic):
    client = mqtt.subscriber(topic, maximum_packet_size=100, receive_maximum=1)
    fitting = bytes(100 - len(client.encode.publish(topic, qos=1)))
    mqtt.publish(topic, fitting + b"x", fitting)
    assert mqtt.payloads(client, topic) == [fitting]
    assert mqtt.messages(mqtt.reconnect(client), topic) == []


@covers_each(
    "properties",
    {
        "none": (None, "", {}),
        "all": (None, "3.3.2-4,15..18,20", PROPERTIES),
        "empty": (None, "3.3.2-16,20", {"content_type": "", "correlation_data": b""}),
        "header-names": (
            None,
            "3.3.2-17",
            {"user_property": [(name, "0") for name in ("content-type", "reply-to", "correlation-id", "mqtt.qos")]},
        ),
    },
)
def test_properties_are_forwarded_unchanged(mqtt, topic, properties):
    live, older = mqtt.subscriber(topic), mqtt.open(version=4).connected()
    older.subscribe(topic, qos=1)
    mqtt.publish(topic, "text", retain=True, **properties)
    assert live.expect(PUBLISH).properties == properties
    for client, expected in [(mqtt.reconnect(live), properties), (mqtt.subscriber(topic), properties), (older, {})]:
        message = client.message()
        assert (message.payload, message.qos, message.properties) == (b"text", 1, expected)


@pytest.mark.slow
@covers(v5="3.3.2-5,6")
def test_waiting_messages_expire(mqtt, topic):
    (client := mqtt.subscriber(topic)).disconnect()
    mqtt.publish(topic, "lasting", message_expiry=3600)
    mqtt.publish(topic, "brief", message_expiry=1, retain=True)
    mqtt.let_pass(3)
    [message] = mqtt.messages(mqtt.persistent(client.client_id), topic)
    assert message.payload == b"lasting" and 0 < message.properties["message_expiry"] <= 3598
    assert mqtt.messages(mqtt.subscriber(topic), topic) == []


@covers(v5="4.3.3-13")
def test_message_that_expires_at_once_is_acknowledged(mqtt, topic):
    mqtt.publish(topic, "brief", qos=2, message_expiry=0)


@pytest.mark.slow
@covers(v5="4.3.3-7")
def test_qos_2_message_does_not_expire_in_flight(mqtt, topic):
    client = mqtt.subscriber(topic, qos=2)
    mqtt.publish(topic, "sent", qos=2, message_expiry=5)
    client.expect(PUBLISH)
    mqtt.let_pass(7)
    assert mqtt.payloads(mqtt.reconnect(client), topic) == [b"sent"]


@covers(v5="3.1.2-26 3.3.2-7,11,12")
def test_topic_aliases_last_for_one_connection(mqtt, topic):
    subscriber, publisher, names = mqtt.subscriber(f"{topic}/+", topic_alias_maximum=1), mqtt.persistent(), {}
    highest = publisher.connack.properties["topic_alias_maximum"]
    for alias, level, expected in [
        (1, "a", "a"),
        (highest, "b", "b"),
        (1, "", "a"),
        (1, "c", "c"),
        (1, "", "c"),
        (highest, "", "b"),
    ]:
        publisher.publish(level and f"{topic}/{level}", qos=1, topic_alias=alias)
        message = subscriber.message()
        received_alias = message.properties.get("topic_alias")
        names[received_alias] = message.topic or names[received_alias]
        assert names[received_alias] == f"{topic}/{expected}"
    publisher = mqtt.reconnect(publisher)
    with pytest.raises(Closed):
        publisher.publish("", qos=1, topic_alias=1)


@covers("3.1.2-7 3.3.1-5..9,12", "3.3.1-5,8,9,12")
@pytest.mark.parametrize("qos", [0, 1, 2])
def test_new_subscriber_gets_the_last_retained_message(mqtt, topic, qos):
    live, publisher = mqtt.subscriber(topic), mqtt.connect()
    publisher.publish(topic, "old", 1, retain=True)
    publisher.publish(topic, "new", qos, retain=True)
    publisher.publish(topic, "transient", 1)
    publisher.disconnect()
    assert [it.retain for it in mqtt.messages(live, topic)] == [False] * 3
    assert [(it.payload, it.retain, it.qos) for it in mqtt.messages(mqtt.subscriber(topic), topic)] == [
        (b"new", True, min(qos, 1))
    ]


@covers("3.3.1-10,11", "3.3.1-6,7")
def test_empty_payload_removes_the_retained_message(mqtt, topic):
    live = mqtt.subscriber(topic)
    mqtt.publish(topic, "kept", "", retain=True)
    assert mqtt.payloads(live, topic) == [b"kept", b""]
    assert mqtt.messages(mqtt.subscriber(topic), topic) == []


@covers("4.4.0-1", "4.4.0-1")
def test_retained_messages_survive_an_interrupted_delivery(mqtt, topic):
    for level in "abc":
        mqtt.publish(f"{topic}/{level}", level, retain=True)
    (client := mqtt.subscriber(f"{topic}/#", receive_maximum=1)).expect(PUBLISH)
    messages = mqtt.messages(mqtt.reconnect(client), topic)
    assert sorted((it.payload, it.retain) for it in messages) == [(b"a", True), (b"b", True), (b"c", True)]


@covers_each(
    "case",
    {
        "always": ("3.8.4-3", "3.8.4-4", (0, [1, 1])),
        "if-new": (None, "3.3.1-10", (RETAINED_IF_NEW, [1, 0])),
        "never": (None, "3.3.1-11", (NO_RETAINED, [0, 0])),
    },
)
def test_retain_handling(mqtt, topic, case):
    (options, counts), client = case, mqtt.connect()
    mqtt.publish(topic, "kept", retain=True)
    for count in counts:
        client.subscribe(topic, options=options)
        assert mqtt.payloads(client, topic) == [b"kept"] * count


@covers(v5="3.3.1-13")
def test_retain_as_published(mqtt, topic):
    client = mqtt.reconnect(mqtt.subscriber(topic, options=RETAIN_AS_PUBLISHED))
    for retain in (True, False):
        mqtt.publish(topic, "value", retain=retain)
        assert client.message().retain == retain


@covers(v5="3.8.3-3")
def test_no_local(mqtt, topic):
    client = mqtt.reconnect(mqtt.subscriber(topic, options=NO_LOCAL))
    client.publish(topic, "own", 1)
    assert mqtt.messages(client, topic) == []


@covers("3.8.4-1,4,5 3.9.3-1", "3.8.4-1,5..7 3.9.3-1")
def test_subscribe_handles_its_filters_in_order(mqtt, topic):
    client = mqtt.connect()
    assert client.subscribe((f"{topic}/a", 2), (f"{topic}/b", 0), (f"{topic}/a", 1)) == [2, 0, 1]
    for name, qos in [(f"{topic}/a", 1), (f"{topic}/b", 0)]:
        mqtt.publish(name, "value", qos=2)
        assert [it.qos for it in mqtt.messages(client, name)] == [qos]


@covers("3.8.4-3", "3.8.4-3,4")
def test_replacing_a_subscription_loses_nothing(mqtt, topic):
    client = mqtt.subscriber(topic, receive_maximum=1)
    mqtt.publish(topic, *"abc")
    client.subscribe(topic, qos=2)
    mqtt.publish(topic, "d", qos=2)
    assert [(it.payload, it.qos) for it in mqtt.messages(client, topic)] == [(b"a", 1), (b"b", 1), (b"c", 1), (b"d", 2)]


@covers("3.3.5-1", "3.3.4-2..5")
def test_overlapping_subscriptions_give_the_highest_qos_and_all_ids(mqtt, version, topic):
    client = mqtt.persistent()
    for level, qos, id in [("a", 0, 9), ("a", 0, 1), ("+", 2, 268_435_455), ("#", 1, []), ("b", 2, 3)]:
        client.subscribe(f"{topic}/{level}", qos=qos, subscription_id=id)
    client = mqtt.reconnect(client)
    mqtt.publish(f"{topic}/a", "value", qos=2)
    copies = mqtt.messages(client, f"{topic}/a")
    assert max(it.qos for it in copies) == 2
    assert sorted(id for it in copies for id in it.properties.get("subscription_id", [])) == [1, 268_435_455] * (
        version == 5
    )


@covers("3.10.4-1,2,4..6", "3.10.4-1,2,4..6 3.11.3-1")
def test_unsubscribe_removes_only_identical_filters(mqtt, version, topic):
    client = mqtt.subscriber(kept := f"{topic}/a", removed := f"{topic}/b")
    assert client.unsubscribe(f"{topic}/#") == [0x11] * (version == 5)
    assert client.unsubscribe(kept.upper(), removed, removed, "+/a") == [0x11, 0, 0x11, 0x11] * (version == 5)
    client = mqtt.reconnect(client)
    mqtt.publish(removed, "missed")
    client.subscribe(removed)
    assert mqtt.messages(client, removed) == mqtt.messages(client, kept) == []


@covers("3.10.4-3", "3.10.4-3")
@pytest.mark.parametrize("qos", [1, 2])
def test_unsubscribe_leaves_started_deliveries(mqtt, topic, qos):
    client = mqtt.subscriber(topic, qos=qos)
    mqtt.publish(topic, "started", qos=qos)
    client.expect(PUBLISH)
    client.unsubscribe(topic)
    assert mqtt.reconnect(client).message().payload == b"started"


# A filter, the names that it matches, and others. @ stands for a level that no other test uses.
@covers_each(
    "case",
    {
        "hash": ("3.3.2-3 4.7.1-2", "3.3.2-3 4.7.1-1", ("@/a/#", ["@/a", "@/a/", "@/a/b/c"], ["@", "@/ab"])),
        "plus": ("4.7.1-3", "4.7.1-2", ("@/+", ["@/a", "@/", "@/$a"], ["@", "@/a/b"])),
        "both": ("4.7.1-3", "4.7.1-2", ("+/@/+/#", ["/@/", "a/@/b/c"], ["a/@", "a/b/@/c"])),
        "plus-and-dollar": ("4.7.2-1", "4.7.2-1", ("+/@", ["a$/@"], ["$app/@"])),
        "hash-and-dollar": ("4.7.2-1", "4.7.2-1", ("#", ["@"], ["$app/@"])),
        "dollar": ("", "", ("$app/@/#", ["$app/@/a"], ["app/@/a"])),
        "literal": (
            "4.7.3-4",
            "4.7.3-4",
            ("@/\xe9 *", ["@/\xe9 *"], ["@/e\u0301 *", "@/\xc9 *", "@//\xe9 *", "@/\xe9 */", "@/\xe9 a"]),
        ),
        "byte-order-mark": ("1.5.3-3", "1.5.4-3", ("\ufeff@", ["\ufeff@"], ["@"])),
    },
)
@pytest.mark.parametrize("retain", [False, True], ids=["live", "retained"])
def test_filter_matches(mqtt, topic, case, retain):
    [filter], matching, others = ([it.replace("@", topic) for it in texts] for texts in ([case[0]], *case[1:]))
    client, publisher = mqtt.connect(), mqtt.connect()
    if not retain:
        client.subscribe(filter)
    for name in matching + others:
        assert publisher.publish(name, topic, 1, retain=retain).reason < 0x80
    if retain:
        client.subscribe(filter)
    received = [message for name in matching for message in mqtt.messages(client, name)]
    for name in others:
        publisher.publish(name, "", 1, retain=retain)
        client.subscribe(name)
        received += mqtt.messages(client, name)
    assert sorted(it.topic for it in received if it.payload == topic.encode()) == sorted(matching)


@covers("4.7.3-3", "4.7.3-3")
def test_longest_topic_name(mqtt, topic):
    client, name = mqtt.subscriber(f"{topic}/+"), f"{topic}/".ljust(65535, "x")
    mqtt.publish(name, "value")
    assert client.message().topic == name


@covers_each(
    "filter",
    {
        **{it: ("4.7.1-2", "4.7.1-1", it) for it in ("a#", "#/a", "a/#/")},
        **{it: ("4.7.1-3", "4.7.1-2", it) for it in ("a+", "a/+b")},
        "empty": ("4.7.3-1", "4.7.3-1", ""),
        **{it: (None, "4.8.2-1,2", it) for it in ("$share//a", "$share/+/a", "$share/g#/a", "$share/g", "$share/g/")},
    },
)
def test_invalid_filter_is_rejected(mqtt, filter):
    client = mqtt.connect()
    with contextlib.suppress(Closed):
        assert client.subscribe(filter)[0] >= 0x80


@covers(v5="4.8.2-3")
def test_each_share_name_gets_new_messages_with_the_granted_qos(mqtt, topic):
    mqtt.publish(topic, "earlier", retain=True)
    clients = [mqtt.connect() for _ in range(3)]
    granted = [
        client.subscribe(f"$share/g{qos}/{topic}", qos=qos, subscription_id=5)[0] for qos, client in enumerate(clients)
    ]
    mqtt.publish(topic, "value", qos=2)
    for qos, message in zip(granted, (it.message() for it in clients)):
        assert (message.topic, message.payload, message.qos, message.properties) == (
            topic,
            b"value",
            qos,
            {"subscription_id": [5]},
        )
    assert granted[:2] == [0, 1]


@covers(v5="")
def test_members_of_a_shared_subscription_divide_its_messages(mqtt, topic):
    members, received = [mqtt.subscriber(f"$share/g/{topic}", receive_maximum=2) for _ in range(2)], []
    mqtt.publish(topic, *"abcd")
    for member in members:
        received += [member.expect(PUBLISH).payload for _ in range(2)]
    assert sorted(received) == [b"a", b"b", b"c", b"d"]


@covers(v5="4.5.0-1")
def test_shared_subscription_keeps_messages_for_a_session(mqtt, topic):
    (client := mqtt.subscriber(f"$share/g/{topic}")).disconnect()
    mqtt.publish(topic, "queued")
    assert mqtt.persistent(client.client_id).message().payload == b"queued"


@covers(v5="4.8.2-6")
def test_rejected_shared_message_goes_to_no_other_member(mqtt, topic):
    first = mqtt.subscriber(filter := f"$share/g/{topic}")
    mqtt.publish(topic, "unwanted")
    message, second = first.expect(PUBLISH), mqtt.subscriber(filter)
    first.ack(PUBACK, message.id, reason=0x80)
    first.unsubscribe(filter)
    first.disconnect()
    assert mqtt.messages(second, topic) == []
