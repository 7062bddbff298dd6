"""What it costs an MQTT session to resume after many messages for others, by counts of records."""

import itertools
import random
import resource
from pathlib import Path

import paho.mqtt.client as paho
import pytest

from system.gateways.mqtt_client import CONNACK, SUBACK
from system.gateways.mqtt_gateway import PERSISTENT, Gateway, payloads_before
from system.harness.cluster import Standalone
from system.harness.process import anonymous_bytes

PARTITIONS, WAITING = 4, 10
# The records that a gateway may have indexed after its last snapshot, with few sessions.
CHECKPOINT_RECORDS = 1024
FILTERS = ["devices/mine/command", "devices/mine/#", "devices/+/command"]


@pytest.fixture
def broker(deploy):
    with deploy("resume", Standalone) as broker:
        broker.start().topic(PARTITIONS, name="messages")
        yield broker


def leave(gateway, topic_filter, qos=1):
    (client := gateway.subscriber(topic_filter, qos, **PERSISTENT)).disconnect()
    return client


def produce_among_others(broker, others):
    """Writes `WAITING` commands evenly among the messages of other devices, and returns their payloads."""
    records, commands = [], [b"%d" % number for number in range(WAITING)]
    for command in commands:
        records += [(f"devices/{number % 5000}/state", b"x" * 50) for number in range(others // WAITING)]
        records.append(("devices/mine/command", command))
    broker.produce("messages", records)
    return commands


def wait_until_indexed(broker, gateway, count):
    broker.wait("the records are indexed", lambda: gateway.metric("indexed_records_total") >= count)


def wait_for_snapshot(broker):
    """Writes records until a snapshot follows them, which then covers all earlier records."""

    def snapshots():
        return sum(b"Index" in record.key() for record in broker.consume("_tailwater_mqtt"))

    before = snapshots()
    broker.produce("messages", [("other", b"")] * CHECKPOINT_RECORDS)
    broker.wait("a snapshot is written", lambda: snapshots() > before)


def read_counts(gateway):
    return {name: gateway.metric(f"{name}_records_total") for name in ("fallback", "examined")}


def cpu_ms(process):
    tasks = Path(f"/proc/{process.pid}/task").glob("*/schedstat")
    return sum(int(task.read_text().split()[0]) for task in tasks) / 1e6


def resume_and_count(broker, gateway, client, expected):
    """Resumes a session, checks its messages, and returns how many records were fetched and examined for it."""
    before, processes = read_counts(gateway), [gateway.process, broker.node.process]
    started_ms = [cpu_ms(process) for process in processes]
    client = gateway.resume(client)
    assert [client.message().payload for _ in expected] == expected
    client.disconnect()

    gateway_ms, broker_ms = (cpu_ms(process) - start for process, start in zip(processes, started_ms))
    counts = {name: count - before[name] for name, count in read_counts(gateway).items()}
    broker.say(f"{counts}, with {gateway_ms:.1f} ms of CPU time in the gateway and {broker_ms:.1f} ms in the broker")
    return counts


@pytest.mark.parametrize("others", [0, 20_000, pytest.param(500_000, marks=pytest.mark.slow)])
@pytest.mark.parametrize("returns_to", ["same", "other", "restarted"])
def test_resume_reads_only_what_waits(broker, returns_to, others):
    gateway = Gateway(broker).start()
    clients = [leave(gateway, topic_filter) for topic_filter in FILTERS]
    if returns_to == "other":
        gateway = Gateway(broker).start()
        gateway.connect().disconnect()

    commands = produce_among_others(broker, others)
    wait_until_indexed(broker, gateway, others + WAITING)
    if returns_to == "restarted":
        wait_for_snapshot(broker)
        gateway.restart()

    # Bring the reader of live messages to the end, so that the CPU time is that of the resume alone.
    watcher = gateway.subscriber("live")
    for partition in range(PARTITIONS):
        broker.produce("messages", [("live", b"")], partition=partition)
        watcher.message()

    for client in clients:
        counts = resume_and_count(broker, gateway, client, commands)
        # A session reads the last few records itself if the index is not there yet.
        assert max(counts.values()) <= WAITING + 256 * PARTITIONS, counts
    if returns_to == "restarted":
        assert gateway.metric("indexed_records_total") <= 2 * CHECKPOINT_RECORDS


def test_records_from_an_outage_of_all_gateways_are_read_once(broker):
    gateway = Gateway(broker).start()
    clients = [leave(gateway, topic_filter) for topic_filter in FILTERS * 5]
    gateway.kill()
    commands = produce_among_others(broker, 20_000)

    gateway.start()
    for client in [gateway.resume(client) for client in clients]:
        assert [client.message().payload for _ in commands] == commands
    assert sum(read_counts(gateway).values()) < 20_000


def test_sessions_of_a_crashed_gateway_do_not_read_what_it_had_passed(broker):
    crashed, survivor = Gateway(broker).start(), Gateway(broker).start()
    survivor.connect().disconnect()
    client = crashed.subscriber("devices/idle", **PERSISTENT)
    produce_among_others(broker, 20_000)
    wait_until_indexed(broker, survivor, 20_000)

    crashed.kill()
    broker.produce("messages", [("devices/idle", b"wake")])
    assert max(resume_and_count(broker, survivor, client, [b"wake"]).values()) < 2000


def test_qos_0_costs_nothing_at_resume(broker):
    gateway = Gateway(broker).start()
    clients = [leave(gateway, "#", qos) for qos in (0, 1)]
    broker.produce("messages", [("state", b"")] * 20_000, headers=[("mqtt.qos", b"0")])
    wait_until_indexed(broker, gateway, 20_000)

    clients = [gateway.resume(client) for client in clients]
    broker.produce("messages", [("state", b"end")])
    assert [payloads_before(client, b"end") for client in clients] == [[], []]
    assert read_counts(gateway) == {"fallback": 0, "examined": 2}


@pytest.mark.parametrize("memory", ["1", "2KiB"], ids=["no-filter-fits", "no-postings-fit"])
def test_session_loses_nothing_without_room_in_the_index(broker, memory):
    gateway = Gateway(broker, f"--mqtt-index-memory={memory}").start()
    client = leave(gateway, "mine")
    broker.produce(
        "messages", [(key, b"%d" % number) for number in range(500) for key in ["mine", *["other"] * 9]], partition=0
    )
    wait_until_indexed(broker, gateway, 5000)

    counts = resume_and_count(broker, gateway, client, [b"%d" % number for number in range(500)])
    assert counts["examined"] > 2000
    assert ("no room for an MQTT filter" in gateway.log.read_text()) == (memory == "1")


def test_later_subscriptions_and_partitions_are_indexed(broker):
    gateway = Gateway(broker).start()
    client = leave(gateway, "first")
    produce_among_others(broker, 5000)
    client = gateway.resume(client)

    # The index does not cover the earlier records for a new filter, so the session must pass them first.
    for partition in range(PARTITIONS):
        broker.produce("messages", [("first", b"passed")], partition=partition)
        assert client.message().payload == b"passed"
    client.subscribe("second/+", qos=2)
    client.disconnect()

    broker.cli.run("topics", "add-partitions", "messages", 1)
    records = [("first", b"1"), *[("other", b"")] * 5000, ("second/a", b"2")]
    broker.produce("messages", records, partition=PARTITIONS)
    wait_until_indexed(broker, gateway, 10_000)
    gateway.restart()
    assert resume_and_count(broker, gateway, client, [b"1", b"2"])["examined"] < 2000


def test_snapshot_of_a_deleted_topic_is_not_used(broker):
    gateway = Gateway(broker).start()
    client = leave(gateway, "mine")
    wait_for_snapshot(broker)
    gateway.stop()

    broker.delete_topic("messages")
    broker.topic(PARTITIONS, name="messages")
    broker.produce("messages", [("mine", b"new"), *[("other", b"")] * 5000])
    assert gateway.start().resume(client).message().payload == b"new"


def test_deleted_records_of_others_are_no_loss(broker):
    gateway = Gateway(broker).start()
    client = leave(gateway, "mine")
    broker.produce("messages", [*[("other", b"")] * 1000, ("mine", b"kept")], partition=0)
    wait_until_indexed(broker, gateway, 1001)
    broker.delete_records("messages", 1000)

    client = gateway.resume(client)
    assert client.message().payload == b"kept"
    client.ping()
    assert gateway.metric("gaps_total") == 0


@pytest.mark.slow
@pytest.mark.parametrize("memory", ["16KiB", "16MiB"])
def test_sessions_get_each_message_once_through_transactions_and_restarts(broker, memory):
    def produce_transaction(is_aborted):
        producer.begin_transaction()
        for _ in range(600):
            name, payload = chance.choice(names) if chance.random() < 0.03 else "other", b"%d" % next(numbers)
            producer.produce("messages", payload, name)
            if not is_aborted:
                expect(name, payload)
        producer.flush()
        producer.abort_transaction() if is_aborted else producer.commit_transaction()

    def expect(name, payload):
        for topic_filter, payloads in waiting.items():
            if paho.topic_matches_sub(topic_filter, name):
                payloads.add(payload)

    def drain(topic_filter):
        client, expected = chance.choice(gateways).resume(clients[topic_filter]), waiting[topic_filter]
        while expected:
            expected.remove(client.message().payload)
        client.disconnect()

    chance, numbers, names = random.Random(7), itertools.count(), ["a/1", "a/2", "b/1", "b/2/x"]
    gateways = [Gateway(broker, f"--mqtt-index-memory={memory}").start() for _ in range(2)]
    waiting = {topic_filter: set() for topic_filter in ["a/1", "a/#", "+/1", "b/+/x"]}
    clients = {topic_filter: leave(gateways[0], topic_filter, qos=2) for topic_filter in waiting}
    producer = broker.producer({"transactional.id": "resume"})
    producer.init_transactions()

    for _ in range(40):
        produce_transaction(is_aborted=chance.random() < 0.3)
        publisher, name, payload = (
            chance.choice(gateways).connect(**PERSISTENT),
            chance.choice(names),
            b"%d" % next(numbers),
        )
        publisher.publish(name, payload, 2)
        publisher.disconnect(session_expiry=0)
        expect(name, payload)
        if chance.random() < 0.2:
            drain(chance.choice([*waiting]))
        if chance.random() < 0.2:
            (gateway := chance.choice(gateways)).stop()
            gateway.start()
    for topic_filter in waiting:
        drain(topic_filter)


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("devices", [1000, 10_000])
@pytest.mark.parametrize("is_indexed", [True, False], ids=["restart", "outage"])
def test_fleet_returns_at_once(broker, devices, is_indexed):
    def connect(numbers, *packets):
        clients = [gateway.open() for _ in numbers]
        for number, client in zip(numbers, clients):
            client.socket.settimeout(600)
            connect = client.encode.connect(f"device-{number}", **PERSISTENT)
            client.send(connect, *(packet(client, number) for packet in packets))
        return clients

    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    gateway, others = Gateway(broker).start(), 50 * devices
    for start in range(0, devices, 500):
        clients = connect(
            range(start, start + 500),
            lambda client, number: client.encode.subscribe(f"commands/{number}/#", "firmware", qos=1),
        )
        assert {(client.expect(CONNACK).reason, *client.expect(SUBACK).reasons) for client in clients} == {(0, 1, 1)}
        for client in clients:
            client.send(client.encode.disconnect())
        for client in clients:
            client.until_closed()

    records = [("firmware", b"update")]
    for number in range(devices):
        records += [*[(f"state/{number}", b"x" * 50)] * 50, (f"commands/{number}/reboot", b"%d" % number)]
    if not is_indexed:
        gateway.kill()
    broker.produce("messages", records)
    if is_indexed:
        wait_until_indexed(broker, gateway, len(records))
    gateway.restart()

    started_ms = cpu_ms(gateway.process)
    for number, client in enumerate(connect(range(devices))):
        assert client.expect(CONNACK).session_present
        assert {client.message().payload for _ in range(2)} == {b"update", b"%d" % number}

    counts = {**read_counts(gateway), "indexed": gateway.metric("indexed_records_total")}
    each_ms, memory_mib = (cpu_ms(gateway.process) - started_ms) / devices, anonymous_bytes(gateway.process.pid) >> 20
    broker.say(f"{counts}, with {each_ms:.1f} ms of CPU time for each device, and {memory_mib} MiB")
    # Without the index, each device would examine all records.
    assert counts["examined"] <= 256 * PARTITIONS * devices and counts["fallback"] <= 10 * others
