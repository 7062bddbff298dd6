"""MQTT sessions move between gateways, and survive the loss of a gateway or a broker."""

import contextlib
import itertools
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from system.gateways.mqtt_client import PUBCOMP, PUBLISH, PUBREC, PUBREL, will
from system.gateways.mqtt_gateway import (
    PERSISTENT,
    SHUTTING_DOWN,
    TAKEN_OVER,
    UNAVAILABLE,
    UNSPECIFIED,
    Gateway,
    closing_reason,
    payloads_before,
)
from system.harness.cluster import Standalone
from system.harness.deployment import unique
from system.harness.waiting import wait_until


@pytest.fixture
def broker(request, deploy):
    with deploy(request.node.name, Standalone) as broker:
        yield broker.start()


def two_gateways(broker):
    return [Gateway(broker).start() for _ in range(2)]


def test_session_and_retained_messages_move_between_gateways(broker):
    first, second = two_gateways(broker)
    client = first.subscriber("a", **PERSISTENT)
    client.publish("a", b"1", 1, retain=True)
    sent = client.expect(PUBLISH)
    moved = second.resume(client)
    assert closing_reason(client) == TAKEN_OVER
    again = moved.message()
    assert (again.id, again.payload, again.dup) == (sent.id, b"1", True)
    assert second.subscriber("a").message().retain
    second.stop()
    assert closing_reason(moved) == SHUTTING_DOWN
    first.resume(client)


def test_shared_subscription_spans_gateways(broker):
    leaves, stays = (gateway.subscriber("$share/g/jobs", receive_maximum=1) for gateway in two_gateways(broker))
    broker.produce("messages", [("jobs", str(number)) for number in range(20)])
    leaves.expect(PUBLISH)
    leaves.close()
    assert sorted(int(stays.message().payload) for _ in range(20)) == [*range(20)]


@pytest.mark.slow
def test_restarted_gateway_publishes_wills_without_any_client(broker):
    gateway = Gateway(broker).start()
    broker.topic(name="messages")
    gateway.connect(will=will("gone", b"will", retain=True))
    patient = gateway.connect(will=will("gone", b"delayed", will_delay=600), **PERSISTENT)
    gateway.restart()
    broker.wait("the will is published", lambda: broker.consume("messages"))
    gateway.resume(patient).disconnect(session_expiry=0)
    assert gateway.subscriber("gone").message().payload == b"will"
    assert len(broker.consume("messages")) == 1


@pytest.mark.slow
@pytest.mark.parametrize("has_producer", [True, False])
def test_paused_gateway_cannot_write_after_its_session_has_moved(broker, has_producer):
    first, second = two_gateways(broker)
    client = first.connect(**(PERSISTENT if has_producer else {}))
    with first.paused():
        client.send(client.encode.publish("a", b"once", 2, retain=True, id=1))
        second.connect(client.client_id, **PERSISTENT).publish("a", b"once", 2, id=1, dup=True)
    assert closing_reason(client) in (UNSPECIFIED, TAKEN_OVER)
    broker.wait("the gateway recovers", lambda: first.open().connect().reason == 0)
    first.resume(client).publish("a", b"end", 2)
    assert [record.value() for record in broker.consume("messages")] == [b"once", b"end"]


@pytest.mark.slow
def test_nothing_is_acknowledged_while_the_broker_is_down(broker):
    gateway = Gateway(broker).start()
    subscriber, publishers = gateway.subscriber("a", **PERSISTENT), [gateway.connect(**PERSISTENT) for _ in range(2)]
    publishers[0].publish("b", qos=1)
    broker.node.kill()
    for qos, client in enumerate(publishers, 1):
        client.send(client.encode.publish("a", b"unwritten", qos))
    assert [closing_reason(client) for client in [*publishers, subscriber]] == [UNSPECIFIED] * 3
    assert (gateway.open().connect().reason, gateway.open(4).connect().reason, gateway.get("/ready").status) == (
        UNAVAILABLE,
        3,
        503,
    )
    broker.start()
    gateway.wait_until_ready()
    gateway.resume(publishers[1]).publish("a", b"end", 2, id=1)
    assert payloads_before(gateway.resume(subscriber), b"end") == []


class Endpoint:
    """A client with a persistent session that follows the QoS 2 protocol, and moves to the next gateway after a failure."""

    def __init__(self, gateways, version):
        self.gateways = itertools.cycle(gateways)
        self.client = next(self.gateways).connect(version=version, **PERSISTENT)

    def reconnect(self):
        def attempt():
            self.client.close()
            with contextlib.suppress(ConnectionError):
                self.client = next(self.gateways).open(self.client.version)
                return self.client.connect(client_id, **PERSISTENT).reason == 0

        client_id = self.client.client_id
        wait_until("the session resumes", attempt, 120)
        assert self.client.connack.session_present

    def exchange(self, encode, response):
        """Sends a packet until it is answered. Yields after each of the two steps."""
        for attempt in itertools.count():
            try:
                self.client.send(encode(attempt > 0))
                yield
                assert self.client.expect(response, 1).reason in (0, 0x92)
                yield
                return
            except ConnectionError:
                self.reconnect()

    def publish(self, topic, payloads):
        """Uses the same packet ID for all, so that a lost release loses a message."""
        encode = self.client.encode
        for payload in payloads:
            yield from self.exchange(lambda dup, payload=payload: encode.publish(topic, payload, 2, dup=dup), PUBREC)
            yield from self.exchange(lambda _: encode.ack(PUBREL, 1), PUBCOMP)

    def receive(self, payloads):
        """Appends to `payloads` up to b"end". Yields after each packet that it receives or sends."""
        unreleased = set()
        while payloads[-1:] != [b"end"] or unreleased:
            try:
                packet = self.client.receive()
                if packet.kind == PUBLISH and packet.id not in unreleased:
                    payloads.append(packet.payload)
                if packet.kind in (PUBLISH, PUBREL):
                    (unreleased.add if packet.kind == PUBLISH else unreleased.discard)(packet.id)
                    yield
                    self.client.ack(PUBREC if packet.kind == PUBLISH else PUBCOMP, packet.id)
                    yield
            except ConnectionError:
                self.reconnect()


def start_cluster(cluster):
    cluster.start()
    cluster.create_topic("messages", 1)
    return two_gateways(cluster)


def subscribed_pair(gateways, version):
    topic, publisher, subscriber = unique("topic"), Endpoint(gateways, version), Endpoint(gateways, version)
    assert subscriber.client.subscribe(topic, qos=2) == [2]
    return topic, publisher, subscriber


@pytest.mark.slow
@pytest.mark.parametrize("victims", ["gateway", "broker", "gateway-and-broker"])
def test_qos_2_is_exactly_once_after_a_kill_at_each_step(cluster, victims):
    """One pair of clients stands at each of the four steps of publishing and the four of receiving."""
    gateways, pairs = start_cluster(cluster), []
    for version, steps in itertools.product([4, 5], range(8, 0, -1)):
        (topic, publisher, subscriber), received = subscribed_pair(gateways, version), []
        sending, receiving = publisher.publish(topic, [b"1", b"2", b"end"]), subscriber.receive(received)
        exchange = itertools.chain(itertools.islice(sending, 4), receiving)
        list(itertools.islice(exchange, steps - 1))
        pairs.append((topic, exchange, sending, receiving, received, [publisher, subscriber]))
    leader = cluster.leader("_tailwater_mqtt", 0)
    for _, exchange, *_ in pairs:
        next(exchange)
    if "broker" in victims:
        leader.kill()
    if "gateway" in victims:
        gateways[0].kill()
        # The responses that are under way are lost too.
        for endpoint in (it for *_, endpoints in pairs for it in endpoints):
            with contextlib.suppress(ConnectionError):
                while True:
                    endpoint.client.receive()
    for _, _, sending, receiving, received, _ in pairs:
        list(itertools.chain(sending, receiving))
        assert received == [b"1", b"2", b"end"]
    records = cluster.consume("messages")
    for topic, *_ in pairs:
        assert [record.value() for record in records if record.key() == topic.encode()] == [b"1", b"2", b"end"]


@pytest.mark.slow
def test_qos_2_is_exactly_once_while_processes_are_killed_under_load(cluster):
    def numbers(sent):
        while not is_done.is_set():
            sent.append(b"%d" % len(sent))
            yield sent[-1]
        yield b"end"

    def wait_for_progress():
        counts = [len(received) for _, received in streams]
        cluster.wait(
            "all streams continue",
            lambda: all(len(received) > count + 3 for (_, received), count in zip(streams, counts)),
        )

    gateways, is_done, streams, tasks = start_cluster(cluster), threading.Event(), [([], []) for _ in range(4)], []
    with ThreadPoolExecutor(8) as pool, contextlib.ExitStack() as stack:
        stack.callback(is_done.set)
        for index, (sent, received) in enumerate(streams):
            topic, publisher, subscriber = subscribed_pair(gateways[::-1] if index < 2 else gateways, 4 + index % 2)
            tasks += [
                pool.submit(list, publisher.publish(topic, numbers(sent))),
                pool.submit(list, subscriber.receive(received)),
            ]
        for victim in [gateways[0], cluster.leader("messages", 0), gateways[1]]:
            wait_for_progress()
            victim.kill()
            wait_for_progress()
            victim.start()
    for task in tasks:
        task.result()
    for sent, received in streams:
        assert received == [*sent, b"end"]
