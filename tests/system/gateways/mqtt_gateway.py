"""An MQTT gateway in its own process, for the tests that concern only Tailwater."""

import re

from system.gateways.mqtt_client import DISCONNECT, Client
from system.harness.services import ServicesProcess
from system.harness.web import request

PERSISTENT = {"clean": False, "session_expiry": 3600}
UNSPECIFIED, REJECTED, BAD_CREDENTIALS, NOT_AUTHORIZED, UNAVAILABLE = 0x80, 0x83, 0x86, 0x87, 0x88
SHUTTING_DOWN, TAKEN_OVER, RECEIVE_MAXIMUM, TOO_LARGE, QUOTA = 0x8B, 0x8E, 0x93, 0x95, 0x97
ADMINISTRATIVE = 0x98


class Gateway(ServicesProcess):
    """The gateway. Its clients are closed with the broker."""

    def __init__(self, broker, *flags):
        super().__init__(broker, ["mqtt"], *flags)

    def open(self, version=5):
        return self.broker.cleanup.enter_context(Client(self.urls["mqtt"], version))

    def connect(self, client_id=None, version=5, **options):
        return self.open(version).connected(client_id, **options)

    def subscriber(self, topic_filter, qos=1, **options):
        client = self.connect(**options)
        assert client.subscribe(topic_filter, qos=qos) == [qos]
        return client

    def resume(self, client, **options):
        resumed = self.connect(client.client_id, client.version, **PERSISTENT, **options)
        assert resumed.connack.session_present
        return resumed

    def get(self, path):
        return request("GET", self.urls["mqtt"] + path, user=self.broker.root)

    def metric(self, name):
        return int(re.search(rf"^tailwater_mqtt_{name} (\d+)$", self.get("/metrics").body.decode(), re.MULTILINE)[1])


def closing_reason(client):
    """Waits until the server closes a connection, and returns the reason of its DISCONNECT, which must be the only packet."""
    (packet,) = client.until_closed()
    assert packet.kind == DISCONNECT
    return packet.reason


def payloads_before(client, sentinel):
    return [message.payload for message in client.messages_before(sentinel)]
