"""The AMQP gateway with silent clients, lost brokers and expiring locks."""

import itertools

import pytest
from proton import Delivery, Message

from system.gateways.amqp_support import (
    ACCEPTED,
    CLOSE,
    DISPOSITION,
    RELEASED,
    TRANSFER,
    AmqpGateway,
    Client,
    RawClient,
    condition_of,
    described,
    detached,
)

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def gateway(broker):
    return AmqpGateway(broker).start()


@pytest.fixture
def client(gateway):
    with Client(gateway.url) as client:
        yield client


def test_silent_clients_are_disconnected(broker, client):
    strict = AmqpGateway(broker, "--amqp-idle-timeout=5s").start()
    client.send(queue := strict.queue(), 1)
    unopened, silent = RawClient(strict.url), RawClient(strict.url).begin()
    silent.attach_receiver(queue, credit=1)
    silent.expect(TRANSFER)
    assert client.receiver(queue).receive().delivery_count == 1
    assert condition_of(silent.expect(CLOSE)[0]) == "resource-limit-exceeded"
    assert unopened.input.read() == b""


def test_locks_are_renewed_while_the_gateway_runs(broker, client):
    topic, other = broker.topic(), AmqpGateway(broker).start()
    broker.cli.run("configs", "set", "--group", f"amqp.{topic}", "share.record.lock.duration.ms=15000")
    client.send(topic, "renewed", "expired")
    holder, raw = client.receiver(topic), RawClient(other.url).begin()
    assert holder.receive().body == "renewed"
    raw.attach_receiver(topic, credit=1)
    raw.expect(TRANSFER)
    with other.paused():
        assert (second := client.receiver(topic)).receive().body == "expired"
    raw.send(DISPOSITION, True, 0, None, False, described(ACCEPTED))
    assert raw.expect(DISPOSITION)[4] == described(RELEASED)
    assert client.drain(second) == []
    other.stop()
    assert condition_of(raw.expect(CLOSE)[0]) == "connection:forced"


def test_deleting_a_topic_detaches_its_receivers(broker, client):
    _receiver = client.receiver(topic := broker.topic(), credit=1)
    broker.delete_topic(topic)
    with detached("resource-deleted"):
        client.wait(lambda: False)
    client.send(topic, 1)
    assert client.bodies(topic) == [1]


def test_nothing_is_accepted_while_the_broker_is_down(broker, gateway, client):
    sender = client.sender(queue := gateway.queue())
    sender.send(Message("before"))
    _receiver = client.receiver(queue)
    broker.node.kill()
    with detached("internal-error"):
        client.wait(lambda: False)
    assert sender.send(Message("during"), error_states=[]).remote_state == Delivery.REJECTED
    broker.restart()
    sender.send(Message("after"))
    assert client.bodies(queue) == ["before", "after"]


def test_accepted_messages_survive_a_killed_leader(cluster):
    cluster.start().create_topic("jobs", 3)
    cluster.wait_until_replicated()
    with Client(AmqpGateway(cluster).start().url) as client:
        receivers = [client.receiver("jobs", credit=20), client.receiver("/topics/jobs", credit=20)]
        sender, accepted = client.sender("jobs"), set()
        for number in itertools.takewhile(lambda _: len(accepted) < 200, itertools.count()):
            if number == 100:
                cluster.leader("jobs", 0).kill()
            if sender.send(Message(number, subject=str(number)), error_states=[]).remote_state == Delivery.ACCEPTED:
                accepted.add(number)
        for receiver in receivers:
            missing = set(accepted)
            while missing:
                missing.discard(receiver.receive().body)
                receiver.accept()
