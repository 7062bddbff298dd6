"""MQTT rules on filters, and client certificates. The first tests also run against Mosquitto's ACL file."""

import re
import ssl
import subprocess
import time
from types import SimpleNamespace

import pytest

from system.gateways.intruder import OtherServices
from system.gateways.mqtt_client import PUBLISH, Client, Closed, will
from system.gateways.mqtt_gateway import (
    BAD_CREDENTIALS,
    NOT_AUTHORIZED,
    PERSISTENT,
    Gateway,
    closing_reason,
    payloads_before,
)
from system.gateways.mqtt_servers import implementation
from system.harness.cluster import Standalone
from system.harness.deployment import unique
from system.harness.mosquitto import Mosquitto, self_signed_certificate
from system.harness.services import ServicesProcess, create_service_users
from system.harness.web import authority
from system.security.test_oauth import Provider

__all__ = ["implementation"]

# The same rules for both servers.
RULES = """
acls:
  - {principal: "User:*", resource: "mqtt:up/%u/#", allow: [publish]}
  - {principal: "User:*", resource: "mqtt:down/%u/#", allow: [subscribe]}
  - {principal: "User:*", resource: "mqtt:down/%u/keys", deny: [all]}
  - {principal: "User:*", resource: "mqtt:clients/%u/%c", allow: [publish, subscribe]}
  - {principal: backend, resource: "mqtt:#", allow: [publish, subscribe]}
  - {principal: backend, resource: "mqtt:$SYS/#", allow: [publish, subscribe]}
"""
ACL_FILE = """
pattern deny down/%u/keys
pattern write up/%u/#
pattern read down/%u/#
pattern readwrite clients/%u/%c
user backend
topic readwrite #
topic readwrite $SYS/#
"""
USERS = ["backend", "pump", "lamp", "+", "#", "pump/a"]


@pytest.fixture(scope="module")
def broker(deploy):
    with deploy("rules", Standalone) as broker:
        broker.configure({"roles": "workers=User:worker,User:certified"}).enable_acls().start().topic(name="messages")
        (file := broker.work / "rules.yaml").write_text(RULES)
        broker.cli.run("apply", "-f", file)
        yield broker


@pytest.fixture(scope="module")
def own_user(broker):
    return create_service_users(broker, ["mqtt"])


@pytest.fixture(scope="module")
def gateway(broker, own_user):
    return Gateway(broker, *own_user).start()


@pytest.fixture(scope="module")
def users(broker):
    return {name: broker.user(name) for name in USERS}


@pytest.fixture(scope="module")
def server(request, implementation, work_dir):
    if implementation == "mosquitto":
        users = {name: f"{name}:secret" for name in USERS}
        with work_dir("mosquitto") as work, Mosquitto(work, users=users.values(), acl=ACL_FILE) as mosquitto:
            yield SimpleNamespace(url=mosquitto.url, users=users)
    else:
        yield SimpleNamespace(
            url=request.getfixturevalue("gateway").urls["mqtt"], users=request.getfixturevalue("users")
        )


@pytest.fixture
def connect(server, cleanup):
    """Returns a function that sends CONNECT as a user, and returns the client whether or not it is accepted."""

    def connect(user, client_id=None, **options):
        client = cleanup.enter_context(Client(server.url))
        client.connect(client_id, user=server.users[user], **options)
        return client

    return connect


def test_publishing_and_subscribing_have_separate_rules(connect):
    backend, pump = connect("backend"), connect("pump", "main")
    backend.subscribe("up/#", "down/#", "clients/#", qos=1)
    denied = ["down/pump/a", "up/lamp/a", "up/pump2/a", "/up/pump/a", "up/%u/a", "clients/pump/other"]
    assert [pump.publish(name, "forged", 1).reason for name in denied] == [NOT_AUTHORIZED] * len(denied)
    for name in ["up/pump", "up/pump/a/b", "clients/pump/main"]:
        assert pump.publish(name, name, 1).reason == 0
        assert backend.message().payload == name.encode()


@pytest.mark.parametrize("retain", [False, True])
def test_no_filter_delivers_what_the_rules_forbid(connect, implementation, retain):
    backend, pump, level = connect("backend"), connect("pump"), unique("level")
    broad = ["#", "down/#", "down/+/#", "+/pump/#", "down/lamp/#", "up/pump/#", "$share/g/down/lamp/#"]

    def publish():
        for name in [f"down/lamp/{level}", f"up/pump/{level}", "down/pump/keys", f"down/pump/{level}"]:
            assert backend.publish(name, name, 1, retain=retain).reason < 0x80

    if retain:
        publish()
    # Mosquitto grants every subscription, and filters its messages.
    assert set(pump.subscribe(*broad, qos=1)) == {1 if implementation == "mosquitto" else NOT_AUTHORIZED}
    assert pump.subscribe("down/pump/#", qos=1) == [1]
    if not retain:
        publish()
    backend.publish("down/pump/end", "end", 1)
    assert set(payloads_before(pump, b"end")) == {f"down/pump/{level}".encode()}
    backend.publish(f"down/pump/{level}", b"", 1, retain=True)


@pytest.mark.parametrize(
    ("user", "client_id", "name"),
    [
        ("+", "a", "up/lamp/a"),
        ("#", "a", "up/lamp/a"),
        ("pump/a", "a", "up/pump/a/b"),
        ("pump", "+", "clients/pump/main"),
        ("pump", "#", "clients/pump/main"),
        ("pump", "main/a", "clients/pump/main/a"),
    ],
)
def test_wildcards_and_separators_in_names_match_nothing(request, connect, implementation, user, client_id, name):
    if implementation == "mosquitto" and "/" in user + client_id:
        request.applymarker(pytest.mark.xfail(reason="lets the value span levels (until 2.1)"))
    client = connect(user, client_id)
    assert NOT_AUTHORIZED in (client.connack.reason, client.connack.reason or client.publish(name, qos=1).reason)


def test_client_id_with_a_separator_can_use_the_rules_without_it(connect):
    assert connect("pump", "garage/door").publish("up/pump/a", qos=1).reason < 0x80


def test_will_needs_a_rule(connect):
    backend = connect("backend")
    backend.subscribe("up/+/will", qos=1)
    # Mosquitto accepts the connection, and discards the will.
    for name in ("up/lamp/will", "up/pump/will"):
        connect("pump", will=will(name, name, 1)).close()
    assert backend.message().payload == b"up/pump/will"


def test_another_user_gets_nothing_from_a_session(connect, implementation):
    backend, pump = connect("backend"), connect("pump", **PERSISTENT)
    pump.subscribe("down/pump/#", qos=1)
    pump.disconnect()
    backend.publish("down/pump/a", "queued", 1)

    thief = connect("lamp", pump.client_id, **PERSISTENT)
    thief.subscribe("down/lamp/end", qos=1)
    backend.publish("down/pump/a", "live", 1)
    backend.publish("down/lamp/end", "end", 1)
    assert payloads_before(thief, b"end") == []

    # Mosquitto has given the session to the thief, and dropped the messages.
    if implementation == "tailwater":
        pump = connect("pump", pump.client_id, **PERSISTENT)
        assert [pump.message().payload for _ in range(2)] == [b"queued", b"live"]


def test_system_topics_cannot_be_written(connect):
    backend = connect("backend")
    for options in [{}, {"retain": True}]:
        assert backend.publish("$SYS/broker/uptime", "forged", 1, **options).reason == NOT_AUTHORIZED


def test_system_topics_cannot_be_forged_in_other_ways(broker, gateway):
    reader = gateway.subscriber("$SYS/#", user=broker.root)
    reader.subscribe("system/end", qos=1)
    assert gateway.open().connect(user=broker.root, will=will("$SYS/a")).reason == NOT_AUTHORIZED
    broker.produce("messages", [("$SYS/a", "forged through the key")])

    # A Mosquitto bridge reports its state there, which is acknowledged and discarded.
    state = "$SYS/broker/connection/bridge/state"
    for version in (4, 5):
        bridge = gateway.connect("bridge", version, user=broker.root, will=will(state, b"0", 1, retain=True))
        assert [bridge.publish(state, b"1", qos, retain=True).reason for qos in (1, 2)] == [0, 0]
        bridge.close()
    assert reader.publish(state, b"of another client", 1).reason == NOT_AUTHORIZED
    reader.publish("system/end", "end", 1)
    assert payloads_before(reader, b"end") == []
    assert [it.key() for it in broker.consume("messages") if it.key().startswith(b"$SYS")] == [b"$SYS/a"]


def test_rules_grant_nothing_through_other_protocols(broker, gateway, users):
    assert gateway.connect(user=users["lamp"]).publish("up/lamp/a", "confidential", 1).reason == 0
    others = OtherServices(broker).start()
    for user in ("pump", "backend"):
        others.assert_locked_out(users[user], f"up/{user}/a", "confidential")
    others.stop()


def test_commands_manage_and_validate_rules(broker):
    assert "mqtt:up/%u/#" in broker.cli.text("apply", "export")
    rows = broker.cli.rows("acls", "list", "--resource", "mqtt:up/%u/#")
    assert [(it["principal"], it["operation"], it["resource"]) for it in rows] == [("User:*", "write", "mqtt:up/%u/#")]
    for operation, resource, says in [
        ("publish", "mqtt:a/*", "use /#"),
        ("publish", "mqtt:a/#/b", "topic filter"),
        ("publish", "mqtt:a/%u-%c", "whole levels"),
        ("create", "mqtt:a", "publish"),
        ("write", "topic:devices/pump/#", "mqtt:FILTER"),
        ("read", "topic:shop:*", "--x3A"),
        ("publish", "topic:messages", "use write and read"),
    ]:
        broker.cli.run("acls", "allow", "pump", operation, resource, status=2, says=says)

    # The broker checks the rules of other tools.
    acl = {"resource_type": 2, "resource_pattern_type": 3, "principal": "User:a", "host": "*", "operation": 3}
    creations = [{**acl, "resource_name": "mqtt:a+", "permission_type": 3}]
    assert "topic filter" in broker.node.call(30, 2, {"creations": creations})["results"][0]["error_message"]


def test_shared_subscription_needs_a_rule_of_its_own(broker, gateway):
    broker.cli.run("acls", "allow", "Role:workers", "subscribe", "mqtt:$share/workers/#")
    broker.cli.run("acls", "allow", "Role:workers", "subscribe", "mqtt:jobs/#")
    worker = gateway.connect(user=broker.user("worker"))
    broker.wait("the role's rules apply", lambda: worker.subscribe("$share/workers/jobs/#", qos=1) == [1])

    # The last filter includes a denied name.
    denied = ["$share/others/jobs/#", "$share/workers/#", "$share/workers/down/worker/#"]
    assert set(worker.subscribe(*denied)) == {NOT_AUTHORIZED}
    broker.produce("messages", [("jobs/1", "job")])
    assert worker.message().payload == b"job"

    broker.cli.run("acls", "remove", "Role:workers", "mqtt:$share/workers/#", "-y")
    assert closing_reason(worker) == NOT_AUTHORIZED


def test_removed_rule_suspends_only_its_subscription(broker, gateway, own_user):
    user = broker.user(name := unique("user"), "mqtt:news/#=subscribe")
    second = Gateway(broker, *own_user).start()
    client, backend = gateway.connect(user=user, **PERSISTENT), gateway.connect(user=broker.root)
    broker.wait("the rule applies", lambda: client.subscribe("news/#", f"down/{name}", qos=1) == [1, 1])
    backend.publish("news/a", "unacknowledged", 1)
    client.expect(PUBLISH)

    broker.cli.run("acls", "remove", name, "-y")
    assert closing_reason(client) == NOT_AUTHORIZED
    probe = second.connect(user=user)
    broker.wait("the other gateway knows", lambda: probe.subscribe("news/a") != [0] or not probe.unsubscribe("news/a"))
    backend.publish("news/a", "forbidden", 1)
    backend.publish(f"down/{name}", "end", 1)
    assert payloads_before(client := second.resume(client, user=user), b"end") == []

    broker.cli.run("acls", "allow", name, "subscribe", "mqtt:news/#")
    assert "allowed again" in client.until_closed()[-1].properties["reason_string"]
    client = second.resume(client, user=user)
    backend.publish("news/a", "allowed", 1)
    assert client.message().payload == b"allowed"
    second.stop()


def test_delayed_will_is_discarded_with_its_rule(broker, gateway):
    user = broker.user(name := unique("user"), "mqtt:wills/#=publish")
    watcher, probe = gateway.subscriber("wills/#", user=broker.root), gateway.connect(user=user)
    broker.wait("the rule applies", lambda: probe.publish("wills/probe", "probe", 1).reason == 0)
    client = gateway.connect(user=user, will=will("wills/a", "will", 1, will_delay=3600), **PERSISTENT)
    client.disconnect(reason=4)

    broker.cli.run("acls", "remove", name, "-y")
    broker.wait("the rule is gone", lambda: probe.publish("wills/probe", "probe", 1).reason == NOT_AUTHORIZED)
    # A clean start makes the will due.
    gateway.connect(client.client_id, user=user)
    watcher.publish("wills/end", "end", 1)
    assert set(payloads_before(watcher, b"end")) == {b"probe"}


@pytest.mark.parametrize("change", ["password", "user", "denial"])
def test_revocation_closes_only_the_connections_of_its_user(broker, gateway, users, change):
    user = broker.user(name := unique("user"))
    client, other = gateway.connect(user=user), gateway.connect(user=users["lamp"])
    if change == "password":
        changed = broker.user(name)
    else:
        broker.cli.run(
            *(["users", "remove", name, "-y"] if change == "user" else ["acls", "deny", name, "all", "mqtt:#"])
        )

    assert closing_reason(client) == NOT_AUTHORIZED
    assert gateway.open().connect(user=user).reason == (NOT_AUTHORIZED if change == "denial" else BAD_CREDENTIALS)
    other.ping()
    if change == "password":
        gateway.connect(user=changed)


def test_tokens_have_the_rules_of_the_user_that_the_broker_names(deploy):
    with deploy("tokens", Standalone) as broker:
        provider = Provider(broker.work)
        broker.enable_acls().configure(
            {
                "roles": "pumps=Group:pumps",
                "sasl.enabled.mechanisms": "SCRAM-SHA-256,OAUTHBEARER",
                "sasl.oauthbearer.jwks.endpoint.url": f"file://{provider.jwks}",
                "sasl.oauthbearer.sub.claim.name": "device",
                "sasl.oauthbearer.allow.unverified.audience": "true",
                "sasl.oauthbearer.allow.unverified.issuer": "true",
            }
        ).start()
        broker.cli.run("acls", "allow", "Role:pumps", "publish", "mqtt:up/%u")
        owner = broker.user("owner", "mqtt:owned/%u=publish")
        file, as_owner = broker.work / "token", ["-F", broker.properties(owner), "-b", broker.sasl_bootstrap]
        broker.cli.run("tokens", "create", "--to", file, *as_owner)
        delegated = ":".join(re.search('username="(.*?)" password="(.*?)"', file.read_text()).groups())

        mechanisms = ["-X", "sasl.mechanism=SCRAM-SHA-256,OAUTHBEARER"]
        gateway = Gateway(broker, *create_service_users(broker, ["mqtt"]), *mechanisms).start()
        assert gateway.connect(user=delegated).publish("owned/owner", qos=1).reason == 0

        assert gateway.open().connect(user=f"any:{provider.token(device='lamp')}").reason == NOT_AUTHORIZED
        token = provider.token(sub="lamp", device="pump", groups=["pumps"], exp=int(time.time()) + 12)
        client = gateway.connect(user=f"lamp:{token}")
        assert [client.publish(f"up/{it}", qos=1).reason for it in ("pump", "lamp")] == [0, NOT_AUTHORIZED]
        assert closing_reason(client) == NOT_AUTHORIZED


@pytest.mark.brokers("kafka")
def test_rules_and_revocation_work_with_apache_kafka(unstarted_broker):
    kafka = unstarted_broker.enable_acls().start()
    user = kafka.user("pump", "mqtt:up/%u=publish")
    gateway = Gateway(kafka, *create_service_users(kafka, ["mqtt"])).start()
    client = gateway.connect(user=user)
    assert [client.publish(f"up/{it}", qos=1).reason for it in ("pump", "lamp")] == [0, NOT_AUTHORIZED]
    kafka.cli.run("acls", "remove", "pump", "-y")
    assert closing_reason(client) == NOT_AUTHORIZED

    kafka.cli.run("acls", "allow", "pump", "publish", "mqtt:up/%u")
    client = kafka.wait("the rule applies", lambda: (it := gateway.open()).connect(user=user).reason == 0 and it)
    kafka.cli.run("users", "remove", "pump", "-y")
    assert closing_reason(client) == NOT_AUTHORIZED


def openssl(*words):
    subprocess.run(["openssl", *map(str, words)], capture_output=True, check=True)


def issue_certificate(directory, subject, issuer=None):
    """Returns the paths of a new certificate and its key. Without an `issuer`, which is such a pair, it is a CA."""
    certificate, key = (directory / f"{unique(kind)}.pem" for kind in ("certificate", "key"))
    signing = ["-CA", issuer[0], "-CAkey", issuer[1], "-addext", "basicConstraints=CA:FALSE"] if issuer else []
    algorithm = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]
    openssl("req", "-x509", *algorithm, "-subj", subject, *signing, "-keyout", key, "-out", certificate)
    return certificate, key


def test_client_certificate_names_the_user(broker, own_user, users, cleanup):
    def open_with(subject, issuer, scheme="mqtts"):
        identity = issue_certificate(broker.work, subject, issuer)
        return cleanup.enter_context(Client(f"{scheme}://{address}", ca=ca, identity=identity))

    devices, strangers = issue_certificate(broker.work, "/CN=devices"), issue_certificate(broker.work, "/CN=strangers")
    ca, key = self_signed_certificate(broker.work)
    flags = ["--services-tls-cert", ca, "--services-tls-key", key, "--mqtt-client-ca", devices[0]]
    gateway = ServicesProcess(broker, ["mqtt"], *own_user, *flags, ca=ca).start()
    address = authority(gateway.urls["mqtt"])

    # The name in CONNECT does not count, and neither do the Kafka ACLs of a user with the certificate's name.
    for scheme, name in [("mqtts", "certified"), ("wss", "certified"), ("mqtts", broker.root.split(":")[0])]:
        client = open_with(f"/O=acme/CN={name}", devices, scheme).connected(user="backend")
        assert [client.publish(f"up/{it}/a", qos=1).reason for it in (name, "backend")] == [0, NOT_AUTHORIZED]
    for subject in ["/O=acme", "/CN=pump/CN=lamp", "/CN=*", "/CN=ANONYMOUS", "/CN=#"]:
        assert open_with(subject, devices).connect().reason == NOT_AUTHORIZED, subject
    with pytest.raises((Closed, ssl.SSLError, ConnectionError)):
        open_with("/CN=certified", strangers).connect()
    cleanup.enter_context(Client(f"mqtts://{address}", ca=ca)).connected(user=users["pump"])

    certificate, key = issue_certificate(broker.work, "/CN=tool", devices)
    options = ["--cafile", ca, "--cert", certificate, "--key", key, "-q", "1", "-m", "by certificate"]
    subprocess.run(["mosquitto_pub", "-L", f"mqtts://{address}/up/tool/a", *options], check=True)
    assert broker.consume("messages")[-1].value() == b"by certificate"

    stolen = open_with("/CN=stolen", devices).connected()
    broker.cli.run("acls", "deny", "stolen", "all", "mqtt:#")
    assert closing_reason(stolen) == NOT_AUTHORIZED
    assert open_with("/CN=stolen", devices).connect().reason == NOT_AUTHORIZED

    log = gateway.log.read_text()
    assert "rejected a client certificate" in log and "rejected an MQTT connection" in log
    gateway.stop()


def test_client_certificates_need_tls_and_a_readable_ca(broker, own_user):
    ca, key = self_signed_certificate(broker.work, "other")
    for flags, error in [
        (["--mqtt-client-ca", ca], "need TLS"),
        (["--services-tls-cert", ca, "--services-tls-key", key, "--mqtt-client-ca", "absent.pem"], "absent.pem"),
    ]:
        gateway = Gateway(broker, *own_user, *flags)
        gateway.spawn(broker.node.binary, "services", *gateway.flags)
        gateway.expect_error(error)
