"""The order of MQTT messages on a route with several partitions. The tests with `mqtt` also run against Mosquitto."""

import subprocess
from pathlib import Path

import pytest

from system.gateways.mqtt_client import PUBACK, PUBCOMP, PUBREC, PUBREL, will
from system.gateways.mqtt_gateway import PERSISTENT, Gateway, payloads_before
from system.gateways.mqtt_servers import *  # noqa: F403
from system.harness.deployment import unique
from system.harness.installation import SPARKPLUG
from system.harness.process import CHILD

PARTITIONS = 4
PLANT = ["env", f"NODE_PATH={SPARKPLUG}/node_modules", "node", Path(__file__).parent / "sparkplug/plant.js"]


@pytest.fixture
def version():
    return 5


@pytest.fixture
def route(broker):
    return broker.topic(PARTITIONS)


@pytest.fixture
def start_gateway(broker, route, cleanup):
    def start(*flags):
        gateway = Gateway(broker, f"--services-routes=#={route}", *flags).start()
        cleanup.callback(gateway.kill)
        return gateway

    return start


def numbers(count):
    return [b"%d" % number for number in range(count)]


def test_sparkplug_edge_node_has_no_sequence_gaps(server, cleanup):
    def start(*words):
        process = cleanup.enter_context(subprocess.Popen([*CHILD, *PLANT, *words], stdout=subprocess.PIPE, text=True))
        cleanup.callback(process.kill)
        return process

    url, group, rounds = server.urls["mqtt"], unique("plant"), 50
    types = ["NBIRTH", *["DBIRTH"] * 5, *(["NDATA", *["DDATA"] * 5] * rounds), "NDATA"]
    expected = [f"{kind} {number % 256}\n" for number, kind in enumerate(types)]
    host = start("host", url, group)
    assert host.stdout.readline() == "subscribed\n"

    edge = start("edge", url, group, str(rounds))
    for _ in "birth", "rebirth":
        assert [host.stdout.readline() for _ in expected] == expected
    edge.kill()
    assert host.stdout.readline() == "NDEATH\n"


@pytest.mark.parametrize("is_absent", [False, True], ids=["live", "queued"])
@pytest.mark.parametrize("qos", [1, 2])
def test_messages_of_one_client_keep_their_order_up_to_its_will(mqtt, topic, qos, is_absent):
    subscriber = mqtt.subscriber(f"{topic}/#")
    if is_absent:
        subscriber.disconnect()

    watcher = mqtt.subscriber(f"{topic}/death")
    publisher = mqtt.connect(will=will(f"{topic}/death", b"will", 1))
    for start in range(0, 120, 15):
        ids = range(start + 1, start + 16)
        packets = [
            publisher.encode.publish(f"{topic}/{id % 11}", b"%d" % (id - 1), qos, id % 7 == 0, id=id) for id in ids
        ]
        publisher.send(*packets)
        for id in ids:
            assert publisher.expect(PUBACK if qos == 1 else PUBREC, id).reason < 0x80
        if qos == 2:
            publisher.send(*(publisher.encode.ack(PUBREL, id) for id in ids))
            for id in ids:
                publisher.expect(PUBCOMP, id)
    publisher.close()
    watcher.message()

    if is_absent:
        subscriber = mqtt.persistent(subscriber.client_id)
    assert payloads_before(subscriber, b"will") == numbers(120)


@pytest.mark.parametrize("is_absent", [False, True], ids=["live", "queued"])
@pytest.mark.parametrize("retain", [False, True], ids=["plain", "retained"])
def test_clients_that_take_turns_on_a_name_keep_their_order(mqtt, topic, retain, is_absent):
    subscriber = mqtt.subscriber(topic)
    if is_absent:
        subscriber.disconnect()

    publishers = [mqtt.connect() for _ in range(8)]
    for number, payload in enumerate(numbers(100)):
        publishers[number % 8].publish(topic, payload, 1, retain=retain)

    if is_absent:
        subscriber = mqtt.persistent(subscriber.client_id)
    assert mqtt.payloads(subscriber, topic) == numbers(100)
    assert mqtt.payloads(mqtt.subscriber(topic), topic) == [b"99"] * retain


def test_subscriber_ends_with_the_message_that_stays_retained(mqtt, topic):
    publishers, names = [mqtt.connect() for _ in range(8)], [f"{topic}/{number}" for number in range(10)]
    (subscriber := mqtt.subscriber(f"{topic}/#")).disconnect()
    for name in names:
        for publisher in publishers:
            publisher.send(publisher.encode.publish(name, publisher.client_id, 1, retain=True))
        for publisher in publishers:
            publisher.expect(PUBACK)

    subscriber, newcomer = mqtt.persistent(subscriber.client_id), mqtt.subscriber(f"{topic}/#")
    received = [subscriber.message() for _ in range(80)]
    retained = [newcomer.message() for _ in names]
    assert {each.topic: each.payload for each in received} == {each.topic: each.payload for each in retained}


def test_retained_messages_keep_their_order_across_gateways(start_gateway):
    gateways = [start_gateway(), start_gateway()]
    (subscriber := gateways[0].subscriber("lamp", **PERSISTENT)).disconnect()
    for number, payload in enumerate(numbers(20)):
        gateways[number % 2].connect().publish("lamp", payload, 1, retain=True)
    assert payloads_before(gateways[1].resume(subscriber), b"19") == numbers(19)


def test_retained_message_behind_an_open_transaction_does_not_follow_its_replacement(broker, route, start_gateway):
    gateway, producer = start_gateway(), broker.producer({"transactional.id": unique("open")})
    for number in range(24):
        gateway.connect(f"client-{number}").publish("probe", f"client-{number}", 1)
    first, second = (broker.consume(route, index)[0].value().decode() for index in (0, 1))

    producer.init_transactions()
    producer.begin_transaction()
    producer.produce(route, b"", b"other", partition=0)
    producer.flush()
    (publisher := gateway.connect(first)).publish("lamp", b"old", 1, retain=True)
    gateway.connect(second).publish("lamp", b"new", 1, retain=True)
    subscriber = gateway.subscriber("lamp")
    assert subscriber.message().payload == b"new"

    producer.commit_transaction()
    publisher.publish("lamp", b"end", 1)
    assert payloads_before(subscriber, b"end") == []


def test_kafka_consumers_find_a_client_in_one_partition_with_names_as_keys(broker, route, start_gateway):
    gateway = start_gateway()
    for number, payload in enumerate(numbers(12)):
        gateway.connect("sensor").publish(f"name/{number}", payload, 1)
    (records,) = filter(None, (broker.consume(route, index) for index in range(PARTITIONS)))
    assert [(each.key(), each.value()) for each in records] == [(b"name/" + each, each) for each in numbers(12)]


def test_partitioning_by_name_agrees_with_kafka_producers(broker, route, start_gateway):
    gateway = start_gateway("--mqtt-partition-by=name")
    producer = broker.producer({"partitioner": "murmur2"})
    for number in range(12):
        gateway.connect().publish(f"name/{number}", b"mqtt", 1)
        producer.produce(route, b"kafka", f"name/{number}")
    assert producer.flush(60) == 0

    for index in range(PARTITIONS):
        records = broker.consume(route, index)
        keys = [sorted(each.key() for each in records if each.value() == source) for source in (b"mqtt", b"kafka")]
        assert keys[0] == keys[1]


def test_forged_predecessors_do_not_stall_a_subscriber(broker, route, start_gateway):
    gateway = start_gateway()
    (subscriber := gateway.subscriber("forged", **PERSISTENT)).disconnect()

    # The first two wait for each other, and the others for records that never come.
    forged = [(0, "1:0"), (1, "0:0"), (2, "3:999"), (2, "99999999999:0"), (2, "0:-5"), (2, "nonsense")]
    for partition, predecessor in forged:
        broker.produce(route, [("forged", predecessor)], partition=partition, headers=[("mqtt.after", predecessor)])

    subscriber = gateway.resume(subscriber)
    assert sorted(subscriber.message().payload.decode() for _ in forged) == sorted(text for _, text in forged)
