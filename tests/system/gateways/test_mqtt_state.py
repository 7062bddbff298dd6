"""Users share the memory for stored MQTT state, and an administrator can list and delete what each holds."""

import itertools

import pytest

from system.gateways.mqtt_client import PUBACK, PUBLISH, will
from system.gateways.mqtt_gateway import PERSISTENT, QUOTA, Gateway, payloads_before
from system.harness.cluster import Standalone
from system.harness.deployment import unique
from system.harness.services import create_service_users
from system.harness.web import request

STATE_BYTES = 1 << 20


@pytest.fixture(scope="module")
def broker(unstarted_broker):
    return unstarted_broker.enable_acls().start()


@pytest.fixture(scope="module")
def gateway(broker):
    assert broker.root
    return Gateway(broker, *create_service_users(broker, ["mqtt"]), f"--mqtt-state-memory={STATE_BYTES}").start()


@pytest.fixture
def new_device(broker, gateway, cleanup):
    """A function that creates a user, whose state is deleted after the test."""

    def create():
        user = broker.user(unique("device"), "topic:messages=read,write")
        broker.wait("the user can connect", lambda: gateway.open().connect(user=user).reason == 0)
        cleanup.callback(delete_state, gateway, user)
        return user

    return create


def name_of(user):
    return user.split(":")[0]


def holdings(gateway):
    return {owner["user"]: owner for owner in gateway.get("/owners").ok()["owners"]}


def delete_state(gateway, user):
    request("DELETE", f"{gateway.urls['mqtt']}/owners?user={name_of(user)}", user=gateway.broker.root).ok(204)


def fill(gateway, user):
    """Retains ever smaller messages, until the user has no room for the smallest."""
    client, numbers = gateway.connect(user=user), itertools.count()
    for size in (50_000, 5000, 500, 1):
        while (ack := client.publish(f"{name_of(user)}/{next(numbers)}", bytes(size), 1, retain=True)).reason == 0:
            pass
        assert ack.reason == QUOTA and "--mqtt-state-memory" in ack.properties["reason_string"]
    client.disconnect()


def check_others_work(gateway, newcomer):
    for user, size in [(newcomer, 100), (gateway.broker.root, 30_000)]:
        name = unique("status")
        client = gateway.subscriber(name, user=user, will=will(name, b"offline", retain=True), **PERSISTENT)
        assert client.publish(name, bytes(size), 1, retain=True).reason == 0
        assert client.message().payload == bytes(size)
        client.disconnect()


@pytest.mark.brokers("standalone", "cluster")
def test_devices_that_fill_the_memory_block_nobody_and_can_be_cleaned_up(broker, gateway, new_device):
    *hoarders, newcomer = [new_device() for _ in range(5)]
    for user in hoarders:
        fill(gateway, user)
    check_others_work(gateway, newcomer)
    before = holdings(gateway)
    assert list(before)[:2] == [name_of(user) for user in hoarders[:2]]

    for user in hoarders[1:]:
        broker.cli.run("users", "remove", name_of(user), "-y")
    gateway.stop()
    for node in broker.nodes.values():
        node.kill()
    for node in broker.nodes.values():
        node.start()
    broker.wait_until_replicated()
    gateway.start()

    assert holdings(gateway) == before
    assert gateway.open().connect(user=hoarders[0], will=will("gone")).reason == QUOTA
    check_others_work(gateway, newcomer)

    url = f"{gateway.urls['mqtt']}/owners?user={name_of(hoarders[0])}"
    assert [request(method, url, user=newcomer).status for method in ("GET", "DELETE")] == [403, 403]
    for user in [*hoarders, broker.root]:
        delete_state(gateway, user)
    assert list(holdings(gateway)) == [name_of(newcomer)]

    reader = gateway.subscriber("#", user=newcomer)
    reader.publish("end", b"end", 1)
    assert payloads_before(reader, b"end") == [bytes(100)] * 2


def test_largest_holder_keeps_using_what_it_has(gateway, new_device):
    user, other, name = new_device(), new_device(), unique("status")
    options = {"user": user, "will": will(name, b"offline", retain=True)}
    client = gateway.subscriber(name, **options, **PERSISTENT)
    client.publish(name, b"running", 1, retain=True)
    client.message()
    client.disconnect()
    fill(gateway, user)
    fill(gateway, other)

    client = gateway.resume(client, **options)
    assert client.subscribe("more") == [QUOTA]
    replaced = [client.publish(f"{name_of(user)}/0", bytes(size), 1, retain=True) for size in (50_001, 50_000, 0)]
    assert [ack.reason for ack in replaced] == [QUOTA, 0, 0]

    sender = gateway.connect(user=other)
    sender.send(*(sender.encode.publish(name, b"queued", 2, id=id) for id in range(1, 51)))
    assert [client.message().payload for _ in range(50)] == [b"queued"] * 50
    client.disconnect()
    gateway.connect(client.client_id, **options, clean=True, session_expiry=3600).disconnect()


def test_shared_subscriptions_are_charged_for_their_partitions(deploy):
    with deploy("partitions", Standalone) as broker:
        broker.start()
        routes = f"--services-routes=narrow={broker.topic(1)},wide={broker.topic(100)}"
        client = Gateway(broker, routes, "--mqtt-state-memory=4MiB").start().connect()
        assert client.subscribe("$share/g/wide", "$share/g/narrow", qos=1) == [QUOTA, 1]


def test_concurrent_writes_cannot_exceed_a_share(gateway, new_device):
    user = new_device()
    clients = [gateway.connect(user=user) for _ in range(30)]
    for client in clients:
        client.send(client.encode.publish(client.client_id, bytes(50_000), 1, id=1, retain=True))
    assert {client.expect(PUBACK).reason for client in clients} == {0, QUOTA}
    assert holdings(gateway)[name_of(user)]["bytes"] < STATE_BYTES / 2


def test_retained_wills_cannot_exceed_a_share(gateway, new_device):
    user, client_id = new_device(), unique("client")
    gateway.connect(client_id, user=user, will=will(unique("gone"), b"x", retain=True), **PERSISTENT).disconnect()
    fill(gateway, user)
    reasons = []
    for _ in range(2):
        client = gateway.open()
        last_will = will(unique("gone"), b"x", retain=True)
        reasons.append(client.connect(client_id, user=user, will=last_will, **PERSISTENT).reason)
        if reasons[-1] == 0:
            client.disconnect(reason=4)
    assert reasons == [0, QUOTA]


def test_unacknowledged_messages_of_one_user_block_no_other(broker, gateway, new_device):
    hoarder, newcomer, name = new_device(), new_device(), unique("unacknowledged")
    clients = [gateway.subscriber(name, qos=2, user=hoarder, **PERSISTENT) for _ in range(8)]
    clients.append(gateway.subscriber(name, qos=2, user=newcomer, receive_maximum=20, **PERSISTENT))
    for client in clients:
        client.disconnect()
    broker.produce("messages", [(name, str(number)) for number in range(256)])

    # Each session takes a full window, until the user has no room for another and gets a small one.
    *hoarding, modest = clients
    for client in hoarding:
        resumed = gateway.resume(client, user=hoarder)
        resumed.expect(PUBLISH)
        resumed.disconnect()
    assert 100_000 < holdings(gateway)[name_of(hoarder)]["progress_bytes"] < STATE_BYTES / 6

    for resumed in [gateway.resume(modest, user=newcomer), gateway.resume(hoarding[-1], user=hoarder)]:
        assert [resumed.message().payload for _ in range(3)] == [b"0", b"1", b"2"]


def test_state_cannot_take_the_memory_of_connections(broker):
    gateway = Gateway(broker, "--services-memory=128MiB", "--mqtt-state-memory=33MiB")
    gateway.spawn(broker.node.binary, "services", *gateway.flags)
    gateway.expect_error("raise that to at least 132MiB")
