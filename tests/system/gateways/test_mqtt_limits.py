"""The MQTT gateway's limits, its handling of bad input, and the mapping of messages to records."""

import itertools
import re
import resource
from pathlib import Path

import pytest

from system.gateways.mqtt_client import CONNACK, DISCONNECT, NO_LOCAL, PUBACK, PUBLISH, PUBREC, PUBREL, SUBACK, varint
from system.gateways.mqtt_gateway import (
    PERSISTENT,
    QUOTA,
    RECEIVE_MAXIMUM,
    REJECTED,
    TOO_LARGE,
    UNSPECIFIED,
    Gateway,
    closing_reason,
    payloads_before,
)
from system.harness.cluster import Standalone
from system.harness.deployment import unique


@pytest.fixture(scope="module")
def gateway(broker):
    broker.topic(name="small", configs={"max.message.bytes": "1000"})
    routes = ",".join(
        f"{name}/#={name}"
        for name in ["small", "mapped", "foreign", "trimmed", "recreated", "wide", "forged", "crowded"]
    )
    gateway = Gateway(broker, f"--services-routes={routes},#=messages", "--mqtt-session-expiry=7200").start()
    assert [*broker.admin.list_topics(timeout=60).topics] == ["small"], "an unused gateway creates nothing"
    return gateway


def test_properties_are_headers_and_cannot_be_forged(broker, gateway):
    client, pairs = gateway.subscriber("mapped/a"), [("unit", "C"), ("mqtt.client-id", "other"), ("reply-to", "x")]
    client.publish(
        "mapped/a", b"\xff", 1, content_type="raw", correlation_data=b"\0", response_topic="r", user_property=pairs
    )
    assert client.message().properties["user_property"] == pairs
    (record,) = broker.consume("mapped")
    assert (record.key(), record.value(), dict(record.headers())) == (
        b"mapped/a",
        b"\xff",
        {
            "unit": b"C",
            "mqtt.user.mqtt.client-id": b"other",
            "mqtt.user.reply-to": b"x",
            "content-type": b"raw",
            "correlation-id": b"\0",
            "reply-to": b"r",
            "mqtt.qos": b"1",
            "mqtt.client-id": client.client_id.encode(),
        },
    )
    (listed,) = gateway.get(f"/clients?search={client.client_id}").ok()["clients"]
    assert (listed["details"], listed["records_in"], listed["records_out"]) == ("MQTT 5, clean session", 1, 1)


@pytest.mark.parametrize("share", ["", "$share/g/"])
def test_any_record_is_delivered_unless_it_is_aborted_or_too_large(broker, gateway, share):
    client, dropped = (
        gateway.subscriber(f"{share}foreign/#", maximum_packet_size=500),
        gateway.metric("dropped_messages_total"),
    )
    producer = broker.producer({"transactional.id": unique("aborts")})
    producer.init_transactions()
    producer.begin_transaction()
    producer.produce("foreign", b"aborted")
    producer.flush()
    producer.abort_transaction()
    keys = [None, b"", b"\xff", b"foreign/#", b"foreign/\n", b"elsewhere", b"foreign/" + b"x" * 70_000]
    headers = [
        ("a", b"\xff"),
        ("a", None),
        ("a", b"1"),
        ("mqtt.qos", b"9"),
        ("mqtt.message-expiry", b"-1"),
        ("correlation-id", bytes(70_000)),
    ]
    broker.produce("foreign", [bytes(500), *((key, None) for key in keys), b"end"], headers=headers)
    expected = ("foreign", b"", {"user_property": [("a", ""), ("a", "1")]})
    assert [(it.topic, it.payload, it.properties) for it in client.messages_before(b"end")] == [expected] * len(keys)
    assert gateway.metric("dropped_messages_total") == dropped + 1
    client.disconnect()


@pytest.mark.parametrize("qos", [1, 2])
def test_rejected_record_fails_no_other(broker, gateway, qos):
    clients = [gateway.connect(**PERSISTENT) for _ in range(4)]
    payloads = [[bytes(2000) if (index, id) == (1, 3) else b"%d" % id for id in range(1, 7)] for index in range(4)]
    for client, own in zip(clients, payloads):
        client.send(
            *(
                client.encode.publish(f"small/{client.client_id}", payload, qos, id=id)
                for id, payload in enumerate(own, 1)
            )
        )
    for client, own in zip(clients, payloads):
        assert [client.expect(PUBACK if qos == 1 else PUBREC, id).reason for id in range(1, 7)] == [
            REJECTED * (len(it) > 1) for it in own
        ]
    records = broker.consume("small")
    for client, own in zip(clients, payloads):
        assert [it.value() for it in records if it.key().endswith(client.client_id.encode())] == [
            it for it in own if len(it) == 1
        ]


def test_messages_written_behind_a_rejected_one_are_acknowledged(broker, gateway):
    client = gateway.connect(version=4)
    client.send(
        *(
            client.encode.publish("small/behind", payload, 1, id=id)
            for id, payload in enumerate([b"1", bytes(950), b"3"], 1)
        )
    )
    acknowledged = [b"%d" % it.id for it in client.until_closed()]
    assert acknowledged == [it.value() for it in broker.consume("small") if it.key() == b"small/behind"] == [b"1", b"3"]


def test_forged_headers_do_not_suppress_a_delivery(broker, gateway):
    (client := gateway.connect()).subscribe("forged", options=NO_LOCAL)
    client.publish("forged", b"own", 1)
    (own,) = broker.consume("forged")
    broker.produce("forged", [b"named"], headers=[("mqtt.client-id", client.client_id.encode())])
    broker.produce("forged", [b"copied"], headers=own.headers())
    broker.produce("forged", [b"end"])
    assert payloads_before(client, b"end") == [b"named", b"copied"]


def test_filters_beyond_the_index_match_exactly(gateway):
    client, deep = gateway.connect(), "deep" + "/a" * 12
    assert client.subscribe(f"{deep}/1", f"{deep}/2", "deep/+/+/+/+/1") == [0] * 3
    client.unsubscribe(f"{deep}/2")
    for name in [f"{deep}/1", f"{deep}/2", "deep/a/b/c/d/2", "deep/a/b/c/d/1"]:
        client.publish(name, name)
    assert payloads_before(client, b"deep/a/b/c/d/1") == [f"{deep}/1".encode()]


def test_suspended_session_with_many_filters_gets_each_message_once(broker, gateway):
    broker.topic(name="crowded", partitions=3)
    client = gateway.connect(receive_maximum=20, **PERSISTENT)
    assert set(client.subscribe("crowded/+", *(f"crowded/{number}" for number in range(300)), qos=1)) == {1}
    broker.produce(
        "crowded", [(f"crowded/{number}{suffix}", b"") for number in range(200) for suffix in ["", "/unmatched"]]
    )
    client.expect(PUBLISH)
    client = gateway.resume(client)
    assert {client.message().topic for _ in range(200)} == {f"crowded/{number}" for number in range(200)}


def test_unacknowledged_messages_to_a_client_are_limited(broker, gateway):
    client = gateway.subscriber("window")
    broker.produce("messages", [("window", b"%d" % number) for number in range(257)])
    first, *_ = [client.expect(PUBLISH) for _ in range(256)]
    for _ in range(2):
        client.subscribe("waits-for-the-hub")
    assert client.pending == []
    client.complete(first)
    assert client.message().payload == b"256"


def test_names_and_aliases_are_accepted_up_to_their_limits(gateway):
    client = gateway.connect("x" * 1024)
    assert (
        client.subscribe("/" * 255, "/" * 256, *(f"$share/{'n' * size}/limit" for size in (128, 129))) == [0, QUOTA] * 2
    )
    assert client.publish("a", qos=1, topic_alias=64, user_property=[("", "")] * 1024).reason == 0
    client.publish("a", topic_alias=65)
    assert closing_reason(client) == 0x94


@pytest.mark.slow
def test_session_list_is_limited(gateway):
    for start in range(0, 1001, 91):
        clients = [gateway.open() for _ in range(91)]
        for number, client in enumerate(clients, start):
            client.send(client.encode.connect(f"listed-{number:04}", **PERSISTENT), client.encode.disconnect())
        assert {client.until_closed()[0].reason for client in clients} == {0}
    listed = gateway.get("/sessions?search=listed-").ok()
    assert (listed["total"], [it["client_id"] for it in listed["sessions"]]) == (
        1001,
        [f"listed-{number:04}" for number in range(1000)],
    )


@pytest.mark.slow
def test_blocked_write_closes_the_connection(broker, gateway):
    client = gateway.subscriber("blocked", qos=0)
    broker.produce("messages", [("blocked", bytes(500_000))] * 60)
    broker.wait("the client is gone", lambda: gateway.get(f"/clients?search={client.client_id}").ok()["total"] == 0)


def test_packets_that_change_nothing_do_not_store_the_session(broker, gateway):
    def writes():
        return sum(client.client_id.encode() in it.key() for it in broker.consume("_tailwater_mqtt"))

    client = gateway.subscriber("unchanged", qos=2, **PERSISTENT)
    client.publish("unchanged", qos=2)
    id, before = client.expect(PUBLISH).id, writes()
    for _ in range(20):
        client.unsubscribe("unknown")
        client.ack(PUBREC, id)
        client.expect(PUBREL, id)
    assert writes() - before < 10


def test_rate_limit_counts_stored_sessions_and_unexpected_acknowledgements(broker, gateway):
    slow = Gateway(broker, "--mqtt-rate-limit=10").start()
    gateway.connect().publish("charged/" + "x" * 60_000, b"1", 1, retain=True)
    slow.subscriber("charged/#", **PERSISTENT).expect(PUBLISH)
    assert (throttled := slow.metric("throttled_packets_total")) > 0
    client = slow.subscriber("charged/#")
    client.send(client.encode.ack(PUBACK, client.expect(PUBLISH).id + 1) * 100)
    broker.wait("the acknowledgements are delayed", lambda: slow.metric("throttled_packets_total") > throttled)
    slow.stop()


def test_long_retained_names_narrow_the_window(gateway):
    client, names = gateway.connect(**PERSISTENT), [f"long/{number}" + "x" * 60_000 for number in range(8)]
    for name in names:
        client.publish(name, b"1", 1, retain=True)
    client.subscribe("long/#", qos=1)
    first = [client.expect(PUBLISH) for _ in range(5)]
    for _ in range(3):
        client.subscribe("waits-for-the-state")
    assert client.pending == []
    assert [client.complete(it).topic for it in first] + [client.message().topic for _ in range(3)] == names


def test_offsets_of_new_subscriptions_are_limited(broker, gateway):
    broker.topic(name="wide", partitions=120)
    client = gateway.connect(**PERSISTENT)
    assert set(client.subscribe(*(f"wide/{number}" for number in range(1000)))) == {0, QUOTA}
    assert client.subscribe("wide/999") == [0]


def test_filters_that_can_match_one_name_are_limited(gateway):
    client, filters = (
        gateway.connect(),
        ["/".join(["overlap", *levels]) for levels in itertools.product("a+", repeat=6)],
    )
    assert client.subscribe(*filters) == [0] * 32 + [QUOTA] * 32
    assert client.subscribe(filters[-1], "overlap/b/+") == [QUOTA, 0]
    client.unsubscribe(filters[1])
    assert client.subscribe(filters[-1]) == [0]


def test_sizes_are_limited_before_the_body_arrives(gateway):
    for kind, size in [(0x30, 1 << 20), (0x82, 256 << 10)]:
        (client := gateway.connect()).send(bytes([kind]) + varint(size))
        assert closing_reason(client) == TOO_LARGE
    (client := gateway.open()).send(b"\x10" + varint(200 << 20))
    assert client.until_closed() == []
    (client := gateway.connect()).publish("a", user_property=[("", "")] * 1025)
    assert closing_reason(client) == QUOTA
    assert gateway.open().connect("x" * 1025).reason == 0x85
    assert gateway.connect(session_expiry=10_000).connack.properties["session_expiry"] == 7200


def test_subscriptions_are_limited(gateway):
    client = gateway.connect(**PERSISTENT)
    assert client.subscribe("/" * 60_000) == [QUOTA]
    assert [client.subscribe(f"{number:060000}")[0] for number in range(18)] == [0] * 17 + [QUOTA]
    client = gateway.resume(client)
    client.publish("/" * 60_000, b"deep")
    client.publish(f"{16:060000}", b"works")
    assert client.message().payload == b"works"
    client.disconnect(session_expiry=0)


@pytest.mark.slow
def test_session_holds_the_default_number_of_subscriptions(gateway):
    client, filters = gateway.connect(**PERSISTENT), [f"many/{number:080}" for number in range(10_000)]
    for start in range(0, 10_000, 500):
        assert set(client.subscribe(*filters[start : start + 500], qos=1, options=NO_LOCAL, subscription_id=7)) == {1}
    assert client.subscribe("many/more") == [QUOTA]
    client.disconnect()
    gateway.connect().publish(filters[-1], b"works", 1)
    client = gateway.resume(client)
    assert client.message().payload == b"works"
    client.disconnect(session_expiry=0)


def test_limits_of_a_session_are_settings(broker):
    flags = ["--mqtt-subscriptions=3", "--mqtt-wildcard-placements=2", "--mqtt-in-flight=1"]
    gateway = Gateway(broker, *flags).start()
    client = gateway.connect()
    for id, (filters, setting) in enumerate([(["set", "set/+", "set/#"], flags[1]), (["a", "b"], flags[0])], 1):
        client.send(client.encode.subscribe(*filters, qos=1, id=id))
        ack = client.expect(SUBACK)
        assert ack.reasons == [1] * (len(filters) - 1) + [QUOTA]
        assert setting.split("=")[0] in ack.properties["reason_string"]

    broker.produce("messages", [("set", b"1"), ("set", b"2")])
    first = client.expect(PUBLISH)
    client.subscribe("set", qos=1)
    assert client.pending == []
    client.complete(first)
    assert client.message().payload == b"2"
    gateway.stop()


def test_unreleased_messages_are_limited(gateway):
    client = gateway.connect()
    limit = client.connack.properties["receive_maximum"]
    client.send(*(client.encode.publish("unreleased", qos=2, id=id + 1) for id in range(limit + 1)))
    assert [(it.kind, it.reason) for it in client.until_closed()] == [(PUBREC, 0)] * limit + [
        (DISCONNECT, RECEIVE_MAXIMUM)
    ]


def test_session_that_outgrows_its_share_is_disconnected_and_resumes(deploy):
    with deploy("quota", Standalone) as broker:
        gateway = Gateway(broker.start(), "--mqtt-state-memory=8KiB").start()
        client = gateway.connect(**PERSISTENT)
        client.send(*(client.encode.publish("unreleased", qos=2, id=id + 1) for id in range(1000)))
        assert client.until_closed()[-1].reason == QUOTA
        gateway.resume(client).ping()
        gateway.connect(client.client_id)
        broker.wait("the clean start frees the state", lambda: gateway.metric("state_bytes") == 0)


def test_stalled_subscriber_loses_nothing_and_delays_no_other(broker, gateway):
    stalled, other = gateway.subscriber("stalled", qos=0), gateway.subscriber("active")
    fetches, payloads = (
        gateway.metric("fallback_fetches_total"),
        [b"%d" % number + bytes(60_000) for number in range(500)],
    )
    broker.produce(
        "messages",
        [
            *(it for payload in [*payloads, b"end"] for it in [("stalled", payload), ("unmatched", b"")]),
            ("active", b"1"),
        ],
    )
    assert other.message().payload == b"1"
    assert payloads_before(stalled, b"end") == payloads
    assert gateway.metric("fallback_fetches_total") > fetches, "the backlog must exceed the cache"


def test_deleted_records_are_reported_and_do_not_stall_a_session(broker, gateway):
    client, gaps = gateway.subscriber("trimmed", **PERSISTENT), gateway.metric("gaps_total")
    client.publish("trimmed", b"in flight", 1)
    client.expect(PUBLISH)
    client.disconnect()
    broker.produce("trimmed", [b"deleted", b"kept"])
    broker.delete_records("trimmed", 2)
    uncached = Gateway(broker, "--services-routes=trimmed/#=trimmed").start()
    disconnect = uncached.resume(client).until_closed()[-1]
    notice = {"reason_string": "messages may be lost: offsets 0 to 0 of trimmed-0 were deleted"}
    assert (disconnect.reason, disconnect.properties) == (REJECTED, notice)
    client = uncached.resume(client)
    assert notice.items() <= client.connack.properties.items() and client.message().payload == b"kept"
    assert "reason_string" not in uncached.resume(client).connack.properties
    broker.wait(
        "it is logged", lambda: re.search(f"{client.client_id}.*offsets 1 to 1 of trimmed-0", uncached.log.read_text())
    )
    assert (uncached.metric("gaps_total"), gateway.metric("gaps_total")) == (2, gaps)
    uncached.stop()


def test_session_reads_a_recreated_topic_from_its_start(broker, gateway):
    client = gateway.subscriber("recreated", **PERSISTENT)
    client.publish("recreated", b"old", 1)
    client.message()
    broker.delete_topic("recreated")
    broker.produce(broker.topic(name="recreated"), [b"new"])
    assert closing_reason(client) == UNSPECIFIED
    client = gateway.resume(client)
    assert "recreated was deleted" in client.connack.properties["reason_string"]
    client.publish("recreated", b"end", 1)
    assert payloads_before(client, b"end") == [b"new"]


@pytest.mark.slow
def test_incomplete_connect_times_out(gateway):
    (client := gateway.open()).send(client.encode.connect("slow")[:-1])
    assert client.until_closed() == []


@pytest.mark.slow
def test_unused_share_group_is_deleted(broker, gateway):
    client = gateway.subscriber("$share/unused/a")
    broker.wait("the group exists", lambda: "tailwater-mqtt.unused." in broker.command("groups", "list"))
    client.disconnect()
    broker.wait("the group is deleted", lambda: "tailwater-mqtt.unused." not in broker.command("groups", "list"))


@pytest.mark.slow
def test_idle_subscribers_take_little_memory(broker, gateway):
    def connect_more(hundreds):
        for _ in range(hundreds):
            clients = [fresh.open() for _ in range(100)]
            for client in clients:
                client.send(
                    client.encode.connect(name := unique("idle"), **PERSISTENT),
                    client.encode.subscribe(f"devices/{name}/#"),
                )
            assert {(client.expect(CONNACK).reason, client.expect(SUBACK).reason) for client in clients} == {(0, 0)}
        return int(re.search(r"RssAnon:\s*(\d+)", Path(f"/proc/{fresh.process.pid}/status").read_text())[1])

    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    fresh = Gateway(broker).start()
    before_kib, after_kib = connect_more(2), connect_more(30)
    broker.say(f"{(after_kib - before_kib) / 3000:.1f} KiB for each connection")
    assert after_kib - before_kib < 20 * 3000
