"""The same scripts against the AMQP gateway and RabbitMQ."""

import subprocess
import sys
import time
import uuid

import pytest
from proton import Delivery, Message, byte, char, float32, int32, symbol, timestamp, ulong
from proton.reactor import AtMostOnce

from system import ROOT
from system.gateways.amqp_support import AmqpGateway, Client, start_at
from system.harness.cluster import Standalone
from system.harness.installation import CACHE
from system.harness.rabbitmq import RabbitMq
from system.harness.waiting import wait_until


@pytest.fixture(scope="module", params=["tailwater", pytest.param("rabbitmq", marks=pytest.mark.slow)])
def server(request, deploy, work_dir):
    if request.param == "tailwater":
        with deploy("amqp", Standalone) as broker:
            yield AmqpGateway(broker.start()).start()
    else:
        with work_dir("rabbitmq") as work, RabbitMq(work) as rabbitmq:
            yield rabbitmq


@pytest.fixture
def client(server):
    with Client(server.url) as client:
        yield client


def test_example(server, client):
    command = [sys.executable, ROOT / "examples/gateways/amqp_queue.py", server.url, queue := server.queue()]
    assert subprocess.check_output(command, text=True) == "video-1 resize\nvideo-1 encode\n"
    assert client.bodies(queue) == []


def test_go_amqp(server):
    subprocess.run([CACHE / "go/amqp", server.url, server.queue(), server.queue("stream"), "10000"], check=True)


def test_properties_keep_their_types(server, client):
    values = [
        "é",
        b"\xff",
        True,
        None,
        -(2**63),
        ulong(2**64 - 1),
        int32(-1),
        byte(-128),
        0.1,
        float32(0.5),
        symbol("s"),
        timestamp(5),
        uuid.uuid4(),
        char("c"),
    ]
    properties = {str(index): it for index, it in enumerate(values)} | {"content-type": 1, "amqp.body-type": "x"}
    fields = {
        "id": uuid.uuid4(),
        "correlation_id": 7,
        "subject": "s",
        "reply_to": "r",
        "address": "a",
        "content_type": "text/plain",
        "content_encoding": "e",
        "user_id": b"guest",
    }
    fields |= {
        "creation_time": 3.0,
        "group_id": "g",
        "group_sequence": 2,
        "reply_to_group_id": "h",
        "priority": 9,
        "durable": True,
    }
    sent, expected = Message("body", properties=properties, annotations={"x-mine": [1, {"a": 2}]}, **fields), Message()
    expected.decode(sent.encode())
    client.send(queue := server.queue(), sent)
    received = client.receiver(queue).receive()
    assert {name: getattr(received, name) for name in fields} == fields
    assert {name: (type(it), it) for name, it in received.properties.items()} == {
        name: (type(it), it) for name, it in expected.properties.items()
    }
    assert received.annotations["x-mine"] == [1, {"a": 2}]


def test_bodies_keep_their_types(server, client):
    bodies = [
        ("", False),
        ("text", False),
        (b"", True),
        (b"\xff", False),
        ({"a": [1.5]}, False),
        ([1, "b"], True),
        (bytes(range(256)) * 2000, True),
    ]
    client.send(queue := server.queue(), *(Message(body, inferred=inferred) for body, inferred in bodies))
    received = client.drain(client.receiver(queue))
    assert [(it.body, it.inferred) for it in received] == bodies


def test_outcomes(server, client):
    client.send(queue := server.queue(), "accepted", "rejected", "released", "modified", "unsettled")
    receiver = client.receiver(queue)
    assert [it.first_acquirer for it in client.drain(receiver)] == [True] * 5
    for state in (Delivery.ACCEPTED, Delivery.REJECTED, Delivery.RELEASED, Delivery.MODIFIED):
        receiver.settle(state)
    receiver.close()
    assert sorted(client.bodies(queue)) == ["modified", "released", "unsettled"]


def test_message_that_is_undeliverable_here_does_not_return(server, client):
    client.send(queue := server.queue(), "undeliverable", "next")
    receiver = client.receiver(queue)
    receiver.receive()
    receiver.fetcher.unsettled[0].local.undeliverable = True
    receiver.settle(Delivery.MODIFIED)
    receiver.close()
    assert client.bodies(queue) == ["next"]


def test_failures_are_counted(server, client):
    client.send(queue := server.queue(), "poison")
    receiver = client.receiver(queue)
    for failures in range(3):
        message = receiver.receive()
        assert (message.delivery_count, message.first_acquirer) == (failures, failures == 0)
        client.fail(receiver)


def test_message_is_not_delivered_after_its_ttl(server, client):
    client.send(queue := server.queue(), Message("expired", ttl=0.001), Message("alive", ttl=3600), "forever")
    sent = time.time()
    wait_until("the ttl has passed", lambda: time.time() > sent + 0.01)
    assert [(it.body, it.ttl) for it in client.drain(client.receiver(queue))] == [("alive", 3600), ("forever", 0)]


def test_request_and_reply_through_a_temporary_queue(server, client):
    replies, address = client.temporary_queue()
    client.send(queue := server.queue(), Message("request", reply_to=address))
    with Client(server.url) as responder:
        responder.send(responder.receiver(queue).receive().reply_to, "reply")
    assert replies.receive().body == "reply"


def test_receivers_get_only_their_credit(server, client):
    client.send(queue := server.queue(), *range(5))
    idle, first, second = (client.receiver(queue) for _ in range(3))
    assert first.receive().body == 0
    assert [it.body for it in client.drain(second, 3)] == [1, 2, 3]
    assert [it.body for it in client.drain(first)] == [4]
    assert client.drain(first) == []
    client.send(queue, 5)
    assert idle.receive().body == 5


def test_presettled_messages(server, client):
    sender = client.sender(queue := server.queue(), AtMostOnce())
    receiver = client.receiver(queue, AtMostOnce(), credit=10)
    for number in range(50):
        sender.send(Message(number))
    assert [receiver.receive().body for _ in range(50)] == list(range(50))
    receiver.close()
    assert client.bodies(queue) == []


def test_messages_name_their_own_addresses(server, client):
    queues = [server.queue(), server.queue()]
    client.send(None, *(Message(number, address=queues[number % 2]) for number in range(4)))
    assert [client.bodies(it) for it in queues] == [[0, 2], [1, 3]]


def test_stream_offsets(server, client):
    stream = server.queue("stream")
    for number in range(3):
        client.send(stream, number)
    starts = [("first", 0), (ulong(1), 1), ("last", 2), ("next", 3), (timestamp(1000), 0), ("1h", 0)]
    receivers = [(client.receiver(stream, start_at(start)), first) for start, first in starts]
    client.send(stream, 3)
    for receiver, first in receivers:
        for number in range(first, 4):
            message = receiver.receive()
            assert message.body == message.annotations["x-stream-offset"] == number
            receiver.accept()
    assert client.bodies(stream, start_at("first")) == [0, 1, 2, 3]
