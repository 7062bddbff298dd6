"""AMQP queues and MQTT shared subscriptions at the delivery limit, and with hostile records."""

import contextlib
import re

import pytest
from proton import ConnectionException, Delivery, Message

from system.gateways.amqp_support import TRANSFER, AmqpGateway, Client, RawClient, body_of, detached, start_at
from system.gateways.api_clients import metric
from system.gateways.mqtt_client import PUBACK, PUBLISH
from system.gateways.mqtt_gateway import PERSISTENT, UNSPECIFIED, Gateway, payloads_before
from system.gateways.test_mqtt_gaps import compact_once
from system.gateways.test_reading import write_batch, write_undecodable
from system.harness.batches import record
from system.harness.deployment import unique
from system.harness.metrics import Scrape

LIMIT, KAFKA_LIMIT = 5, 4


@pytest.fixture(scope="module")
def broker(unstarted_broker):
    if not unstarted_broker.is_tailwater:
        unstarted_broker.configure(
            {f"share.coordinator.state.topic.{it}": 1 for it in ("num.partitions", "replication.factor", "min.isr")}
        )
        unstarted_broker.configure({"group.share.delivery.count.limit": KAFKA_LIMIT})
    return unstarted_broker.configure({"log.cleaner.backoff.ms": 100}).start()


@pytest.fixture(scope="module")
def amqp(broker):
    return AmqpGateway(broker).start()


@pytest.fixture(scope="module")
def mqtt(broker):
    return Gateway(broker).start()


@pytest.fixture
def client(amqp):
    with Client(amqp.url) as client:
        yield client


def add_dead_letter_topic(broker, topic):
    name = broker.dead_letter_topic()
    configs = [f"errors.deadletterqueue.topic.name={name}", "errors.deadletterqueue.copy.record.enable=true"]
    broker.cli.run("configs", "set", "--group", f"amqp.{topic}", *configs)
    return name


@pytest.mark.parametrize("end", ["release", "disconnect", pytest.param("kill", marks=pytest.mark.slow)])
def test_releases_and_prefetches_are_not_counted(amqp, end):
    with Client(amqp.url) as client:
        client.send(queue := amqp.queue(), *range(3))
    for deliveries in range(LIMIT + 2):
        with Client(amqp.url) as other:
            receiver = other.receiver(queue)
            assert [(it.body, it.delivery_count, it.first_acquirer) for it in other.drain(receiver, 3)] == [
                (it, 0, deliveries == 0) for it in range(3)
            ]
            if end == "release":
                receiver.settle(Delivery.RELEASED)
            elif end == "kill":
                amqp.restart()
                with pytest.raises(ConnectionException):
                    other.wait(lambda: False)


@pytest.mark.slow
@pytest.mark.parametrize("end", ["disconnect", "kill"])
def test_shared_subscription_has_no_delivery_limit(broker, mqtt, end):
    shared = f"$share/{(name := unique('jobs'))}/{name}"
    mqtt.subscriber(shared, **PERSISTENT).disconnect()
    broker.produce("messages", [(name, "a"), (name, "b")])
    for _ in range(LIMIT + 2):
        member = mqtt.subscriber(shared)
        assert {member.expect(PUBLISH).payload for _ in range(2)} == {b"a", b"b"}
        if end == "kill":
            mqtt.restart()
        else:
            member.disconnect()
            broker.wait(
                "the gateway has left the group", lambda: re.search(f"{name}.*Empty", broker.cli.text("groups", "list"))
            )


def test_queue_reports_deleted_records_unless_they_were_delivered(broker, amqp, client):
    client.send(topic := broker.topic(), 0)
    before = metric(amqp, "amqp", "queue_gaps_total")
    with contextlib.closing(client.receiver(topic)) as holder:
        holder.receive()
        broker.delete_records(topic, 1)
        with Client(amqp.url) as other:
            assert other.bodies(topic) == []
        holder.accept()
    assert metric(amqp, "amqp", "queue_gaps_total") == before
    client.send(topic, 1, 2, 3)
    broker.delete_records(topic, 3)
    with detached("link:detach-forced"):
        client.bodies(topic)
    assert [client.bodies(topic) for _ in range(2)] == [[3], [3]]
    assert metric(amqp, "amqp", "queue_gaps_total") > before
    broker.wait("it is logged", lambda: f"offsets 1 to 2 of {topic}-0 were deleted" in amqp.log.read_text())


@pytest.mark.slow
@pytest.mark.brokers("standalone", "kafka")
def test_attached_receiver_is_told_of_deleted_records_that_its_fetch_has_passed(broker, client):
    client.send(topic := broker.topic(), *range(4))
    receiver = client.receiver(topic)
    broker.delete_records(topic, 3)
    with detached("link:detach-forced"):
        assert receiver.receive().body == 3
        receiver.receive()
    assert client.receiver(topic).receive().body == 3


def test_queue_reports_a_deleted_record_behind_which_others_are_in_flight(broker, amqp, client):
    client.send(topic := broker.topic(), *range(3))
    with Client(amqp.url) as other:
        with contextlib.closing(client.receiver(topic)) as first:
            assert first.receive().body == 0
            holder = other.receiver(topic)
            assert len(other.drain(holder, 2)) == 2
        broker.delete_records(topic, 1)
        with detached("link:detach-forced"):
            client.receiver(topic).receive()


@pytest.mark.slow
@pytest.mark.brokers("standalone", "kafka")
def test_queue_reports_compacted_records_once(broker, client):
    compact_once(broker, topic := broker.topic())
    with detached("link:detach-forced"):
        receiver = client.receiver(topic)
        while True:
            receiver.receive()
            receiver.accept()
    client.send(topic, "last")
    receiver = client.receiver(topic)
    while receiver.receive().body != "last":
        receiver.accept()


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["DeleteRecords", "compaction"])
def test_broker_reports_the_gap_that_a_kafka_consumer_passes(broker, client, cause):
    def gaps():
        return Scrape(broker.node.admin).values("share_gaps_total")

    assert client.bodies(topic := broker.topic()) == []
    if cause == "compaction":
        compact_once(broker, topic)
    else:
        broker.produce(topic, "abc")
        broker.delete_records(topic, 1)
    before = gaps()
    broker.cli.run("consume", topic, "--share-group", f"amqp.{topic}", "--follow", "-n", 2)
    broker.wait("it is counted", lambda: gaps() > before)
    broker.wait(
        "it is logged",
        lambda: re.search(f"deleted before the share group.*{topic}.*{cause}", broker.node.log.read_text()),
    )


@pytest.mark.brokers("standalone", "kafka")
def test_gateway_warns_if_the_broker_does_not_stop_at_gaps(broker, amqp, client):
    client.send(topic := broker.topic(), 1)
    assert client.receiver(topic).receive().body == 1
    broker.wait(
        "only Kafka causes a warning",
        lambda: ("a loss can go unreported" in amqp.log.read_text()) != broker.is_tailwater,
    )


def test_prefetched_message_is_no_dead_letter(broker, client):
    add_dead_letter_topic(broker, topic := broker.topic())
    client.send(topic, "prefetched")
    assert [client.bodies(topic) for _ in range(LIMIT + 2)] == [["prefetched"]] * (LIMIT + 2)


@pytest.mark.brokers("standalone", "kafka")
@pytest.mark.parametrize("outcome", ["failed", "modified", "released"])
def test_message_that_always_returns_does_not_starve_the_others(client, amqp, outcome):
    client.send(queue := amqp.queue(), "poison", *range(5))
    receiver, others, attempts = client.receiver(queue), [], 0
    while len(others) < 5:
        if (body := receiver.receive().body) != "poison":
            others.append(body)
            receiver.accept()
            continue

        attempts += 1
        assert attempts < 20
        if outcome == "failed":
            client.fail(receiver)
        else:
            receiver.release(delivered=outcome == "modified")
    assert others == [*range(5)]


@pytest.mark.slow
@pytest.mark.brokers("standalone", "cluster")
def test_failures_add_up_across_gateways_until_the_dead_letter(broker, amqp, client):
    dead_letters = add_dead_letter_topic(broker, topic := broker.topic())
    client.send(topic, "poison")
    gateways = [amqp, AmqpGateway(broker).start()]
    for failures in range(LIMIT):
        with Client(gateways[failures % 2].url) as worker:
            receiver = worker.receiver(topic)
            assert receiver.receive().delivery_count == failures
            worker.fail(receiver)

    letter = client.receiver(dead_letters).receive()
    assert (letter.body, letter.properties["__dlq.errors.delivery.count"]) == ("poison", str(LIMIT))
    assert client.bodies(topic) == []


def test_crashes_count_only_against_the_oldest_unsettled_message(broker, amqp, client):
    add_dead_letter_topic(broker, topic := broker.topic())
    client.send(topic, "poison", "prefetched")
    with contextlib.closing(RawClient(amqp.url).begin()) as raw:
        raw.attach_receiver(topic, credit=2)
        for _ in range(2):
            raw.expect(TRANSFER)

    receiver = client.receiver(topic)
    messages = [receiver.receive() for _ in range(2)]
    assert {it.body: it.delivery_count for it in messages} == {"poison": 1, "prefetched": 0}


def test_shared_subscription_dead_letters_what_crashes_or_is_refused_by_its_members(broker, mqtt, client):
    shared = f"$share/{(name := unique('jobs'))}/{name}"
    mqtt.subscriber(shared, **PERSISTENT).disconnect()
    group, dead_letters = re.search(rf"\S*{name}\S*", broker.cli.text("groups", "list"))[0], broker.dead_letter_topic()
    configs = [f"errors.deadletterqueue.topic.name={dead_letters}", "errors.deadletterqueue.copy.record.enable=true"]
    broker.cli.run("configs", "set", "--group", group, *configs)
    broker.produce("messages", [(name, "poison"), (name, "refused"), (name, "good")])

    crashes, others = 0, set()
    while crashes < LIMIT:
        member = mqtt.subscriber(shared, receive_maximum=1)
        while (message := member.expect(PUBLISH)).payload != b"poison":
            others.add(message.payload)
            member.ack(PUBACK, message.id, UNSPECIFIED if message.payload == b"refused" else 0)
        member.ping()
        member.close()
        crashes += 1
    assert others == {b"refused", b"good"}

    receiver = client.receiver(dead_letters)
    assert [body_of(receiver.receive()) for _ in range(2)] == [b"refused", b"poison"]


def test_expired_messages_become_readable_dead_letters(broker, amqp, client):
    dead_letters = add_dead_letter_topic(broker, topic := broker.topic())
    client.send(topic, *(Message(number, expiry_time=1.0) for number in range(1000)), "alive")
    before = metric(amqp, "amqp", "expired_messages_total")
    assert client.receiver(topic).receive().body == "alive"
    assert metric(amqp, "amqp", "expired_messages_total") - before == 1000
    assert client.bodies(topic, start_at("first")) == ["alive"]

    letter = client.receiver(dead_letters).receive()
    assert (letter.body, letter.expiry_time) == (0, 0)


@pytest.mark.brokers("standalone", "kafka")
def test_prefetching_spares_limited_deliveries(broker, client):
    client.send(topic := broker.topic(), *range(10))
    if broker.is_tailwater:
        add_dead_letter_topic(broker, topic)
    for number in range(10):
        with contextlib.closing(client.receiver(topic, credit=100)) as receiver:
            assert receiver.receive().body == number
            receiver.accept()


@pytest.mark.brokers("standalone", "kafka")
def test_last_delivery_is_reported_if_the_broker_would_skip_the_message(broker, amqp, client):
    client.send(topic := broker.topic(), 1)
    before = metric(amqp, "amqp", "queue_last_deliveries_total")
    for left in reversed(range(LIMIT if broker.is_tailwater else KAFKA_LIMIT)):
        with contextlib.closing(client.receiver(topic)) as receiver:
            assert ("x-opt-last-delivery" in receiver.receive().annotations) == (not left and not broker.is_tailwater)
    assert metric(amqp, "amqp", "queue_last_deliveries_total") - before == (0 if broker.is_tailwater else 1)
    if not broker.is_tailwater:
        broker.wait(
            "it is logged", lambda: re.search(f"may be skipped.*{topic}.* partition=0 offset=0", amqp.log.read_text())
        )
        assert "set share.isolation.level=read_committed" in amqp.log.read_text()


@pytest.mark.slow
def test_queue_rejects_undecodable_records(broker, amqp, client):
    dead_letters = add_dead_letter_topic(broker, topic := broker.topic())
    write_undecodable(broker, topic)
    write_batch(broker, topic, [record(0, 0, None, bytes(99 << 20)), record(1, 0, None, b"last")])
    receiver = client.receiver(topic, credit=10)
    assert [body_of(receiver.receive()) for _ in range(3)] == [b"before", b"after", b"last"]
    assert metric(amqp, "amqp", "queue_undecodable_records_total") == 2
    broker.wait(
        "it is logged", lambda: re.search(f"cannot be decoded.*{topic}.* partition=0 offset=1", amqp.log.read_text())
    )
    _dead = client.receiver(dead_letters, credit=10)
    client.send(dead_letters, "flushes the credit")
    broker.wait("both are dead letters", lambda: metric(amqp, "amqp", "queue_undecodable_records_total") == 4)


@pytest.mark.slow
def test_shared_subscription_passes_an_undecodable_record(broker, mqtt):
    member = mqtt.subscriber("$share/undecodable/messages")
    write_undecodable(broker, "messages")
    assert payloads_before(member, b"after") == [b"before"]
    assert metric(mqtt, "mqtt", "queue_undecodable_records_total") >= 1


@pytest.mark.slow
def test_records_beyond_the_memory_of_a_poll_do_not_reach_the_limit(broker, client):
    add_dead_letter_topic(broker, topic := broker.topic())
    client.send(topic, "small, so that the next fetch takes all others")
    for _ in range(8):
        write_batch(broker, topic, [record(0, 0, None, bytes(3 << 20))])
    assert [it.annotations["x-stream-offset"] for it in client.drain(client.receiver(topic), 9)] == [*range(9)]
