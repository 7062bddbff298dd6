"""The AMQP gateway's limits. Without authentication, each address counts as a user."""

import contextlib
import functools
import resource

import pytest
from proton import Message

from system.gateways.amqp_support import (
    ATTACH,
    DETACH,
    FLOW,
    SOURCE,
    TARGET,
    AmqpGateway,
    Client,
    RawClient,
    condition_of,
    described,
    detached,
)
from system.gateways.api_clients import metric


@pytest.fixture
def gateway(broker):
    # The raw clients send no heartbeats.
    yield (gateway := AmqpGateway(broker, "--amqp-idle-timeout=10m").start())
    gateway.kill()


@pytest.fixture
def client(gateway):
    with Client(gateway.url) as client:
        yield client


@pytest.fixture
def connect(gateway, cleanup):
    return lambda user: cleanup.enter_context(contextlib.closing(RawClient(gateway.url, source=f"127.0.1.{user}")))


def test_messages_at_the_limits(broker, client):
    def nested(levels):
        return functools.reduce(lambda inner, _: [inner], range(levels), 0)

    topic = broker.topic(configs={"max.message.bytes": 16 << 20})
    largest = [bytes((8 << 20) - 100), nested(32), Message(0, properties={str(it): it for it in range(1024)})]
    assert client.try_send(topic, *largest, nested(33)) == [None] * 3 + ["amqp:decode-error"]
    assert client.bodies(topic) == [*largest[:2], 0]
    with detached("link:message-size-exceeded"):
        client.send(topic, bytes(8 << 20))


def test_priority_and_delivery_annotations_have_no_effect(gateway, client):
    client.send(queue := gateway.queue(), Message(1, priority=1, instructions={"x-hop": 1}), Message(2, priority=9))
    first, second = client.drain(client.receiver(queue))
    assert (first.body, first.instructions, second.priority) == (1, None, 9)


@pytest.mark.slow
@pytest.mark.parametrize("partitions, held", [(1, 1800), (6, 10_000)])
def test_receiver_that_settles_nothing_blocks_no_other(broker, client, partitions, held):
    topic = broker.topic(partitions)
    for partition in range(partitions):
        broker.produce(topic, ["x"] * (held // partitions + 10), partition=partition)
    greedy = client.receiver(topic)
    assert len(client.drain(greedy, 20_000)) == held
    assert client.receiver(topic).receive().delivery_count == 0
    greedy.accept()
    greedy.receive()


@pytest.mark.slow
@pytest.mark.parametrize(
    "is_queue, shares", [(False, [8946, 2322, 1001]), (True, [559, 145, 62])], ids=["senders", "queues"]
)
def test_users_with_many_links_leave_some_for_others(broker, connect, is_queue, shares):
    topic = broker.topic()

    def attach(user, count, group=0):
        """Returns the error of the first link that a new connection is refused."""
        raw, source = connect(user).begin(), described(SOURCE, f"/topics/{topic}/groups/{topic}-{user}-{group}")
        for handle in range(count):
            raw.send(ATTACH, str(handle), handle, is_queue, None, None, source, described(TARGET), None, None, 0)
            if None in raw.expect(ATTACH, skipping=[FLOW])[5:7]:
                return condition_of(raw.expect(DETACH)[2])

    links_per_connection = 64 if is_queue else 1024
    for user, share in enumerate(shares, 1):
        for group, first in enumerate(range(0, share, links_per_connection)):
            assert attach(user, min(links_per_connection, share - first), group) is None
        assert attach(user, 1) == "resource-limit-exceeded"
    assert attach(5, 1) is None


@pytest.mark.slow
def test_connections_of_an_address_and_in_total(gateway, connect):
    files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))
    # A sixteenth of each limit stays free for signing in. The third user's connections evict others.
    for user in 1, 2:
        for _ in range(3840):
            connect(user).begin()
    for _ in range(2000):
        connect(3).begin()
    gateway.broker.wait("others have made room", lambda: metric(gateway, "amqp", "clients") == 9375)
