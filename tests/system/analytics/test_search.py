"""Text search, and how an index follows its topic."""

import glob
import json
import secrets
import shutil
import struct
from collections import Counter

import pytest
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource

from system.analytics.indexes import ORDERS
from system.harness.process import anonymous_bytes
from system.harness.waiting import wait_until
from system.harness.web import request

pytestmark = pytest.mark.brokers("standalone", "kafka")


def test_finds_records_over_http_and_sql(broker, indexes):
    topic = broker.topic(partitions=2)
    indexes.search(topic, "alice").rejected(40401, f"tailwater indexes create {topic} --topic {topic}")
    broker.produce(topic, ORDERS, partition=0)
    indexes.create(topic)
    indexes.catch_up(topic)
    assert indexes.offsets(topic, "customer:alice AND status:failed") == [0]
    assert indexes.offsets(topic, "price:>10", sort="newest") == [2, 1]
    assert indexes.offsets(topic, "alice")[-1] == 2
    rows = indexes.sql(f"SELECT customer, _offset FROM search('{topic}', 'status:failed') ORDER BY _score DESC").ok()[
        "rows"
    ]
    assert rows == [["alice", 0], ["bob", 2]]

    time_ms = indexes.search(topic).ok()["hits"][0]["timestamp_ms"] + 1000
    broker.produce(
        topic, [(struct.pack(">q", 7), "WARN alice timed out")], partition=1, timestamp=time_ms, headers={"trace": "t1"}
    )
    result = indexes.wait_for_total(topic, "alice _headers.trace:t1", 1, from_ms=time_ms, sort="newest")
    record = {
        "key": "\\x0000000000000007",
        "value": "WARN alice timed out",
        "headers": [{"key": "trace", "value": "t1"}],
    }
    assert result["hits"] == [{"partition": 1, "offset": 0, "timestamp_ms": time_ms, "score": 0, **record}]
    result = indexes.search(topic, "alice", to_ms=time_ms, limit=1).ok()
    assert (result["total"], len(result["hits"]), result["lag"], result["warnings"]) == (3, 1, 0, [])

    for query, says in [("(a", "syntax"), ("(" * 4000, "parentheses"), ("a" * 4097, "longer")]:
        indexes.search(topic, query).rejected(40002, says)
        indexes.search(topic, filter=query).rejected(40002, says)
    indexes.search(topic, limit=1001).rejected(40002, "limit")
    indexes.search(topic, index="other").rejected(40401, "no index other")
    indexes.search(topic, "a", mode="semantic").rejected(40401, "--model")
    indexes.search("missing").rejected(40401, "does not exist")


def test_decodes_avro_and_stays_searchable_after_a_failure(broker, service, indexes):
    topic = broker.topic()

    def framed(part, schema, payload):
        registered = request(
            "POST", f"{service.registry}/subjects/{topic}-{part}/versions", {"schema": json.dumps(schema)}
        )
        return struct.pack(">bI", 0, registered.ok()["id"]) + payload

    value = framed(
        "value", {"type": "record", "name": "Order", "fields": [{"name": "customer", "type": "string"}]}, b"\x0aalice"
    )
    broker.produce(topic, [(framed("key", "string", b"\x04k1"), value), value[:-2], value])
    indexes.create(topic)
    service.wait_for_state("indexes", topic, "failed", "offset 1")
    service.restart()
    result = indexes.wait_for_total(topic, "customer:alice _key:k1", 1)
    assert json.loads(result["hits"][0]["value"]) == {"customer": "alice"}
    assert "2 offsets behind the topic (failed" in result["warnings"][0]


def test_fetches_hits_from_compressed_batches_without_aborted_records(broker, indexes):
    topic = broker.topic(partitions=3)
    producer = broker.producer({"transactional.id": topic, "compression.type": "lz4", "batch.num.messages": 40})
    producer.list_topics(topic, timeout=60)
    producer.init_transactions()
    for end in (producer.abort_transaction, producer.commit_transaction):
        producer.begin_transaction()
        for n in range(900):
            producer.produce(topic, json.dumps({"n": n, "group": n % 7, "id": secrets.token_hex(50)}), partition=n % 3)
        producer.flush()
        end()
    indexes.create(topic)
    indexes.wait_for_total(topic, "_offset:>300", 900)
    hits = indexes.search(topic, "group:3", limit=1000).ok()["hits"]
    assert Counter([json.loads(hit["value"])["n"] for hit in hits]) == Counter(range(3, 900, 7))


def test_limits_the_size_of_a_result(indexes):
    topic = indexes.indexed_topic([{"id": 1, "blob": "x" * 900_000}] * 20, {"fields": ["id"]})
    indexes.search(topic, "id:1").rejected(40002, "lower limit")
    assert len(indexes.offsets(topic, "id:1", limit=2)) == 2


def test_follows_deleted_records_and_topics(broker, indexes):
    topic = indexes.indexed_topic(ORDERS)
    directory = indexes.directory(topic)
    indexes.control(topic, "pause")
    broker.delete_records(topic, 1)
    result = indexes.search(topic, "alice").ok()
    assert (result["total"], len(result["hits"])) == (2, 2)
    assert "paused" in result["warnings"][0]
    broker.delete_records(topic, 3)
    indexes.control(topic, "resume")
    wait_until("the segments are deleted", lambda: not list(directory.glob("*/*.term")))

    broker.produce(topic, ORDERS)
    indexes.wait_for_total(topic, "alice", 3)
    indexes.control(topic, "pause")
    broker.delete_topic(topic)
    broker.topic(name=topic)
    broker.produce(topic, ["carol"] * 7)
    indexes.search(topic, "alice").rejected(50302, "resume it")
    indexes.control(topic, "resume")
    indexes.wait_for_total(topic, "carol", 7)
    assert indexes.search(topic, "alice").ok()["total"] == 0
    broker.delete_topic(topic)
    wait_until("the files are deleted", lambda: not directory.exists())


def test_follows_compaction_and_changes_of_settings(broker, service, indexes):
    topic = indexes.indexed_topic([*ORDERS, ("o-0", {"status": "paid"})])
    assert Counter(indexes.offsets(topic, "failed")) == Counter([0, 2])
    compact = ConfigEntry("cleanup.policy", "compact", incremental_operation=AlterConfigOpType.SET)
    for altered in broker.admin.incremental_alter_configs(
        [ConfigResource("topic", topic, incremental_configs=[compact])]
    ).values():
        altered.result()
    indexes.wait_for_total(topic, "", 3)
    broker.produce(topic, [("o-2", None)])
    indexes.wait_for_total(topic, "", 2)
    assert indexes.offsets(topic) == [3, 1]

    service.request(
        "PUT", f"/v1/indexes/{topic}", {"name": topic, "topic": topic, "index": {"fields": ["status"]}}
    ).ok()
    indexes.wait_for_total(topic, "paid", 2)
    assert indexes.offsets(topic, "alice") == []
    indexes.search(topic, "customer:alice").rejected(40002, "not indexed")


def test_rebuilds_lost_and_corrupt_indexes(service, indexes):
    def overwrite(file):
        with file.open("r+b") as opened:
            opened.write(b"garbage")

    damages = [
        shutil.rmtree,
        lambda build: overwrite(next(build.glob("*.idx"))),
        lambda build: overwrite(build / "meta.json"),
        lambda build: next(build.glob("*.term")).write_bytes(b""),
        lambda build: next(build.glob("*.pos")).unlink(),
    ]
    topics = [indexes.indexed_topic(ORDERS) for _ in damages]
    for is_running in (True, False):
        builds = [next(indexes.directory(topic).iterdir()) for topic in topics]
        if not is_running:
            service.kill()
        for damage, build in zip(damages, builds):
            damage(build)
        if not is_running:
            service.restart()
        for topic, build in zip(topics, builds):
            wait_until("the index is replaced", lambda: set(glob.glob(f"{build.parent}/*")) - {str(build)})
            indexes.wait_for_total(topic, "alice", 3)


@pytest.mark.slow
def test_memory_does_not_grow_with_each_commit(broker, service, indexes):
    service.restart()
    topic = indexes.indexed_topic(ORDERS)
    before = anonymous_bytes(service.process.pid)
    for _ in range(60):
        broker.produce(topic, ORDERS)
        indexes.catch_up(topic)
    assert anonymous_bytes(service.process.pid) - before < 20 << 20


def kill_while_indexing(broker, service, indexes, kills, configs=None):
    topic = indexes.indexed_topic([], configs=configs)
    builds = list(indexes.directory(topic).iterdir())
    for step in range(kills):
        broker.produce(topic, [(str(n), {"step": step}) for n in range(500)])
        # Wait for all of them, or the next records could join an open segment and create no file.
        indexes.wait_for_total(topic, f"step:{step}", 500)
        files = set(builds[0].iterdir())
        broker.produce(topic, [(str(n), {"step": step}) for n in range(500, 1000)])
        wait_until("a segment is being written", lambda: set(builds[0].iterdir()) - files)
        service.restart()
    indexes.wait_for_total(topic, f"step:{kills - 1}", 1000)
    assert indexes.search(topic).ok()["total"] == (1000 if configs else 1000 * kills)
    assert list(indexes.directory(topic).iterdir()) == builds, "the index was rebuilt"


def test_indexes_each_record_once_after_kills(broker, service, indexes):
    kill_while_indexing(broker, service, indexes, 2)


@pytest.mark.slow
def test_keeps_one_record_per_key_after_many_kills(broker, service, indexes):
    kill_while_indexing(broker, service, indexes, 12, {"cleanup.policy": "compact"})
