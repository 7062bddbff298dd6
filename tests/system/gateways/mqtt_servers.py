"""The fixtures with which a test runs against the MQTT gateway and, if slow tests are enabled, against Mosquitto."""

import fnmatch
from types import SimpleNamespace

import pytest

from system.gateways.mqtt_client import Client, will
from system.harness.cluster import Standalone
from system.harness.deployment import unique
from system.harness.mosquitto import Mosquitto, self_signed_certificate
from system.harness.services import ServicesProcess
from system.harness.web import authority

__all__ = ["implementation", "mqtt", "secure_server", "server", "topic"]

# The tests that Mosquitto 2.0.11 fails, as patterns of NAME/PARAMETERS, and what it does instead.
MOSQUITTO_DEVIATIONS = {
    "*response-wildcard": "accepts it (fixed by 2.0.20)",
    "violation*-ping-*": "accepts it (fixed by 2.0.20)",
    "violation*-puback-flags": "accepts it (fixed by 2.0.20)",
    "violation*-dup-with-qos-0": "accepts it (fixed by 2.0.20)",
    "violation*-shared-no-local": "accepts it (fixed by 2.0.20)",
    "violation*-publish-subscription-id": "accepts it",
    "violation*-second-connect": "discards the will",
    "websocket_takes_only_binary_frames/*": "accepts text frames",
    "takeover_closes_the_old_connection/v5": "sends no DISCONNECT (fixed by 2.0.20)",
    "takeover_publishes_the_will/False-*": "discards the will if the session is resumed",
    "end_of_the_session_ends_the_will_delay/*0-v5": "does not publish the will then",
    "negative_acknowledgement*/2-*": "sends no further message after a negative PUBREC",
    "receive_maximum_delays_only_messages/*": "exceeds the limit after the first acknowledgement (fixed by 2.0.20)",
    "lower_receive_maximum*": "resends all at once",
    "message_over_the_maximum_packet_size*": "exceeds the limit by one byte",
    "qos_2_message_does_not_expire_in_flight/*": "discards it",
    "overlapping_subscriptions*/v4": "uses the QoS of the first match",
    "invalid_filter*/v5-$share/[/+]*": "accepts it",
    "invalid_filter*/v5-$share/g": "accepts it (fixed by 2.0.20)",
    "invalid_filter*/v5-$share/g/": "accepts it (fixed by 2.0.20)",
    "each_share_name*": "sends retained messages to shared subscriptions (fixed by 2.0.20)",
}
SENTINEL = b"sentinel"


@pytest.fixture(scope="module", params=["tailwater", pytest.param("mosquitto", marks=pytest.mark.slow)])
def implementation(request):
    return request.param


def gateway_urls(gateway, *schemes):
    return {scheme: f"{scheme}://{authority(gateway.urls['mqtt'])}" for scheme in schemes}


@pytest.fixture(scope="module")
def server(implementation, deploy, work_dir):
    """A server without authentication, with `urls` for mqtt and ws. The gateway cannot write 200 bytes below `small`."""
    if implementation == "mosquitto":
        with work_dir("mosquitto") as work, Mosquitto(work) as mosquitto:
            yield mosquitto
    else:
        with deploy("mqtt", Standalone) as broker:
            broker.start().topic(partitions=3, name="messages")
            broker.topic(configs={"max.message.bytes": "200"}, name="small")
            gateway = ServicesProcess(
                broker, ["mqtt"], "--services-routes", "small/#=small,$app/#=messages,#=messages"
            ).start()
            yield SimpleNamespace(urls=gateway_urls(gateway, "mqtt", "ws"))


@pytest.fixture(scope="module")
def secure_server(implementation, deploy, work_dir):
    """A server with `urls` for mqtts and wss, its `ca`, and a `user` who may use only the topics below `allowed`."""
    if implementation == "mosquitto":
        with (
            work_dir("mosquitto") as work,
            Mosquitto(work, users=["device:secret"], acl="user device\ntopic allowed/#\n") as mosquitto,
        ):
            yield SimpleNamespace(urls=mosquitto.urls, ca=mosquitto.ca, user="device:secret")
    else:
        with deploy("mqtt", Standalone) as broker:
            broker.enable_acls().start().topic(name="messages")
            user, (ca, key) = broker.user("device", "mqtt:allowed/#=all"), self_signed_certificate(broker.work)
            flags = [
                "--services-tls-cert",
                ca,
                "--services-tls-key",
                key,
                "--mqtt-client-config",
                broker.properties(broker.root),
            ]
            yield SimpleNamespace(
                urls=gateway_urls(ServicesProcess(broker, ["mqtt"], *flags, ca=ca).start(), "mqtts", "wss"),
                ca=ca,
                user=user,
            )


@pytest.fixture
def topic():
    return unique("topic")


class Clients:
    """Clients of one version, which are closed at the end of the test."""

    def __init__(self, server, version, cleanup, timeout_s):
        self.server, self.version, self.cleanup, self.timeout_s = server, version, cleanup, timeout_s

    def open(self, scheme="mqtt", version=None):
        return self.cleanup.enter_context(
            Client(self.server.urls[scheme], version or self.version, timeout_s=self.timeout_s)
        )

    def connect(self, client_id=None, **options):
        return self.open().connected(client_id, **options)

    def persistent(self, client_id=None, session_expiry=3600, **options):
        return self.connect(client_id, clean=False, session_expiry=session_expiry, **options)

    def reconnect(self, client, **options):
        """Ends a connection in an orderly way, so that the server has seen all its packets, and resumes its session."""
        client.disconnect()
        resumed = self.persistent(client.client_id, **options)
        assert resumed.connack.session_present
        return resumed

    def subscriber(self, *filters, qos=1, options=0, **connect_options):
        client = self.persistent(**connect_options)
        assert client.subscribe(*filters, qos=qos, options=options) == [qos] * len(filters)
        return client

    def publish(self, topic, *payloads, qos=1, **options):
        with self.connect() as client:
            for payload in payloads:
                assert client.publish(topic, payload, qos, **options).reason < 0x80

    def messages(self, client, topic):
        """Returns all messages that a subscriber of `topic` has yet to read. A later message proves that there are no more."""
        self.publish(topic, SENTINEL)
        return client.messages_before(SENTINEL)

    def payloads(self, client, topic):
        return [message.payload for message in self.messages(client, topic)]

    def let_pass(self, seconds):
        """Waits until the server's clock has advanced, which a delayed will shows."""
        watcher = self.subscriber(topic := unique("timer"))
        self.open(version=5).connected(session_expiry=3600, will=will(topic, will_delay=seconds)).close()
        watcher.socket.settimeout(seconds + 30)
        watcher.message()


@pytest.fixture
def mqtt(request, implementation, server, version, cleanup):
    name = f"{request.node.originalname.removeprefix('test_')}/{request.node.callspec.id.removeprefix('mosquitto-')}"
    for pattern, reason in MOSQUITTO_DEVIATIONS.items():
        if implementation == "mosquitto" and fnmatch.fnmatch(name, pattern):
            request.applymarker(pytest.mark.xfail(reason=reason))
            return Clients(server, version, cleanup, timeout_s=2)
    return Clients(server, version, cleanup, timeout_s=30)
