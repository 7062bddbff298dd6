"""The keys, IDs and trimming of Redis streams, with Kafka producers and several gateways."""

import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis

from system import TESTS
from system.gateways.redis_support import RedisGateway, ids_of, parse_id
from system.harness.deployment import unique

HOUR_MS = 3_600_000


@pytest.fixture(scope="module")
def gateways(broker):
    return [RedisGateway(broker).start() for _ in range(2)]


@pytest.fixture
def clients(gateways, cleanup):
    return [cleanup.enter_context(gateway.client(decode_responses=True, protocol=2)) for gateway in gateways]


def now_ms():
    return time.time_ns() // 1_000_000


def produce_at(broker, topic, timestamps):
    producer = broker.producer()
    for timestamp in timestamps:
        producer.produce(topic, "a", timestamp=timestamp)
    assert producer.flush(60) == 0


def follow(client, key, start="0", count=1):
    """Returns the IDs that a reader gets by continuing from each reply."""
    seen = [start]
    while reply := client.xread({key: seen[-1]}, count):
        seen += ids_of(reply[0][1])
    return seen[1:]


def assert_growing(ids):
    assert ids == sorted(set(ids), key=parse_id)


def test_any_key_is_a_stream_of_its_own(broker, gateways):
    prefix = unique("key").encode()
    suffixes = [b"", b":a", b"--x3Aa", b"/0", b" {a}\r\n", b"\xff\0", b"--xgroups", b"a" * 900, b"a" * 901]
    keys = [b"", b".", b"_schemas", *(prefix + suffix for suffix in suffixes)]
    with gateways[0].client(protocol=2) as client:
        ids = [client.xadd(key, {"key": key}) for key in keys]
        for key, entry in zip(keys, ids):
            client.xgroup_create(key, "group", 0)
            assert client.xreadgroup("group", "ann", {key: ">"}) == [[key, [(entry, {b"key": key})]]]
        assert len(broker.consume(f"{prefix.decode()}--x3Aa")) == 1
        assert client.delete(*keys) == len(keys) and client.exists(*keys) == 0
    assert not [topic for topic in broker.admin.list_topics(timeout=60).topics if topic.startswith(prefix.decode())]


@pytest.mark.parametrize("timestamp_type", ["CreateTime", "LogAppendTime"])
def test_concurrent_writers_get_the_ids_that_readers_see(broker, clients, timestamp_type):
    topic, began = broker.topic(configs={"message.timestamp.type": timestamp_type}), now_ms()

    def write(writer):
        return [(clients[writer % 2].xadd(topic, {"n": f"{writer} {n}"}), {"n": f"{writer} {n}"}) for n in range(50)]

    with ThreadPoolExecutor(6) as pool:
        written = sorted(
            (entry for part in pool.map(write, range(6)) for entry in part), key=lambda it: parse_id(it[0])
        )
    assert clients[0].xrange(topic) == clients[1].xrange(topic) == written
    assert began <= parse_id(written[0][0])[0] <= parse_id(written[-1][0])[0] <= now_ms()


def test_ids_grow_whatever_the_timestamps_of_kafka_records(broker, clients):
    topic, now = broker.topic(), now_ms()
    timestamps = [
        now - 5000,
        now - 9000,
        now - 1000,
        now + HOUR_MS // 2,
        *range(now - 3000, now),
        now + HOUR_MS // 2 + 1,
    ]
    produce_at(broker, topic, timestamps)

    # The second gateway starts at the end, and so has to search for the greatest timestamp.
    newest = ids_of(clients[1].xrevrange(topic, count=3))
    added = clients[1].xadd(topic, {"a": 1})
    ids = ids_of(clients[0].xrange(topic))
    assert_growing(ids)
    assert ids[:3] == [f"{now - 5000}-1", f"{now - 5000}-2", f"{now - 1000}-3"] and ids[-4:] == [*newest[::-1], added]
    assert follow(clients[1], topic, count=700) == ids
    assert ids_of(clients[1].xrange(topic, now - 4000, now)) == ids[2:3]
    assert ids_of(clients[1].xrange(topic, ids[2000], ids[2001])) == ids[2000:2002]


def test_aborted_record_does_not_change_ids(broker, clients):
    topic, producer = broker.topic(), broker.producer({"transactional.id": unique("id")})
    producer.init_transactions()
    producer.begin_transaction()
    producer.produce(topic, "aborted", timestamp=now_ms() + HOUR_MS // 2)
    producer.flush()
    producer.abort_transaction()
    broker.wait("the marker is written", lambda: clients[0].xinfo_stream(topic)["entries-added"] == 2)

    added = [client.xadd(topic, {"a": 1}) for client in clients]
    assert follow(clients[0], topic) == ids_of(clients[1].xrevrange(topic))[::-1] == added
    assert parse_id(added[-1])[0] <= now_ms()


def test_entry_behind_an_open_transaction_gets_its_final_id(broker, clients):
    topic, producer = broker.topic(), broker.producer({"transactional.id": unique("id")})
    producer.init_transactions()
    producer.begin_transaction()
    producer.produce(topic, "open", timestamp=now_ms() + HOUR_MS // 2)
    producer.flush()

    added = clients[0].xadd(topic, {"a": 1})
    with pytest.raises(redis.exceptions.TryAgainError):
        clients[0].xadd(topic, {"a": 1}, f"{now_ms() + HOUR_MS}-0")
    producer.commit_transaction()
    broker.wait("the entries are visible", lambda: clients[1].xlen(topic) == 2)
    assert follow(clients[1], topic)[1:] == [added]


def test_deleting_the_newest_timestamp_neither_hides_entries_nor_repeats_them(broker, clients):
    topic, now = broker.topic(), now_ms()
    produce_at(broker, topic, [now - 9, now + 60_000, now - 7, now - 6, now - 5])
    ids = ids_of(clients[0].xrange(topic))
    clients[0].xgroup_create(topic, "group", ids[2])

    # Trimming keeps the record from which the others have their time, but retention does not.
    assert clients[0].xtrim(topic, 2, approximate=False) == 1 and ids_of(clients[1].xrange(topic)) == ids[1:]
    broker.delete_records(topic, 2)
    for client in clients:
        assert follow(client, topic, ids[2]) == ids[3:]
    assert ids_of(clients[1].xreadgroup("group", "ann", {topic: ">"})[0][1]) == ids[3:]


def test_ids_grow_across_clock_steps_and_restarts(broker, clients, cleanup):
    library, shift, key = broker.work / "shifted_clock.so", broker.work / "shift", unique("clock:")
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, TESTS / "system/cluster/shifted_clock.c"], check=True)
    shift.write_text("0")
    gateway = RedisGateway(broker)
    gateway.environment = {**gateway.environment, "LD_PRELOAD": str(library), "CLOCK_SHIFT_FILE": str(shift)}
    cleanup.callback(gateway.kill)

    added = []
    for steps in [0, -600, 600, 0], [-600, 0]:
        with gateway.start().client(decode_responses=True) as shifted:
            for seconds in steps:
                shift.write_text(str(seconds))
                added += [client.xadd(key, {"a": 1}) for client in (shifted, shifted, clients[0])]
        gateway.kill()
    assert_growing(added)
    assert follow(clients[1], key) == added and parse_id(added[-1])[0] > now_ms()


def test_reader_misses_nothing_of_a_recreated_stream(broker, gateways, clients):
    key = unique("recreated")
    for delete in clients[0].delete, broker.delete_topic:
        last = [clients[0].xadd(key, {"old": n}) for n in range(3)][-1]
        with gateways[1].raw() as blocked:
            blocked.send(f"XREAD COUNT 1 BLOCK 0 STREAMS {key} {last}")
            gateways[1].wait_for_blocked(1)
            delete(key)
            added = [clients[0].xadd(key, {"new": n}) for n in range(5)]
            assert follow(clients[1], key, last) == added and added[0] in blocked.reply()


def test_ids_continue_after_all_entries_are_trimmed(broker, clients):
    explicit, ahead = broker.topic(), broker.topic()
    clients[0].xadd(explicit, {"a": 1}, "5-5")
    produce_at(broker, ahead, [now_ms() + HOUR_MS // 2])
    [last] = ids_of(clients[0].xrange(ahead))
    for topic in explicit, ahead:
        assert clients[0].xtrim(topic, 0, approximate=False) == 1 and clients[1].xlen(topic) == 0

    with pytest.raises(redis.ResponseError, match="equal or smaller"):
        clients[1].xadd(explicit, {"a": 1}, "5-5")
    assert [clients[1].xadd(explicit, {"a": 1}, "5-*")] == follow(clients[0], explicit) == ["5-6"]

    broker.produce(ahead, ["a"])
    added = clients[1].xadd(ahead, {"a": 1})
    assert_growing([last, *follow(clients[1], ahead)])
    assert follow(clients[0], ahead, last) == ids_of(clients[1].xrange(ahead)) == [f"{parse_id(last)[0]}-3", added]


def test_only_one_writer_gets_each_explicit_id(clients):
    key = unique("events:")

    def write(writer):
        won = []
        for version in range(1, 30):
            try:
                won.append((clients[writer % 2].xadd(key, {"by": writer}, f"0-{version}"), {"by": str(writer)}))
            except redis.ResponseError as error:
                assert "equal or smaller" in str(error) or isinstance(error, redis.exceptions.TryAgainError)
        return won

    with ThreadPoolExecutor(4) as pool:
        won = sorted((entry for part in pool.map(write, range(4)) for entry in part), key=lambda it: parse_id(it[0]))
    assert clients[0].xrange(key) == won and clients[1].xlen(key) == len(won)


def test_search_among_explicit_ids_does_not_read_the_stream(gateways, clients):
    key, pipeline = unique("events:"), clients[0].pipeline(transaction=False)
    for version in range(1, 30_001):
        pipeline.xadd(key, {"a": 1}, f"1-{3 * version}")
    pipeline.execute()

    fetches = gateways[1].metric("stream_fetches_total")
    assert ids_of(clients[1].xrange(key, "1-70000", count=2)) == ["1-70002", "1-70005"]
    assert gateways[1].metric("stream_fetches_total") - fetches < 25


def test_explicit_id_must_be_older_than_the_time_of_the_broker(broker, clients):
    topic = broker.topic(configs={"message.timestamp.type": "LogAppendTime"})
    assert clients[0].xadd(topic, {"a": 1}, "5-5") == "5-5"
    with pytest.raises(redis.ResponseError, match="LogAppendTime"):
        clients[0].xadd(topic, {"a": 1}, f"{now_ms() + HOUR_MS}-0")
    assert follow(clients[1], topic) == ["5-5"]


@pytest.mark.parametrize("length", [10, 5000])
def test_approximate_trimming_keeps_enough_and_costs_the_same_at_any_length(gateways, clients, length):
    key, pipeline = unique("capped:"), clients[0].pipeline(transaction=False)
    for _ in range(length + 200):
        pipeline.xadd(key, {"a": 1}, maxlen=length)
    pipeline.execute()

    fetches = gateways[0].metric("stream_fetches_total")
    added = [clients[0].xadd(key, {"a": 1}, maxlen=length) for _ in range(303)]
    assert gateways[0].metric("stream_fetches_total") - fetches <= 9
    assert length <= clients[1].xlen(key) <= length + 100
    assert ids_of(clients[1].xrevrange(key, count=10)) == added[:-11:-1]


def test_trimming_counts_entries_and_not_offsets(broker, clients):
    topic, producer = broker.topic(), broker.producer({"transactional.id": unique("id")})
    producer.init_transactions()
    for end in [producer.commit_transaction, producer.abort_transaction] * 4:
        producer.begin_transaction()
        for _ in range(3):
            producer.produce(topic, "a")
        producer.flush()
        end()

    ids = ids_of(clients[0].xrange(topic))
    assert [clients[0].xtrim(topic, length, approximate=False) for length in (7, 5)] == [5, 2]
    assert ids_of(clients[1].xrange(topic)) == ids[-5:] and clients[0].xlen(topic) == 5


def test_trim_that_fails_after_xadd_is_counted(broker, gateways, clients):
    # The entry takes about 120 bytes, and the record that would keep its ID about 134.
    topic = broker.topic(configs={"max.message.bytes": 127})
    assert clients[0].xadd(topic, {"a": 1}, "5-5", maxlen=0, approximate=False) == "5-5"
    assert gateways[0].metric("trim_failures_total") == 1 and clients[0].xlen(topic) == 1
    with pytest.raises(redis.ResponseError, match="(?i)large"):
        clients[0].xtrim(topic, 0, approximate=False)


def test_del_does_not_delete_the_topic_of_a_route(clients):
    clients[0].publish("channel", "kept")
    with pytest.raises(redis.ResponseError, match="topics delete"):
        clients[0].delete("messages")
    assert clients[0].exists("messages")


def test_trims_and_reads_that_race_with_del_leave_the_next_stream_alone(clients):
    key, (writer, other) = unique("race"), clients

    def add(pipeline, count):
        for _ in range(count):
            pipeline.xadd(key, {"n": 1})
        return pipeline.execute()

    def trim_and_read(ids):
        for entry_id in ids:
            other.xtrim(key, minid=entry_id, approximate=False)
            other.xrange(key)

    with ThreadPoolExecutor(3) as pool:
        for _ in range(8):
            old_ids = add(writer.pipeline(transaction=False), 15)
            racing = [pool.submit(trim_and_read, old_ids[first::3]) for first in range(3)]
            add(writer.pipeline(transaction=False).delete(key), 20)
            for future in racing:
                future.result()
            assert writer.xlen(key) == 20
            writer.delete(key)
