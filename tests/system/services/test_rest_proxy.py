"""The REST Proxy v2 API, through HTTP only."""

import base64
import concurrent.futures
import contextlib
import json

import pytest

from system.harness.deployment import unique
from system.harness.waiting import wait_until
from system.services.rest_proxy import (
    V2,
    Consumer,
    b64,
    call,
    create_topic,
    end_offset,
    fails,
    media_type,
    offset_of,
    partitions_of,
    produce,
    produce_values,
    send,
)

pytestmark = pytest.mark.brokers("standalone", "cluster", "kafka")

# What a single user gets of 512 instances.
INSTANCES_SHARE = 480

AVRO = json.dumps(
    {
        "type": "record",
        "name": "Order",
        "fields": [{"name": "id", "type": "int"}, {"name": "note", "type": ["null", "string"]}],
    }
)
PROTOBUF = 'syntax = "proto3"; message Order { int32 id = 1; string gift_note = 2 [(pii) = true]; }'
JSON_SCHEMA = json.dumps({"type": "object", "properties": {"id": {"type": "integer"}}, "required": ["id"]})
# For each format: a schema, its type in the registry, and a value.
SCHEMAS = {
    "avro": (AVRO, "AVRO", {"id": 1, "note": {"string": "a"}}),
    "protobuf": (PROTOBUF, "PROTOBUF", {"id": 1, "giftNote": "a"}),
    "jsonschema": (JSON_SCHEMA, "JSON", {"id": 1}),
}


@pytest.fixture
def http_url(stack):
    return stack.api


@pytest.fixture
def registry_url(stack):
    return stack.registry


def test_metadata(http_url):
    topic = create_topic(http_url, 2, configs={"retention.ms": "86400001"})
    url = f"{http_url}/topics/{topic}"
    produce_values(http_url, topic, [1, 2, 3], partition=1)
    assert topic in call("GET", f"{http_url}/topics")
    described = call("GET", url)
    assert described["name"] == topic and described["configs"]["retention.ms"] == "86400001"
    assert [it["partition"] for it in described["partitions"]] == [0, 1]
    assert [it["partition"] for it in call("GET", f"{url}/partitions")] == [0, 1]
    partition = call("GET", f"{url}/partitions/1")
    assert {"broker": partition["leader"], "leader": True, "in_sync": True} in partition["replicas"]
    assert partition["leader"] in call("GET", f"{http_url}/brokers")["brokers"]
    assert call("GET", f"{url}/partitions/1/offsets") == {"beginning_offset": 0, "end_offset": 3}
    for suffix in ["", "/partitions", "/partitions/0", "/partitions/0/offsets"]:
        fails(40401, "GET", f"{url}-missing{suffix}")
    fails(40401, "GET", f"{http_url}/topics/not%20legal")
    for suffix in ["2", "-1", "2/offsets"]:
        fails(40402, "GET", f"{url}/partitions/{suffix}")
    fails(400, "GET", f"{url}/partitions/first")
    fails(400, "GET", f"{http_url}/topics/%ff")
    fails(405, "PUT", url)


def test_binary_and_json_round_trip(http_url):
    cases = {
        "binary": [(b64(b"k"), b64(bytes(range(256)))), (None, ""), (b64(b"k"), None)],
        "json": [({"id": 1}, {"a": [1.5, 'é " ']}), (None, 2**70), ("k", None)],
    }
    for format, pairs in cases.items():
        topic = create_topic(http_url)
        response = produce(http_url, topic, [{"key": key, "value": value} for key, value in pairs], format)
        assert response == {
            "key_schema_id": None,
            "value_schema_id": None,
            "offsets": [{"partition": 0, "offset": at, "error_code": None, "error": None} for at in range(3)],
        }
        with Consumer(http_url, format) as consumer:
            consumer.assign(topic)
            assert consumer.read(3) == [
                {"topic": topic, "key": key, "value": value, "partition": 0, "offset": at}
                for at, (key, value) in enumerate(pairs)
            ]


def test_partition_selection(http_url):
    topic = create_topic(http_url, 8)
    url, json_type = f"{http_url}/topics/{topic}", media_type("json")
    spellings = b'{"records": [{"key": {"a": 1}}, {"key": {"a":1}}, {"key": { "a" : 1 }}, {"partition": 5}]}'
    chosen = [it["partition"] for it in call("POST", url, spellings, content_type=json_type)["offsets"]]
    assert chosen == [chosen[0]] * 3 + [5]
    one = {"records": [{"value": 1}]}
    assert call("POST", f"{url}/partitions/3", one, content_type=json_type)["offsets"][0]["partition"] == 3
    fails(40402, "POST", f"{url}/partitions/8", one, content_type=json_type)
    fails(40401, "POST", f"{url}-missing/partitions/0", one, content_type=json_type)


def test_invalid_produce_request_writes_nothing(http_url):
    topic = create_topic(http_url)
    url, good = f"{http_url}/topics/{topic}", {"value": b64(b"a")}
    assert "records[1].value" in fails(422, "POST", url, {"records": [good, {"value": "?"}]})
    fails(40402, "POST", url, {"records": [good, {**good, "partition": 1}]})
    for body in [
        {},
        [],
        {"records": []},
        {"records": [good, 1]},
        {"records": [{"headers": []}]},
        {"records": [{}] * 10_001},
    ]:
        fails(422, "POST", url, body)
    for body in [b"", b"{", b"\xff", b'{"records": [{"value": ' + b"[" * 100_000]:
        fails(400, "POST", url, body)
    for content_type in ["text/plain", "application/json", media_type("xml")]:
        fails(415, "POST", url, {"records": [good]}, content_type=content_type)
    assert end_offset(http_url, topic) == 0


def test_rejected_record_has_its_own_error(http_url):
    topic = create_topic(http_url, 2, configs={"max.message.bytes": "1000"})
    records = [{"value": b64(bytes(5000)), "partition": 0}, {"value": "", "partition": 1}]
    rejected, written = call("POST", f"{http_url}/topics/{topic}", {"records": records})["offsets"]
    assert (rejected["offset"], rejected["error_code"]) == (None, 50002) and rejected["error"], rejected
    assert (written["offset"], written["error_code"]) == (0, None), written


def test_schema_formats_round_trip(http_url, registry_url):
    for format, (schema, schema_type, value) in SCHEMAS.items():
        topic = create_topic(http_url)
        record = {"key": value, "value": value}
        first = produce(http_url, topic, [record], format, key_schema=schema, value_schema=schema)
        ids = {name: first[name] for name in ["key_schema_id", "value_schema_id"]}
        for part in ["key", "value"]:
            registered = call("GET", f"{registry_url}/subjects/{topic}-{part}/versions/latest")
            assert (registered["id"], registered.get("schemaType", "AVRO")) == (ids[f"{part}_schema_id"], schema_type)
        produce(http_url, topic, [record, {"key": value}], format, **ids)
        with Consumer(http_url, format) as consumer:
            consumer.assign(topic)
            assert [(it["key"], it["value"]) for it in consumer.read(3)] == [(value, value)] * 2 + [(value, None)]
        with Consumer(http_url, "binary") as consumer:
            consumer.assign(topic)
            assert base64.b64decode(consumer.values(3)[0])[:5] == ids["value_schema_id"].to_bytes(5, "big")


def test_schema_errors(http_url, registry_url):
    for format, (schema, _, value) in SCHEMAS.items():
        topic = create_topic(http_url)

        def rejected(code, records, **schemas):
            body = {"records": records, **schemas}
            return fails(code, "POST", f"{http_url}/topics/{topic}", body, content_type=media_type(format))

        good = {"value": value}
        rejected(42201, [{"key": value, **good}], value_schema=schema)
        rejected(42202, [good])
        assert "records[1].value" in rejected(42203, [good, {"value": {"id": "x"}}], value_schema=schema)
        rejected(42205, [good], value_schema="{")
        rejected(40801, [good], value_schema_id=2**31 - 1)
        assert end_offset(http_url, topic) == 0
        fails(40401, "GET", f"{registry_url}/subjects/{topic}-value/versions")
    topic = create_topic(http_url)
    url = f"{http_url}/topics/{topic}"
    schema_id = produce(http_url, topic, [{"value": 1}], "avro", value_schema='"int"')["value_schema_id"]
    incompatible = {"value_schema": '"boolean"', "records": [{"value": True}]}
    fails(40801, "POST", url, incompatible, content_type=media_type("avro"))
    other_type = {"value_schema_id": schema_id, "records": [{"value": 1}]}
    fails(42205, "POST", url, other_type, content_type=media_type("protobuf"))
    other_url = f"{http_url}/topics/{create_topic(http_url)}"
    assert "not registered under" in fails(42205, "POST", other_url, other_type, content_type=media_type("avro"))


def test_many_clients_can_send_their_schema_at_once(http_url):
    topic, record = create_topic(http_url), {"value": SCHEMAS["avro"][2]}
    with concurrent.futures.ThreadPoolExecutor(64) as clients:
        list(clients.map(lambda _: produce(http_url, topic, [record], "avro", value_schema=AVRO), range(256)))
    assert end_offset(http_url, topic) == 256 and topic in call("GET", f"{http_url}/topics/")


def test_instance_lifecycle(http_url):
    url = f"{http_url}/consumers/{unique('a%20group')}"
    created = call("POST", url, {"name": "a/b c"})
    instance = f"{url}/instances/a%2Fb%20c"
    assert created == {"instance_id": "a/b c", "base_uri": instance}
    fails(40902, "POST", url, {"name": "a/b c"})
    fails(40903, "GET", f"{instance}/records")
    fails(415, "POST", f"{instance}/subscription", {"topics": ["a"]}, content_type="text/plain")
    call("DELETE", instance, status=204)
    for method, path in [("DELETE", ""), ("GET", "/records"), ("GET", "/subscription"), ("POST", "/offsets")]:
        fails(40403, method, instance + path)
    for body in [{"name": "a/b c"}, None]:
        call("DELETE", call("POST", url, body)["base_uri"], status=204)
    for config in [
        {"name": ""},
        {"format": "xml"},
        {"auto.offset.reset": "none"},
        {"auto.commit.enable": "maybe"},
        {"fetch.min.bytes": -2},
        {"consumer.request.timeout.ms": "soon"},
        {"max.poll.records": 1},
    ]:
        fails(42204, "POST", url, config)


def test_instances_are_limited(http_url):
    with contextlib.ExitStack() as instances:
        for _ in range(INSTANCES_SHARE - 1):
            instances.enter_context(Consumer(http_url))
        for _ in range(2):
            with Consumer(http_url):
                fails(429, "POST", f"{http_url}/consumers/full", {})


def test_accept_must_match_the_format(http_url):
    topic = create_topic(http_url)
    with Consumer(http_url) as consumer:
        consumer.assign(topic)
        url = f"{consumer.url}/records?timeout=1"
        for accept in [media_type("binary"), media_type("avro"), V2]:
            fails(40601, "GET", url, accept=accept)
        for accept in [None, "*/*", f"text/plain, {media_type('json')};q=0.5"]:
            assert call("GET", url, accept=accept) == []
        fails(400, "GET", f"{consumer.url}/records?timeout=soon")
        call("HEAD", url, status=405)


def test_subscription_and_commits(http_url):
    topic, group = create_topic(http_url), unique("group")
    produce_values(http_url, topic, range(5))
    with Consumer(http_url, group=group) as consumer:
        consumer.post("subscription", {"topics": [topic]})
        assert call("GET", f"{consumer.url}/subscription") == {"topics": [topic]}
        fails(40903, "POST", f"{consumer.url}/assignments", partitions_of(topic))
        assert consumer.values(5) == [0, 1, 2, 3, 4]
        assert (consumer.assigned(), consumer.committed(topic)) == ([0], None)
        consumer.commit()
        assert consumer.committed(topic) == 5
        consumer.commit(offset_of(topic, 2))
        assert consumer.committed(topic) == 3
        for offset in [-2, 2**63 - 1]:
            fails(422, "POST", f"{consumer.url}/offsets", offset_of(topic, offset))
        fails(40401, "POST", f"{consumer.url}/offsets", offset_of(f"{topic}-missing", 0))
        call("DELETE", f"{consumer.url}/subscription", status=204)
        assert (call("GET", f"{consumer.url}/subscription"), consumer.assigned()) == ({"topics": []}, [])
        assert call("GET", f"{http_url}/v1/groups/{group}")["members"] == []
        consumer.assign(topic)
        assert consumer.values(2) == [3, 4]
        fails(40903, "POST", f"{consumer.url}/subscription", {"topics": [topic]})


def test_pattern_finds_new_topics(http_url):
    prefix = unique("rest")
    for name, value in [(f"{prefix}-1", "first"), (f"{prefix}-1x", "other")]:
        produce_values(http_url, create_topic(http_url, name=name), [value])
    with Consumer(http_url, config={"auto.commit.enable": True}) as consumer:
        url = f"{consumer.url}/subscription"
        fails(422, "POST", url, {"topic_pattern": "("})
        fails(422, "POST", url, {})
        fails(40903, "POST", url, {"topic_pattern": "a", "topics": ["a"]})
        consumer.post("subscription", {"topic_pattern": rf"{prefix}-\d"})
        assert consumer.values(1) == ["first"]
        produce_values(http_url, create_topic(http_url, name=f"{prefix}-2"), ["second"])
        assert consumer.values(1) == ["second"]
        assert call("GET", url) == {"topics": [f"{prefix}-1", f"{prefix}-2"]}


def test_one_thread_can_rebalance_two_instances(http_url):
    topic, group = create_topic(http_url, 2), unique("group")
    with Consumer(http_url, group=group) as first:
        first.post("subscription", {"topics": [topic]})
        wait_until("both partitions are assigned", lambda: first.poll() or first.assigned() == [0, 1])
        with Consumer(http_url, group=group) as second:
            second.post("subscription", {"topics": [topic]})
            wait_until("the group has rebalanced", lambda: second.poll() or first.poll() or len(first.assigned()) == 1)
            for partition in [0, 1]:
                produce_values(http_url, topic, [partition], partition)
            assert sorted(first.values(1) + second.values(1)) == [0, 1]
        wait_until("the partition returns", lambda: (first.poll(), first.assigned())[1] == [0, 1])


def test_positions(http_url):
    topic = create_topic(http_url, 2)
    produce_values(http_url, topic, range(3))
    with Consumer(http_url, config={"auto.offset.reset": "latest"}) as consumer:
        fails(40402, "POST", f"{consumer.url}/assignments", partitions_of(topic, 2))
        consumer.assign(topic)
        assert consumer.poll() == []
        consumer.post("positions", offset_of(topic, 1))
        consumer.assign(topic)
        assert consumer.values(2) == [1, 2]
        consumer.post("positions/beginning", partitions_of(topic))
        assert consumer.values(3) == [0, 1, 2]
        consumer.post(
            "positions", {"timestamps": [{"topic": topic, "partition": 0, "timestamp": "2001-01-01T00:00:00Z"}]}
        )
        assert consumer.values(3) == [0, 1, 2]
        consumer.post("positions/beginning", {"partitions": []})
        consumer.post("positions/end", partitions_of(topic))
        produce_values(http_url, topic, [3])
        assert consumer.values(1) == [3]
        fails(40903, "POST", f"{consumer.url}/positions/end", partitions_of(topic, 1))
        fails(422, "POST", f"{consumer.url}/positions", offset_of(topic, -1))


def test_auto_commit_covers_only_returned_records(http_url):
    topic = create_topic(http_url)
    produce_values(http_url, topic, range(10, 15))
    for path, body in [("subscription", {"topics": [topic]}), ("assignments", partitions_of(topic))]:
        group = unique("group")
        with Consumer(http_url, group=group, config={"auto.commit.enable": "true"}) as consumer:
            consumer.post(path, body)
            assert [it["value"] for it in wait_until("records arrive", lambda: consumer.poll("max_bytes=5"))] == [
                10,
                11,
            ]
            assert [it["value"] for it in wait_until("records arrive", lambda: consumer.poll("max_bytes=1"))] == [12]
        with Consumer(http_url, group=group, config={"auto.commit.enable": "true"}) as consumer:
            assert consumer.committed(topic) == 3
            consumer.post(path, body)
            assert consumer.values(2) == [13, 14]
            wait_until("the offset is committed", lambda: consumer.poll() or consumer.committed(topic) == 5)


def test_undecodable_record_is_not_skipped(http_url):
    topic = create_topic(http_url)
    produce(http_url, topic, [{"value": b64(value)} for value in [b"1", b"not JSON", b"3"]], "binary")
    with Consumer(http_url) as consumer:
        consumer.assign(topic)
        assert consumer.values(1) == [1]
        for _ in range(2):
            assert f"offset 1 of {topic}-0" in fails(50002, "GET", f"{consumer.url}/records")
        consumer.commit()
        assert consumer.committed(topic) == 1
        consumer.post("positions", offset_of(topic, 2))
        assert consumer.values(1) == [3]


def test_min_bytes_and_request_timeout(http_url):
    topic = create_topic(http_url)
    produce_values(http_url, topic, [1])
    with Consumer(http_url, config={"fetch.min.bytes": 2}) as consumer:
        consumer.assign(topic)
        with contextlib.closing(send("GET", f"{consumer.url}/records?timeout=30000")) as waiting:
            produce_values(http_url, topic, [2])
            assert [it["value"] for it in json.load(waiting.getresponse())] == [1, 2]
    with Consumer(http_url, config={"fetch.min.bytes": -1, "consumer.request.timeout.ms": 100}) as consumer:
        consumer.assign(topic)
        assert consumer.values(2) == [1, 2]


def test_cancelled_read_loses_nothing(http_url):
    topic = create_topic(http_url)
    produce_values(http_url, topic, [1, 2])
    with Consumer(http_url, config={"fetch.min.bytes": 1000}) as consumer:
        consumer.assign(topic)
        with contextlib.closing(send("GET", f"{consumer.url}/records?timeout=30000")):
            produce_values(http_url, topic, [3])
        consumer.commit()
        assert consumer.committed(topic) == 0
        assert consumer.values(3) == [1, 2, 3]


def test_delete_ends_a_waiting_read(http_url):
    with concurrent.futures.ThreadPoolExecutor() as pool:
        with Consumer(http_url) as consumer:
            consumer.assign(create_topic(http_url))
            read = pool.submit(fails, 40403, "GET", f"{consumer.url}/records?timeout=30000")
            call("GET", f"{http_url}/brokers")
        read.result()
