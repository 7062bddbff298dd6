"""A Mosquitto bridge, and a client with as many subscriptions as Home Assistant, against the gateway and Mosquitto."""

import re
from urllib.parse import urlsplit

import pytest

from system.gateways.mqtt_client import RETAIN_AS_PUBLISHED, SUBACK, Client, will
from system.gateways.mqtt_servers import *  # noqa: F403
from system.harness.deployment import unique
from system.harness.mosquitto import Mosquitto


@pytest.fixture
def version():
    return 5


def describe(message):
    return message.topic.split("/", 1)[1], message.payload, message.retain


@pytest.mark.parametrize(
    "settings",
    [[], ["bridge_protocol_version mqttv31"], ["bridge_protocol_version mqttv50"], ["cleansession true"]],
    ids=["default", "v3", "v5", "clean"],
)
def test_mosquitto_bridge_forwards_both_ways_without_an_echo(mqtt, server, topic, work_dir, cleanup, settings):
    def watch(client):
        assert client.subscribe(f"{topic}/#", qos=1, options=RETAIN_AS_PUBLISHED) == [1]
        return client

    def local_client():
        return cleanup.enter_context(Client(site.url)).connected()

    mqtt.publish(f"{topic}/earlier", b"kept", retain=True)
    bridge = [
        f"connection {unique('site')}",
        f"address {urlsplit(server.urls['mqtt']).netloc}",
        f"topic {topic}/# both 1",
    ]
    site = cleanup.enter_context(Mosquitto(cleanup.enter_context(work_dir("site")), *bridge, *settings))
    local, central = watch(local_client()), watch(mqtt.connect())
    assert [describe(client.message()) for client in (local, central)] == [("earlier", b"kept", True)] * 2

    # An echo would arrive before the next message in the opposite direction.
    for retain in False, True:
        for name, publisher in ("up", local), ("down", central):
            publisher.publish(f"{topic}/{name}", b"1", 1, retain=retain)
            assert [describe(client.message()) for client in (local, central)] == [(name, b"1", retain)] * 2
    for client in local, central:
        client.publish(f"{topic}/up", b"end", 1)
        assert [each.message().payload for each in (local, central)] == [b"end"] * 2

    for newcomer in watch(local_client()), watch(mqtt.connect()):
        assert {describe(newcomer.message())[0] for _ in range(3)} == {"earlier", "up", "down"}
    attempts = re.findall(r"Connecting bridge (?!\(step 2\))", site.log.read_text())
    assert len(attempts) == 1, "the first attempt must succeed"


def test_bridge_gets_what_it_has_missed_but_not_its_own_messages(mqtt, server, topic, work_dir, cleanup):
    def connect_locally():
        return cleanup.enter_context(Client(site.url)).connected("local", clean=False, session_expiry=3600)

    bridge = [
        f"connection {unique('site')}",
        f"address {urlsplit(server.urls['mqtt']).netloc}",
        f"topic {topic} both 1",
    ]
    site = cleanup.enter_context(Mosquitto(cleanup.enter_context(work_dir("site")), *bridge))
    local, central = connect_locally(), mqtt.subscriber(topic)
    local.subscribe(topic, qos=1)

    local.publish(topic, b"own", 1)
    assert [client.message().payload for client in (local, central)] == [b"own"] * 2
    central.publish(topic, b"connected", 1)
    assert local.message().payload == b"connected"
    local.disconnect()

    site.stop()
    central.publish(topic, b"missed", 1)
    site.start()
    payloads = [message.payload for message in connect_locally().messages_before(b"missed")]
    assert b"own" not in payloads


@pytest.mark.parametrize("clean", [True, False], ids=["clean", "persistent"])
@pytest.mark.parametrize("filters_per_packet", [500, 25])
def test_subscriptions_of_home_assistant(mqtt, topic, clean, filters_per_packet):
    names = [f"{topic}/zigbee2mqtt/0x{number:016x} living room motion sensor/availability" for number in range(1500)]
    discovery = [f"{topic}/homeassistant/{kind}/{levels}/config" for kind in range(30) for levels in ("+", "+/+")]
    filters = [*discovery, *names]
    with mqtt.connect() as device:
        for name in names[::100]:
            device.publish(name, b"retained", 1, retain=True)

    client = mqtt.connect(clean=clean, session_expiry=0 if clean else 3600, will=will(f"{topic}/status", b"offline"))
    starts = range(0, len(filters), filters_per_packet)
    client.send(*(client.encode.subscribe(*filters[at : at + filters_per_packet], id=at + 1) for at in starts))
    assert [reason for _ in starts for reason in client.expect(SUBACK).reasons] == [0] * len(filters)
    assert {client.message().topic for _ in names[::100]} == set(names[::100])

    if not clean:
        client = mqtt.reconnect(client)
    names.append(f"{topic}/homeassistant/7/node/object/config")
    with mqtt.connect() as device:
        device.send(*(device.encode.publish(name, b"online") for name in names))
        assert [client.message().topic for _ in names] == names
