"""A stock client of each protocol, for the topic `messages`.

Each function subscribes. It returns a function that writes a key and a value, and an iterator of the pairs that it reads.
"""

import base64
import queue
from urllib.parse import urlsplit

import paho.mqtt.client as paho
from proton import Message

from system.gateways import amqp_support
from system.gateways.api_clients import PRODUCE, Graphql, Grpc
from system.gateways.redis_support import RedisEndpoint
from system.harness.process import TIMEOUT_S
from system.harness.waiting import wait_until
from system.harness.web import authority

GATEWAYS = ["mqtt", "amqp", "redis", "grpc", "graphql"]
TOPIC = "messages"


def kafka(services, cleanup):
    def read():
        yield from ((it.key(), it.value()) for it in services.broker.consume(TOPIC))

    return lambda *record: services.broker.produce(TOPIC, [record]), read()


def mqtt(services, cleanup):
    client, events = paho.Client(paho.CallbackAPIVersion.VERSION2, "<b>thermostat"), queue.Queue()
    client.on_subscribe = lambda *_: events.put("subscribed")
    # Paho reconnects, but does not subscribe again.
    client.on_disconnect = lambda *_: events.put(None)
    client.on_message = lambda _client, _data, it: events.put((it.topic.encode(), it.payload))
    client.connect("127.0.0.1", urlsplit(services.urls["mqtt"]).port)
    client.loop_start()
    cleanup.callback(client.loop_stop)
    cleanup.callback(client.disconnect)
    client.subscribe("from/#", qos=1)
    assert events.get(timeout=TIMEOUT_S) == "subscribed"

    def write(key, value):
        sent = client.publish(key.decode(), value, qos=2)
        wait_until("the message is acknowledged", lambda: sent.is_published() or not client.is_connected(), TIMEOUT_S)
        assert sent.is_published()

    return write, iter(lambda: events.get(timeout=TIMEOUT_S), None)


def amqp_stream(services, cleanup, address=f"/topics/{TOPIC}"):
    client = cleanup.enter_context(amqp_support.Client(f"amqp://{authority(services.urls['amqp'])}"))
    messages = iter(client.receiver(address).receive, None)

    def write(key, value):
        client.send(address, Message(value, subject=key.decode(), inferred=True))

    return write, ((it.subject.encode(), bytes(it.body)) for it in messages)


def amqp_queue(services, cleanup):
    return amqp_stream(services, cleanup, f"/queues/{TOPIC}")


def redis_client(services, cleanup):
    return cleanup.enter_context(RedisEndpoint(urlsplit(services.urls["redis"]).port).client())


def redis_channel(services, cleanup):
    client = redis_client(services, cleanup)
    subscriber = cleanup.enter_context(client.pubsub())
    subscriber.psubscribe("from/*")
    messages = subscriber.listen()
    next(messages)
    return client.publish, ((it["channel"], it["data"]) for it in messages)


def redis_stream(services, cleanup):
    client = redis_client(services, cleanup)

    def read():
        yield from ((it[b"key"], it[b"value"]) for _, it in client.xrange(TOPIC))

    return lambda key, value: client.xadd(TOPIC, {"key": key, "value": value}), read()


def grpc(services, cleanup):
    call = Grpc(services)
    cleanup.callback(call.channel.close)
    responses = call("Subscribe", topic=TOPIC)
    cleanup.callback(responses.cancel)
    next(responses)
    pairs = ((it.record.key, it.record.value) for it in responses if it.HasField("record"))
    return lambda key, value: call("Produce", topic=TOPIC, records=[{"key": key, "value": value}]), pairs


def graphql(services, cleanup):
    call = Graphql(services)

    def write(key, value):
        call(
            PRODUCE,
            topic=TOPIC,
            records=[{"key": {"text": key.decode()}, "value": {"base64": base64.b64encode(value).decode()}}],
        )

    def read():
        page = call('{ records(topic: "%s", offset: "0") { records { key { base64 } value { base64 } } } }' % TOPIC)[
            "records"
        ]
        yield from (tuple(base64.b64decode(it[part]["base64"]) for part in ("key", "value")) for it in page["records"])

    return write, read()
