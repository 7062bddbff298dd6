"""Temporary queues: their lifetime, their cost and their limits."""

import contextlib

import pytest
from proton import ConnectionException, Message

from system.gateways.amqp_support import AmqpGateway, Client, detached
from system.gateways.api_clients import metric


@pytest.fixture(scope="module")
def gateway(broker):
    return AmqpGateway(broker).start()


@pytest.fixture
def client(gateway):
    with Client(gateway.url) as client:
        yield client


def resources(broker):
    return set(broker.admin.list_topics(timeout=60).topics), broker.cli.text("groups", "list")


def test_queue_ends_with_its_link(gateway, client):
    receiver, address = client.temporary_queue()
    sender = client.sender(address)
    receiver.close()

    assert sender.send(Message("late"), error_states=[]).remote.condition.name == "amqp:not-found"
    for attach in (client.sender, client.receiver):
        with detached("not-found"):
            attach(address)
    assert metric(gateway, "amqp", "temporary_nodes") == 0


def test_reply_crosses_gateways_and_a_crash_leaves_nothing(broker, client):
    client.temporary_queue()
    before = resources(broker)

    other = AmqpGateway(broker).start()
    with Client(other.url) as requester:
        receiver, address = requester.temporary_queue()
        client.send(address, Message("reply", properties={"n": 1}))
        reply = receiver.receive()
        assert (reply.body, reply.properties) == ("reply", {"n": 1})

        other.kill()
        with pytest.raises(ConnectionException):
            requester.wait(lambda: False)
    assert resources(broker) == before


@pytest.mark.parametrize("count", [2, 200])
def test_queues_share_one_fetch_and_get_only_their_own_messages(gateway, client, count):
    queues = [client.temporary_queue() for _ in range(count)]
    client.send(None, *(Message(address, address=address) for _, address in queues))
    for receiver, address in queues:
        assert [it.body for it in client.drain(receiver)] == [address]
    assert metric(gateway, "amqp", "shared_fetches") == 1


def test_failed_and_expired_messages_do_not_block_the_queue(client):
    receiver, address = client.temporary_queue()
    client.send(address, "poison", Message("expired", expiry_time=1.0), "good")
    failures = 0
    while (message := receiver.receive()).body == "poison":
        assert message.delivery_count == failures
        client.fail(receiver)
        failures += 1
    assert message.body == "good"


def test_full_queue_is_deleted_with_an_error_and_spares_the_others(gateway, client):
    bystander, other_address = client.temporary_queue()
    _receiver, address = client.temporary_queue()
    with Client(gateway.url) as flooder, contextlib.suppress(AssertionError):
        flooder.send(address, *[bytes(900_000)] * 40)

    with detached("resource-limit-exceeded"):
        client.wait(lambda: False)
    client.send(other_address, "still there")
    assert bystander.receive().body == "still there"
