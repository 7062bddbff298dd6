"""The MQTT source and output of pipelines, against Mosquitto and against a scripted server."""

import select
import signal
import socket

import pytest

from system.analytics.connectors import Connector
from system.analytics.pipelines import alter, written
from system.analytics.processors import signal_workers
from system.gateways.mqtt_client import CONNACK, CONNECT, PINGREQ, PUBACK, SUBACK, SUBSCRIBE, Client, Encoder, frame
from system.harness.deployment import unique
from system.harness.mosquitto import Mosquitto, self_signed_certificate

PROPERTIES = {
    "content_type": "text/plain",
    "correlation_data": b"\xff",
    "response_topic": "reply",
    "user_property": [("a", "1"), ("a", "2")],
}
HEADERS = [
    ("content-type", b"text/plain"),
    ("correlation-id", b"\xff"),
    ("reply-to", b"reply"),
    ("a", b"1"),
    ("a", b"2"),
]
ENCODE = Encoder(5)


@pytest.fixture
def mosquitto(broker, cleanup):
    return cleanup.enter_context(Mosquitto(broker.work, "max_queued_messages 0"))


def publish(mosquitto, topic, *payloads, **options):
    with Client(mosquitto.url).connected() as client:
        for payload in payloads:
            assert client.publish(topic, payload, 1, **options).reason < 0x80


def values(broker, topic):
    return [it.value() for it in broker.consume(topic)]


def start_source(broker, pipelines, mosquitto, **settings):
    """Returns the name and the topic of a pipeline that has read a retained message from in/#."""
    publish(mosquitto, "in/state", "retained", retain=True)
    name = pipelines.create(
        source={"mqtt": {"url": mosquitto.url, "filters": ["in/#"], **settings}},
        output={"topic": (topic := broker.topic())},
    )
    written(pipelines, name, 1)
    return name, topic


def skip_errors(pipelines, name):
    alter(pipelines, name, on_error="skip")
    pipelines.request("POST", f"/{name}/resume").ok()


def test_bridge_keeps_topics_payloads_and_properties(broker, pipelines, mosquitto, cleanup):
    name, topic = start_source(broker, pipelines, mosquitto, client_id="bridge")
    pipelines.create(
        source={"topics": [topic]}, output={"mqtt": {"url": mosquitto.url, "topic": "out/{key}", "retain": True}}
    )
    subscriber = cleanup.enter_context(Client(mosquitto.url).connected())
    subscriber.subscribe("out/in/a", qos=2)
    publish(mosquitto, "in/a", b"\0\xff", **PROPERTIES)
    message = subscriber.message()
    assert (message.payload, message.qos, message.properties) == (b"\0\xff", 1, PROPERTIES)
    assert [(it.key(), it.headers()) for it in broker.consume(topic)] == [(b"in/state", None), (b"in/a", HEADERS)]
    subscriber.subscribe("out/in/state")
    assert subscriber.message().retain
    pipelines.request("DELETE", f"/{name}").ok(204)
    assert not cleanup.enter_context(Client(mosquitto.url)).connect("bridge", clean=False).session_present


def test_invalid_settings_are_rejected(pipelines):
    def rejected(says, source, output={"topic": "unused"}):
        response = pipelines.post(
            source={"mqtt": {"url": "mqtt://192.0.2.1", "filters": ["a"], **source}}, output=output
        )
        assert response.status // 100 == 4 and says in response.json["message"] and b"hunter2" not in response.body, (
            response
        )

    rejected("password_secret", {"url": "mqtt://u:hunter2@h"})
    rejected("expected the URL", {"url": "ws://h"})
    rejected("mqtts://", {"password_secret": "p"})
    rejected("mqtts://", {"url": "mqtt://localhost", "ca_secret": "ca"})
    rejected("1 to 100", {"filters": []})
    rejected("topic filter", {"filters": ["a/#/b"]})
    rejected("at least 1", {"session_expiry_s": 0})
    rejected("topic name", {}, {"mqtt": {"url": "mqtt://h", "topic": "a/+"}})
    rejected("another `client_id`", {"client_id": "c"}, {"mqtt": {"url": "mqtt://192.0.2.1", "client_id": "c"}})


@pytest.mark.slow
def test_connectors_with_tls_a_certificate_and_a_password(broker, service, pipelines, cleanup, tmp_path):
    certificate, key = self_signed_certificate(tmp_path, "client")
    mosquitto = cleanup.enter_context(
        Mosquitto(broker.work, f"cafile {certificate}", "require_certificate true", users=["bridge:hunter2"])
    )
    secrets = {
        "password": "hunter2",
        "ca": mosquitto.ca.read_text(),
        "certificate": certificate.read_text() + key.read_text(),
    }
    for name, text in secrets.items():
        (service.secrets / name).write_text(text)
    url, topic = mosquitto.urls["mqtts"].replace("//", "//bridge@"), broker.topic()
    common = {"mqtt.server.uri": url, **{f"mqtt.{name}": f"${{secret:{name}}}" for name in secrets}}
    with Client(mosquitto.url).connected(user="bridge:hunter2") as client:
        client.subscribe("out")
        client.publish("b", "secure", 1, retain=True)
        Connector(service.url, cleanup).create(
            {"connector.class": "tailwater.MqttSource", "mqtt.topics": "a, b", "topic": topic, **common}
        ).ok(201)
        Connector(service.url, cleanup).create(
            {"connector.class": "tailwater.MqttSink", "topics": topic, "mqtt.topic": "out", **common}
        ).ok(201)
        assert client.message().payload == b"secure"
    for missing, says in [("password", "NotAuthorized"), ("ca", "TLS failed")]:
        source = {"url": url, "filters": ["b"], **{f"{name}_secret": name for name in secrets if name != missing}}
        pipelines.wait_for_state(pipelines.create(source={"mqtt": source}, output={"topic": topic}), "retrying", says)


@pytest.mark.slow
def test_kills_lose_no_message(broker, service, pipelines, mosquitto):
    name, topic = start_source(broker, pipelines, mosquitto)
    reader = {"client_id": "reader", "clean": False, "session_expiry": 3600}
    with Client(mosquitto.url).connected(**reader) as client:
        client.subscribe("out", qos=1)
    pipelines.create(source={"topics": [topic]}, output={"mqtt": {"url": mosquitto.url, "topic": "out"}})
    sent = [b"retained"]
    for fault in [
        lambda: signal_workers(service, signal.SIGKILL),
        lambda: mosquitto.stop() or mosquitto.start(),
        service.kill,
    ]:
        batch = [unique("message").encode() for _ in range(500)]
        # The source receives these, but cannot commit them.
        with broker.node.paused():
            publish(mosquitto, "in/a", *batch)
            fault()
        if not service.process:
            service.start()
        sent += batch
        broker.wait("the batch arrives", lambda: sent[-1] in values(broker, topic))
    assert list(dict.fromkeys(values(broker, topic))) == sent and values(broker, topic).count(b"retained") == 1
    with Client(mosquitto.url).connected(**reader) as client:
        assert list(dict.fromkeys(it.payload for it in client.messages_before(sent[-1]))) == sent[:-1]


@pytest.mark.slow
def test_lost_session_fails_until_it_is_accepted(broker, pipelines, mosquitto):
    name, topic = start_source(broker, pipelines, mosquitto)
    mosquitto.restart()
    failed = pipelines.wait_for_state(name, "failed", "lost the session")
    publish(mosquitto, "in/a", "later")
    pipelines.request("POST", f"/{name}/resume").ok()
    pipelines.wait(name, lambda it: it["state"] == "failed" and it["last_commit_ms"] > failed["last_commit_ms"])
    assert values(broker, topic) == [b"retained"]
    skip_errors(pipelines, name)
    status = pipelines.wait(name, lambda it: it["records_written"] == 2)
    assert status["records_rejected"] == 1 and "lost the session" in status["warning"]
    assert values(broker, topic) == [b"retained", b"later"]


@pytest.mark.slow
@pytest.mark.parametrize("size", [2 << 20, 9 << 20], ids=["for-the-topic", "for-the-source"])
def test_oversized_message_follows_the_error_policy(broker, pipelines, mosquitto, size):
    name, topic = start_source(broker, pipelines, mosquitto)
    publish(mosquitto, "in/a", bytes(size), "next")
    pipelines.wait_for_state(name, "failed", "bytes")
    skip_errors(pipelines, name)
    assert pipelines.wait(name, lambda it: it["records_written"] == 2)["records_rejected"] == 1
    assert values(broker, topic) == [b"retained", b"next"]


@pytest.mark.slow
def test_output_rejects_single_records_and_repeats_no_others(broker, pipelines, cleanup):
    mosquitto, topic = (
        cleanup.enter_context(Mosquitto(broker.work, "max_packet_size 1000", acl="topic ok/#\n")),
        broker.topic(),
    )
    subscriber = cleanup.enter_context(Client(mosquitto.url).connected())
    subscriber.subscribe("ok/#", qos=1)
    bad = [(key, "bad") for key in (None, "", "ok/+", "ok/\n", b"ok/\xff", "$CONTROL/x", "denied")] + [
        ("ok", "x" * 1000)
    ]
    records = [record for number, each in enumerate(bad) for record in [("ok", str(number)), each, ("ok", None)]]
    broker.produce(topic, [*records, ("ok", "end")], headers=[("binary", b"\xff"), ("null", None), ("reply-to", b"#")])
    name = pipelines.create(source={"topics": [topic]}, output={"mqtt": {"url": mosquitto.url}}, on_error="skip")
    assert [it.payload for it in subscriber.messages_before(b"end")] == [
        it for number in range(len(bad)) for it in (b"%d" % number, b"")
    ]
    pipelines.wait(name, lambda it: it["records_rejected"] == len(bad))
    denied = pipelines.create(
        source={"topics": [topic]}, output={"mqtt": {"url": mosquitto.url, "topic": "denied"}}, on_error="skip"
    )
    pipelines.wait_for_state(denied, "retrying", "NotAuthorized")


class ScriptedConnection:
    """The server's side of a source's next connection, after CONNECT. The source's packets must be shorter than 128 bytes."""

    def __init__(self, listener):
        self.socket = listener.accept()[0]
        self.expect(CONNECT)

    def expect(self, kind):
        while True:
            first, length = self.socket.recv(2, socket.MSG_WAITALL)
            body = self.socket.recv(length, socket.MSG_WAITALL)
            if first >> 4 == kind:
                return body
            assert first >> 4 == PINGREQ, first

    def accept(self, session_present, granted=1):
        self.socket.sendall(frame(CONNACK, bytes([session_present, 0]) + ENCODE.properties({"server_keep_alive": 1})))
        self.socket.sendall(frame(SUBACK, self.expect(SUBSCRIBE)[:2] + bytes([0, granted])))
        return self


@pytest.mark.slow
def test_source_with_an_unusual_server(broker, pipelines):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        source = {"url": f"mqtt://127.0.0.1:{listener.getsockname()[1]}", "filters": ["a"]}
        name = pipelines.create(source={"mqtt": source}, output={"topic": (topic := broker.topic())}, on_error="skip")
        peer = ScriptedConnection(listener).accept(session_present=False)
        peer.expect(PINGREQ)
        peer.socket.sendall(
            ENCODE.publish("a", "malformed", 1, id=7, payload_format=[1, 1])
            + ENCODE.publish("a", "expiring", 1, id=8, **PROPERTIES, message_expiry=0)
        )
        assert [peer.expect(PUBACK)[:2] for _ in range(2)] == [b"\0\x07", b"\0\x08"]
        assert broker.wait("the record is visible", lambda: values(broker, topic)) == [b"expiring"]
        peer.socket.sendall(b"\xff" * 5)
        # The missing CONNACK may have reported a lost session.
        ScriptedConnection(listener).socket.close()
        peer = ScriptedConnection(listener).accept(session_present=True)
        pipelines.wait(name, lambda it: "it is unknown whether" in it.get("warning", ""))
        peer.socket.close()

        def reports_the_denial():
            with ScriptedConnection(listener).accept(session_present=True, granted=0x87).socket as connection:
                connection.recv(1)
            select.select([listener], [], [], 1)
            return b"NotAuthorized" in pipelines.request("GET", f"/{name}").body

        broker.wait("the status shows the denied subscription", reports_the_denial)
