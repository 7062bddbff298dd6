"""A device gains nothing from the MQTT gateway's own user."""

import json

import pytest

from system.gateways.mqtt_client import NO_LOCAL, PUBACK, Client, will
from system.gateways.mqtt_gateway import (
    ADMINISTRATIVE,
    BAD_CREDENTIALS,
    NOT_AUTHORIZED,
    PERSISTENT,
    QUOTA,
    REJECTED,
    Gateway,
    closing_reason,
    payloads_before,
)
from system.harness.cluster import Standalone
from system.harness.deployment import unique
from system.harness.node import Login
from system.harness.services import GRANTS, SupervisedServices
from system.harness.web import request


@pytest.fixture(scope="module")
def broker(unstarted_broker):
    return unstarted_broker.enable_acls().start()


@pytest.fixture(scope="module")
def gateway(broker):
    own = broker.properties(broker.user("mqtt", *GRANTS["mqtt"], "topic:secrets=create,read,write,describe-configs"))
    flags = [
        "--mqtt-client-config",
        own,
        "--services-routes=secret/#=secrets,#=messages",
    ]
    return Gateway(
        broker,
        *flags,
        "--mqtt-rate-limit=1000",
        "--services-audit-log",
        broker.work / "audit",
    ).start()


@pytest.fixture(scope="module")
def device(broker):
    return broker.user("device", "topic:messages=read,write", "group:tailwater-mqtt.mine.*=read")


def wait_for_audit(broker, user, resource, kind="denial"):
    def is_logged():
        entries = map(json.loads, (broker.work / "audit").read_text().split("\n")[:-1])
        return (user, resource) in [
            (it["actor"]["user"]["name"], it["resources"][0]["name"]) for it in entries if it["message"] == kind
        ]

    broker.wait(f"the {kind} is audited", is_logged)


def test_credentials_are_required(gateway, device):
    assert [gateway.open().connect(user=user).reason for user in (None, "device:wrong", b"device:\xff")] == [
        NOT_AUTHORIZED,
        BAD_CREDENTIALS,
        BAD_CREDENTIALS,
    ]
    assert [gateway.open(4).connect(user=user).reason for user in (None, "device:wrong", device)] == [5, 4, 0]


def test_user_without_acls_cannot_connect(broker, gateway):
    assert gateway.open().connect("wanted", user=broker.user("nobody"), **PERSISTENT).reason == NOT_AUTHORIZED
    wait_for_audit(broker, "nobody", "#")


def test_device_has_only_its_own_acls(broker, gateway, device):
    root = gateway.subscriber("secret/#", user=broker.root)
    root.publish("secret/a", b"original", 1, retain=True)
    client = gateway.connect(user=device)
    for options in [{"qos": 1, "topic_alias": 1}, {"qos": 2}, {"qos": 1, "retain": True}]:
        assert client.publish("secret/a", b"forged", **options).reason == NOT_AUTHORIZED
    assert client.publish("", b"forged", 1, topic_alias=1).reason == NOT_AUTHORIZED
    assert client.subscribe(
        "secret/a", "#", "+/a", "$share/mine/secret/a", "$share/other/open", "$share/mine/open"
    ) == [NOT_AUTHORIZED] * 5 + [0]
    client.publish("secret/a", b"forged")
    assert closing_reason(client) == NOT_AUTHORIZED
    assert gateway.open().connect(user=device, will=will("secret/a")).reason == NOT_AUTHORIZED
    broker.produce("messages", [("secret/a", "forged through the key")])
    root.publish("secret/a", b"end", 1)
    assert payloads_before(root, b"end") == [b"original"]
    assert [record.value() for record in broker.consume("secrets")] == [b"original", b"end"]
    wait_for_audit(broker, "device", "secret/a")


def test_stolen_client_id_gets_nothing(broker, gateway, device):
    def steal(victim):
        for clean in (False, True):
            assert not gateway.connect(victim.client_id, user=device, clean=clean).connack.session_present

    for options in [{}, PERSISTENT]:
        steal(owner := gateway.subscriber("stolen", user=broker.root, **options))
        owner.ping()
    owner.disconnect()
    gateway.connect(user=device).publish("stolen", b"queued", 1)
    steal(owner)
    assert gateway.resume(owner, user=broker.root).message().payload == b"queued"


def test_squatter_neither_locks_out_a_device_nor_passes_for_it(broker, gateway, device):
    squatter = gateway.connect(user=broker.root, **PERSISTENT)
    client = gateway.connect(squatter.client_id, user=device, **PERSISTENT)
    for each, payload in [(client, "own"), (squatter, "retained")]:
        each.publish(f"squatted/{payload}", payload, 1, retain=True)
    for each in (client, squatter):
        each.subscribe("squatted/#", options=NO_LOCAL)
    for each, payload in [(client, "own"), (squatter, "live"), (squatter, "end")]:
        each.publish("squatted", payload, 1)
    assert payloads_before(client, b"end") == [b"retained", b"live"]


@pytest.mark.parametrize("connected", [False, True])
def test_operator_lists_and_deletes_a_session(broker, gateway, device, connected):
    viewer = broker.user(name := unique("viewer"), "cluster=describe")
    watcher = gateway.subscriber(name, user=broker.root, **PERSISTENT)
    client = gateway.connect(watcher.client_id, user=device, will=will(name, b"will", will_delay=3600), **PERSISTENT)
    if not connected:
        client.disconnect(reason=4)
    url = f"{gateway.urls['mqtt']}/sessions?search={client.client_id}&user=device&client_id={client.client_id}"
    assert [
        request(method, url, user=user).status
        for method, user in [("DELETE", None), ("DELETE", viewer), ("GET", device)]
    ] == [401, 403, 403]
    listed, root = request("GET", url, user=viewer).ok()["sessions"], broker.root.split(":")[0]
    assert {(it["client_id"], it["user"], it["connected"]) for it in listed} == {
        (client.client_id, "device", connected),
        (client.client_id, root, True),
    }
    assert [request("DELETE", url, user=broker.root).status for _ in range(2)] == [204, 404]
    assert not connected or closing_reason(client) == ADMINISTRATIVE
    assert watcher.message().payload == b"will"
    assert not gateway.connect(client.client_id, user=device, **PERSISTENT).connack.session_present
    wait_for_audit(broker, name, "kafka-cluster")
    wait_for_audit(broker, root, client.client_id, "change")


def test_rejected_publish_is_logged_but_not_each_time(broker, gateway):
    user = broker.user("noisy", "topic:messages=write")
    for _ in range(10):
        (client := gateway.connect("noisy-1", version=4, user=user)).publish("secret/logged")
        assert client.until_closed() == []
    lines = broker.wait("it is logged", lambda: [it for it in gateway.log.read_text().splitlines() if "noisy-1" in it])
    assert len(lines) < 10 and "secret/logged" in lines[0] and "or Write on" in lines[0]


def test_user_at_its_memory_share_leaves_room_for_another(broker, device):
    def subscribe(user):
        return small.connect(user=user).subscribe(*(f"{number}" + "/" * 250 for number in range(440)))

    small = Gateway(broker, "--mqtt-client-config", broker.properties(broker.root), "--services-memory=128MiB").start()
    assert set(granted := subscribe(device)) == {0, QUOTA}
    assert subscribe(device).count(0) <= 5, "only the first connection's pending offsets have been freed"
    assert subscribe(broker.root).count(0) > granted.count(0) // 5
    small.stop()


def test_rejected_messages_pause_all_writes_of_their_user(broker):
    broker.topic(name="tiny", configs={"max.message.bytes": "120"})
    strict = Gateway(broker, "--mqtt-client-config", broker.properties(broker.root), "--services-routes=#=tiny").start()
    first, second = strict.connect("long" * 20, user=broker.root), strict.connect("b", user=broker.root)
    other = strict.connect("c", user=broker.user("careful", "topic:tiny=write"))
    first.send(*(first.encode.publish("a", qos=1, id=id + 1) for id in range(1000)))
    reasons = [first.expect(PUBACK).reason for _ in range(1000)]
    assert set(reasons) == {REJECTED, QUOTA} and reasons.count(REJECTED) < 20, "only a few are retried alone"
    second.publish("a", b"paused")
    assert [other.publish("a", b"other", 1).reason for _ in range(3)] == [0] * 3
    assert [it.value() for it in broker.consume("tiny")] == [b"other"] * 3
    strict.stop()


def test_rate_limit_covers_all_connections_of_a_user(broker, gateway, device):
    slow = Gateway(broker, "--mqtt-client-config", broker.properties(broker.root), "--mqtt-rate-limit=2").start()
    first, second, other = (slow.connect(user=user) for user in (device, device, broker.root))
    first.publish("rate", bytes(900_000), 1)
    second.publish("rate", b"last before the pause", 1)
    second.publish("rate", b"delayed for minutes")
    for _ in range(3):
        other.publish("rate", b"other", 1)
    assert [it.value() for it in broker.consume("messages") if it.key() == b"rate"][1:] == [
        b"last before the pause",
        *[b"other"] * 3,
    ]
    assert slow.metric("throttled_packets_total") >= 2


@pytest.mark.parametrize("lost", ["read topic:messages", "write topic:messages", "read group:*", "password"])
def test_revocation_closes_the_connection(broker, gateway, lost):
    user = broker.user(name := unique("user"), "topic:messages=read,write", "group:tailwater-mqtt.g.*=read")
    watcher, options = (
        gateway.subscriber(name, user=broker.root),
        {"user": user, "will": will(name, b"will", 1), **PERSISTENT},
    )
    client = gateway.subscriber("$share/g/revoked" if "group" in lost else "revoked", **options)
    broker.cli.run(*(["users", "remove", name, "-y"] if lost == "password" else ["acls", "deny", name, *lost.split()]))
    assert closing_reason(client) == NOT_AUTHORIZED
    # A session resumes with its forbidden subscription suspended, but not with a forbidden will.
    expected = {"password": BAD_CREDENTIALS, "write": NOT_AUTHORIZED, "read": 0}[lost.split()[0]]
    assert gateway.open().connect(client.client_id, **options).reason == expected
    watcher.publish(name, b"end", 1)
    assert payloads_before(watcher, b"end") == [b"will"] * lost.startswith("read")


def test_secure_mode_creates_the_user_and_protects_the_state(deploy):
    with deploy("secure", Standalone) as broker:
        broker.enable_secure_mode()
        services = SupervisedServices(broker, ["mqtt"]).start()
        user = broker.user(
            "app", "topic:*=all", "group:*=all", "group:tailwater-mqtt.g.*=read", "transactional-id:*=all"
        )
        with Client(services.urls["mqtt"], ca=broker.ca).connected(user=user, **PERSISTENT) as client:
            assert client.subscribe("a", "$share/g/a", "$share/other/a", qos=1) == [1, 1, NOT_AUTHORIZED]
            client.publish("a", b"1", 2, retain=True)
            assert [client.message().payload for _ in range(2)] == [b"1", b"1"]
        login, write = Login(*user.split(":")), 1 << 4
        metadata = {
            "topics": [{"name": "messages"}, {"name": "_tailwater_mqtt"}],
            "include_topic_authorized_operations": True,
        }
        topics = broker.node.call(3, 12, metadata, login)["topics"]
        assert {it["name"]: it["topic_authorized_operations"] & write for it in topics} == {
            "messages": write,
            "_tailwater_mqtt": 0,
        }
        assert (
            broker.node.call(22, 1, {"transactional_id": "tailwater-mqtt.1", "transaction_timeout_ms": 1000}, login)[
                "error_code"
            ]
            == 53
        )


def test_gateway_does_not_start_without_its_user(broker):
    gateway = Gateway(broker)
    gateway.spawn(broker.node.binary, "services", *gateway.flags)
    gateway.expect_error("--mqtt-client-config")
