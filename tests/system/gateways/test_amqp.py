"""The AMQP gateway's mapping to Kafka, and its handling of unusual and bad input."""

import contextlib

import pytest
from proton import Message, int32, ulong
from proton.reactor import AtMostOnce, Copy, DurableSubscription, Selector

from system.gateways.amqp_support import (
    ACCEPTED,
    AMQP_HEADER,
    ATTACH,
    BEGIN,
    CLOSE,
    DETACH,
    DISPOSITION,
    FLOW,
    OPEN,
    REJECTED,
    TRANSFER,
    AmqpGateway,
    Client,
    RawClient,
    condition_of,
    described,
    detached,
    encode,
    frame,
    start_at,
)
from system.harness.web import request

BODY = b"\0\x53\x77\xa1\x02hi"


@pytest.fixture(scope="module")
def gateway(broker):
    return AmqpGateway(broker, "--services-memory=128MiB").start()


@pytest.fixture
def client(gateway):
    with Client(gateway.url) as client:
        yield client


@pytest.fixture
def raw(gateway):
    with contextlib.closing(RawClient(gateway.url)) as raw:
        yield raw


def test_kafka_reads_messages(broker, gateway, client):
    topic = broker.topic()
    first = Message(
        "é",
        subject="k",
        content_type="text/plain",
        correlation_id="c",
        reply_to="r",
        properties={"n": int32(5), "s": "t"},
    )
    client.send(
        topic,
        first,
        Message(b"\0", inferred=True, subject="s", annotations={"x-opt-key": b"\xff"}),
        Message(subject="k"),
    )
    headers = {
        "content-type": b"text/plain",
        "correlation-id": b"c",
        "reply-to": b"r",
        "n": b"5",
        "amqp.type.n": b"int",
        "s": b"t",
        "amqp.body-type": b"string",
    }
    records = [(it.key(), it.value(), dict(it.headers() or ())) for it in broker.consume(topic)]
    assert records == [(b"k", "é".encode(), headers), (b"\xff", b"\0", {"amqp.subject": b"s"}), (b"k", None, {})]
    messages = client.drain(client.receiver(topic))
    assert [(it.subject, it.annotations.get("x-opt-key")) for it in messages] == [
        ("k", None),
        ("s", b"\xff"),
        ("k", None),
    ]
    [listed] = request("GET", f"{gateway.urls['amqp']}/clients?search={client.conn.container}").ok()["clients"]
    assert (listed["records_in"], listed["records_out"], listed["details"]) == (3, 3, "links: 1")
    assert b"\ntailwater_amqp_links 1\n" in request("GET", f"{gateway.urls['amqp']}/metrics").body


@pytest.mark.parametrize("options", [[], [start_at("first")]], ids=["queue", "stream"])
def test_any_record_is_delivered(broker, client, options):
    topic, forged = (
        broker.topic(),
        {
            "amqp.body-type": "sections",
            "amqp.priority": "256",
            "amqp.annotations": "x",
            "n": "x",
            "amqp.type.n": "int",
            "content-type": "é",
        },
    )
    producer = broker.producer({"transactional.id": topic})
    producer.list_topics(topic)
    producer.init_transactions()
    producer.begin_transaction()
    producer.produce(topic, b"\0\x53", headers=forged)
    producer.produce(topic, None, b"\xff", headers=[("a", b"1"), ("a", b"\xfe"), ("b", None)])
    producer.commit_transaction()
    receiver = client.receiver(topic, *options)
    first, second = receiver.receive(), receiver.receive()
    assert (first.body, first.properties) == (b"\0\x53", forged)
    assert (second.body, second.annotations["x-opt-key"], second.properties) == (
        None,
        b"\xff",
        {"a": b"\xfe", "b": None},
    )
    assert second.annotations["x-opt-headers"] == [b"a", b"1", b"a", b"\xfe", b"b", None]
    assert client.drain(receiver) == []


def test_streams_of_several_partitions(broker, client):
    address = f"/topics/{(topic := broker.topic(2))}"
    client.send(f"{address}/partitions/0", 0, 1)
    client.send(f"{address}/partitions/1", 2, 3)
    messages = client.drain(client.receiver(address, start_at("first")))
    assert sorted((it.body, it.annotations["x-opt-partition"]) for it in messages) == [(0, 0), (1, 0), (2, 1), (3, 1)]
    assert sorted(client.bodies(address, start_at(messages[0].annotations["x-opt-position"]))) == sorted(
        it.body for it in messages[1:]
    )
    assert client.bodies(f"{address}/partitions/1", start_at(ulong(1))) == [3]
    assert client.bodies(address) == []
    broker.delete_records(topic, 1)
    for wrong in (address, f"{address}/partitions/0"):
        with detached("invalid-field"):
            client.receiver(wrong, start_at(ulong(0)))


def test_receiver_without_credit_holds_no_partition(broker, client):
    topic = broker.topic(4)
    client.send(None, *(Message(index, address=f"/topics/{topic}/partitions/{index}") for index in range(4)))
    for group in ("a", "b"):
        _idle = client.receiver(address := f"/topics/{topic}/groups/{group}")
        assert sorted(client.bodies(address)) == [0, 1, 2, 3]
    with detached("resource-locked"):
        client.receiver(f"/topics/{broker.topic()}/groups/a")


def test_rejected_message_becomes_a_dead_letter(broker, client):
    topic, dead_letters = broker.topic(), broker.dead_letter_topic()
    configs = [f"errors.deadletterqueue.topic.name={dead_letters}", "errors.deadletterqueue.copy.record.enable=true"]
    broker.cli.run("configs", "set", "--group", f"amqp.{topic}", *configs)
    client.send(topic, "bad")
    receiver = client.receiver(topic)
    receiver.receive()
    receiver.reject()
    assert client.receiver(dead_letters).receive().body == "bad"


def test_refused_links_leave_the_session_usable(broker, client):
    topic = broker.topic()
    for condition, *arguments in [
        ("not-found", "/topics/missing", start_at("first")),
        ("not-found", f"/topics/{topic}/partitions/1"),
        ("invalid-field", "/queues/a b"),
        ("invalid-field", topic, start_at("soon")),
        ("not-implemented", "/exchanges/amq.topic/a"),
        ("not-implemented", "/management"),
        ("not-implemented", topic, Selector("a = 1")),
        ("not-implemented", topic, Copy()),
        ("not-implemented", f"/topics/{topic}/partitions/0", DurableSubscription()),
    ]:
        with detached(condition):
            client.receiver(*arguments)
    client.send(topic, 1)


def test_bad_message_fails_alone(gateway, client):
    many = Message(0, properties={str(it): it for it in range(1025)})
    assert client.try_send(queue := gateway.queue(), 1, bytes(2 << 20), many, 2) == [
        None,
        "amqp:link:message-size-exceeded",
        "amqp:resource-limit-exceeded",
        None,
    ]
    assert client.bodies(queue) == [1, 2]
    for size in (2 << 20, 9 << 20):
        with detached("link:message-size-exceeded"):
            client.sender(queue, AtMostOnce()).send(Message(bytes(size)))
            client.wait(lambda: False)


def test_other_versions_get_the_supported_header_and_one_warning(broker):
    gateway = AmqpGateway(broker).start()
    for _ in range(3):
        with contextlib.closing(RawClient(gateway.url, b"AMQP\0\0\x09\x01")) as raw:
            assert raw.header + raw.input.read() == AMQP_HEADER
    gateway.stop()
    assert gateway.log.read_text().count("use an AMQP 1.0 client") == 1


BAD_FRAMES = {
    "huge": (b"\xff\xff\xff\xff\2\0\0\0", "connection:framing-error"),
    "above 64 KiB": (frame(bytes(65_537 - 8)), "connection:framing-error"),
    "short": (b"\0\0\0\4\2\0\0\0", "connection:framing-error"),
    "nested": (frame(bytes(60_000)), "decode-error"),
    "huge count": (frame(b"\0\x53\x13\xd0\0\0\0\4\xff\xff\xff\xff"), "decode-error"),
    "second open": (frame(encode(OPEN, "again")), "illegal-state"),
    "unknown channel": (frame(encode(DETACH, 0), channel=9), "illegal-state"),
    "unknown handle": (frame(encode(TRANSFER, 7, 0)), "session:unattached-handle"),
    "handle in use": (frame(encode(ATTACH, "a", 0, True)) * 2, "session:handle-in-use"),
    "many sessions": (
        b"".join(frame(encode(BEGIN, None, 0, 1, 1), channel=it) for it in range(1, 257)),
        "resource-limit-exceeded",
    ),
    "many links": (b"".join(frame(encode(ATTACH, "a", it, True)) for it in range(1025)), "resource-limit-exceeded"),
}


@pytest.mark.parametrize("case", BAD_FRAMES)
def test_bad_frame_closes_only_its_connection(client, raw, case):
    frames, condition = BAD_FRAMES[case]
    raw.begin().socket.sendall(frames)
    assert condition_of(raw.expect(CLOSE, skipping=(BEGIN, ATTACH, DETACH))[0]) == condition
    client.send("bystander", 1)


def test_transactions_are_refused(raw):
    raw.begin().send(ATTACH, "coordinator", 0, False, None, None, None, described(0x30))
    assert raw.expect(ATTACH)[6] is None
    assert raw.expect(DETACH)[2].value[1].startswith("transactions are not supported; ")


def test_resumed_deliveries_are_refused(raw):
    raw.begin().attach_sender(None)
    raw.send(TRANSFER, 0, 0, b"t", *[None] * 5, True, payload=BODY)
    assert condition_of(raw.expect(DETACH)[2]) == "not-implemented"


def test_malformed_aborted_and_split_messages(gateway, client, raw):
    raw.begin().attach_sender(queue := gateway.queue(), delivery_count=2**32 - 2)
    for index, payload in enumerate(
        [BODY[:-1], BODY * 2, BODY[:3] + b"\0\x44" * 30_000 + b"\x40", BODY[:3] + b"\xf0\0\0\0\5\xff\xff\xff\xff\x40"]
    ):
        raw.send(TRANSFER, 0, index, b"t", payload=payload)
        state = raw.expect(DISPOSITION)[4]
        assert (state.descriptor, condition_of(state.value[0])) == (REJECTED, "decode-error")
    raw.send(TRANSFER, 0, 4, b"t", 0, False, True, payload=BODY)
    raw.send(TRANSFER, 0, *[None] * 8, True)
    raw.send(TRANSFER, 0, 5, b"t", 0, True, True, payload=BODY[:4])
    raw.send(TRANSFER, 0, payload=BODY[4:])
    raw.send(CLOSE)
    assert raw.expect(CLOSE)[0] is None
    assert client.bodies(queue) == ["hi"]


def test_sender_must_keep_to_its_credit(broker, gateway, raw):
    credit = raw.begin().attach_sender(gateway.queue())[6]
    with broker.node.paused():
        raw.socket.sendall(b"".join(frame(encode(TRANSFER, 0, it, b"t") + BODY) for it in range(credit + 1)))
        raw.send(FLOW, 0, 1, credit + 1, 1, *[None] * 5, True)
        raw.expect(FLOW)
    assert condition_of(raw.expect(DETACH, skipping=[DISPOSITION])[2]) == "link:transfer-limit-exceeded"


def test_incomplete_messages_are_limited(raw):
    raw.begin()
    for handle in range(8):
        raw.attach_sender(None, handle)
    for handle in range(8):
        raw.socket.sendall(frame(encode(TRANSFER, handle, handle, b"t", 0, False, True) + bytes(60_000)) * 100)
    assert condition_of(raw.expect(DETACH)[2]) == "resource-limit-exceeded"
    raw.send(CLOSE)
    raw.expect(CLOSE, skipping=[DETACH])


def test_frame_size_and_session_window_are_honoured(gateway, client, raw):
    client.send(queue := gateway.queue(), "x" * 2000)
    raw.begin(frame_size=512, window=0).attach_receiver(queue, credit=1, window=0)
    parts, has_more, message = [], True, Message()
    while has_more:
        raw.send(FLOW, len(parts), 1, 0, 0, *[None] * 5, True)
        assert raw.expect(FLOW)[2] == len(parts)
        has_more = raw.expect(TRANSFER)[5]
        parts.append(raw.payload)
    message.decode(b"".join(parts))
    assert message.body == "x" * 2000 and max(map(len, parts)) < 480


def test_settlement_without_a_state_and_in_huge_ranges(gateway, client, raw):
    client.send(queue := gateway.queue(), 1)
    raw.begin().attach_receiver(queue, credit=2**32 - 1)
    raw.expect(TRANSFER)
    raw.send(DISPOSITION, True, 2**32 - 5, 2**30, True)
    raw.send(DISPOSITION, True, raw.expect(TRANSFER)[1], None, False, described(ACCEPTED))
    assert raw.expect(DISPOSITION)[:5] == [False, 1, None, True, described(ACCEPTED)]
    raw.close()
    assert client.bodies(queue) == []


def test_message_that_is_too_large_for_a_receiver_is_kept(gateway, client, raw):
    client.send(queue := gateway.queue(), "x" * 2000)
    raw.begin().attach_receiver(queue, credit=1, size=1000)
    assert condition_of(raw.expect(DETACH)[2]) == "link:message-size-exceeded"
    assert client.bodies(queue) == ["x" * 2000]


def test_receiver_that_does_not_read_delays_no_other(broker, client, raw):
    address = f"/topics/{broker.topic()}"
    raw.begin().attach_receiver(address, credit=1000)
    receiver = client.receiver(address)
    # More than the user's memory.
    client.send(address, *[bytes(500_000)] * 80)
    assert len(client.drain(receiver)) == 80


def test_heartbeats_are_sent(raw):
    assert raw.begin(idle_ms=100).read_frame() == b""
