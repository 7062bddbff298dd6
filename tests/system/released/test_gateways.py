"""The state of the schema registry, of MQTT sessions, of Redis groups and of the HTTP API's idempotency keys."""

import json

from system.gateways.mqtt_client import PUBLISH, PUBREC, Client
from system.gateways.redis_support import RedisEndpoint
from system.harness.services import ServicesProcess
from system.harness.web import request
from system.released.brokers import Broker, values
from system.services.schemas import caller, record

PERSISTENT = {"clean": False, "session_expiry": 86_400}
MONEY = 'syntax = "proto3"; package shop; message Money { int64 cents = 1; }'
INVOICE = 'syntax = "proto3"; package shop; import "money.proto"; message Invoice { string id = 1; Money total = 2; }'
CUSTOMER = {"type": "object", "properties": {"name": {"type": "string"}}, "additionalProperties": False}


def start(release, *names):
    broker = release.deploy(Broker).start()
    return broker, ServicesProcess(broker, names).start()


def read_schemas(registry):
    subjects = registry("GET", "/subjects?deleted=true").ok()
    return {
        "subjects": registry("GET", "/subjects").ok(),
        "versions": [
            registry("GET", f"/subjects/{subject}/versions/{version}?deleted=true").ok()
            for subject in subjects
            for version in registry("GET", f"/subjects/{subject}/versions?deleted=true").ok()
        ],
        "settings": [registry("GET", path).ok() for path in ("/config", "/config/orders", "/mode/customers")],
    }


def write_schemas(release):
    _, services = start(release, "registry")
    registry = caller(services.urls["registry"])
    reference = {"name": "money.proto", "subject": "money", "version": 1}
    for subject, schema in [
        ("orders", record("id")),
        ("orders", record("id", "price?")),
        ("money", {"schemaType": "PROTOBUF", "schema": MONEY}),
        ("invoices", {"schemaType": "PROTOBUF", "schema": INVOICE, "references": [reference]}),
        ("customers", {"schemaType": "JSON", "schema": json.dumps(CUSTOMER)}),
        ("hidden", record("a", name="Hidden")),
        ("erased", record("a", name="Erased")),
    ]:
        registry("POST", f"/subjects/{subject}/versions", schema).ok()

    for path in ("hidden", "erased", "erased?permanent=true"):
        registry("DELETE", f"/subjects/{path}").ok()
    registry("PUT", "/config", {"compatibility": "FORWARD"}).ok()
    registry("PUT", "/config/orders", {"compatibility": "FULL_TRANSITIVE"}).ok()
    registry("PUT", "/mode/customers", {"mode": "READONLY"}).ok()
    release.same("stored", read_schemas(registry))


def test_schemas(release):
    release.open("schemas", write_schemas)
    _, services = start(release, "registry")
    registry = caller(services.urls["registry"])
    release.same("stored", read_schemas(registry))

    # A known schema keeps its ID, and the ID of the erased schema is not used again.
    assert registry("POST", "/subjects/copy/versions", record("id")).ok()["id"] == 1
    assert registry("POST", "/subjects/copy2/versions", {"schemaType": "PROTOBUF", "schema": MONEY}).ok()["id"] == 3
    assert registry("POST", "/subjects/orders/versions", record("id", "price?", "tax?")).ok()["id"] == 8
    registry("POST", "/subjects/orders/versions", record("id", "required")).ok(409)
    registry("DELETE", "/subjects/money").ok(422)


class Gateways:
    def __init__(self, release):
        self.running = release.running
        self.broker, self.services = start(release, "mqtt", "redis", "http")
        endpoint = RedisEndpoint(self.services.urls["redis"].rpartition(":")[2])
        self.redis = self.running.enter_context(endpoint.client(decode_responses=True))

    def mqtt(self, client_id, version=5, **options):
        return self.running.enter_context(Client(self.services.urls["mqtt"], version)).connected(client_id, **options)

    def post(self, key):
        url = f"{self.services.urls['http']}/v1/topics/posted/records"
        return request("POST", url, {"order": key}, {"Idempotency-Key": key})

    def read_streams(self):
        redis = self.redis
        pending = redis.xpending_range("jobs", "workers", "-", "+", 100)
        return {
            "entries": redis.xrange("jobs"),
            "groups": redis.xinfo_groups("jobs"),
            "consumers": [[each["name"], each["pending"]] for each in redis.xinfo_consumers("jobs", "workers")],
            "pending": [[each["message_id"], each["consumer"], each["times_delivered"]] for each in pending],
        }


def received(client):
    """Acknowledges and returns the messages before the one with the payload `end`."""
    return [
        [message.topic, message.payload, message.qos, message.retain, message.dup, message.properties]
        for message in client.messages_before(b"end")
    ]


def write_mqtt(gateways):
    publisher = gateways.mqtt("publisher")
    publisher.publish("state/door", b"open", qos=1, retain=True, content_type="text/plain", user_property=[("a", "b")])
    publisher.publish("state/lamp", b"on", qos=1, retain=True)
    publisher.publish("state/lamp", b"", qos=1, retain=True)

    device, legacy = gateways.mqtt("device", **PERSISTENT), gateways.mqtt("legacy", 4, clean=False)
    assert device.subscribe("rooms/+", qos=2, subscription_id=7) == [2]
    assert legacy.subscribe("rooms/#", qos=1) == [1]
    legacy.disconnect()

    publisher.publish("rooms/1", b"acknowledged", qos=1)
    device.message()
    publisher.publish("rooms/1", b"in flight", qos=2)
    device.expect(PUBLISH)
    device.disconnect()
    publisher.publish("rooms/2", b"waiting", qos=1)

    # The exchange of this message stops before PUBREL.
    sender = gateways.mqtt("sender", **PERSISTENT)
    sender.send(sender.encode.publish("rooms/3", b"once", qos=2, id=9))
    sender.expect(PUBREC, 9)
    sender.disconnect()


def check_mqtt(release, gateways):
    sender = gateways.mqtt("sender", **PERSISTENT)
    assert sender.connack.session_present
    sender.publish("rooms/3", b"once", qos=2, id=9, dup=True)
    sender.publish("rooms/3", b"continued", qos=1)
    sender.publish("rooms/3", b"end", qos=1)

    device, legacy = gateways.mqtt("device", **PERSISTENT), gateways.mqtt("legacy", 4, clean=False)
    assert device.connack.session_present and legacy.connack.session_present
    expected = ["acknowledged", "in flight", "waiting", "once", "continued"]
    assert [message[1] for message in release.same("MQTT 5 session", received(device))] == expected[1:]
    assert [message[1] for message in release.same("MQTT 3 session", received(legacy))] == expected

    reader = gateways.mqtt("reader")
    assert reader.subscribe("state/#", qos=1) == [1]
    sender.publish("state/end", b"end", qos=1)
    assert [message[:2] for message in release.same("retained", received(reader))] == [["state/door", "open"]]


def write_gateways(release):
    gateways = Gateways(release)
    write_mqtt(gateways)

    redis = gateways.redis
    ids = [redis.xadd("jobs", {"number": number, "kind": "print"}) for number in range(5)]
    redis.xgroup_create("jobs", "workers", "0")
    redis.xgroup_create("jobs", "auditors", "$")
    redis.xreadgroup("workers", "ann", {"jobs": ">"}, count=4)
    redis.xack("jobs", "workers", ids[1])
    redis.xclaim("jobs", "workers", "bob", 0, [ids[2]])
    release.same("streams", gateways.read_streams())

    gateways.broker.topic(name="posted")
    release.same("posted", gateways.post("first").ok())


def test_mqtt_redis_and_http(release):
    release.open("gateways", write_gateways)
    gateways = Gateways(release)
    check_mqtt(release, gateways)

    redis = gateways.redis
    stored = release.same("streams", gateways.read_streams())
    ids = [entry_id for entry_id, _ in stored["entries"]] + [redis.xadd("jobs", {"number": 5})]
    assert redis.xack("jobs", "workers", ids[0], ids[1]) == 1
    redis.xreadgroup("workers", "bob", {"jobs": ">"})
    assert [each[:2] for each in gateways.read_streams()["pending"]] == [
        [ids[2], "bob"],
        [ids[3], "ann"],
        [ids[4], "bob"],
        [ids[5], "bob"],
    ]

    repeated = gateways.post("first")
    release.same("posted", repeated.ok())
    assert repeated.headers["Idempotency-Replayed"] == "true"
    gateways.post("second").ok()
    assert [json.loads(value)["order"] for value in values(gateways.broker, "posted")] == ["first", "second"]
