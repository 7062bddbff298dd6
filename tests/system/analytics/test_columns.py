"""The columns of topics written by Confluent's serializers, and of topics without a schema, as SQL sees them."""

import io
import json
import runpy
import subprocess
import sys
from datetime import UTC, date, datetime
from decimal import Decimal

import pyarrow.parquet
import pytest
from confluent_kafka.schema_registry import Schema, SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufSerializer
from confluent_kafka.serialization import SerializationContext

pytestmark = pytest.mark.brokers("standalone", "kafka")


MOMENT = datetime(2024, 2, 29, 12, 30, 1, 250_000, UTC)
PROTO = """
syntax = "proto3";
import "google/protobuf/timestamp.proto";
import "google/protobuf/wrappers.proto";
message Line { string item = 1; Line part = 2; }
message Order {
  enum State { NEW = 0; PAID = 1; }
  int64 id = 1; uint64 hash = 2; uint32 count = 3; float weight = 4; bytes blob = 5; State state = 6;
  google.protobuf.Timestamp at = 7; google.protobuf.Int64Value rank = 8;
  repeated Line lines = 9; map<int32, sint64> totals = 10;
  oneof payment { string card = 11; bool cash = 12; }
}
"""


def avro_record(name="Order", /, **fields):
    return {"type": "record", "name": name, "fields": [{"name": name, "type": kind} for name, kind in fields.items()]}


def logical(base, name, **attributes):
    return {"type": base, "logicalType": name, **attributes}


def decimal(precision, scale):
    return logical("bytes", "decimal", precision=precision, scale=scale)


class Topic:
    """A new topic, for which `{}` stands in queries."""

    def __init__(self, service):
        self.service, self.name = service, service.broker.topic()
        self.registry = SchemaRegistryClient({"url": self.service.registry})
        self.context = SerializationContext(self.name, "value")

    def avro(self, schema, value, part="value"):
        return AvroSerializer(self.registry, json.dumps(schema))(value, SerializationContext(self.name, part))

    def query(self, sql, **options):
        return self.service.request("POST", "/v1/query", {"sql": sql.format(self.name), **options})

    def rows(self, sql, **options):
        return self.query(sql, **options).ok()["rows"]

    def values(self):
        """Returns the value columns of all records, through Parquet so that they keep their types."""
        response = self.query("SELECT * FROM {} ORDER BY _offset", format="parquet")
        assert response.status == 200, response.body[:2000]
        rows = pyarrow.parquet.ParquetFile(io.BytesIO(response.body)).read().to_pylist(maps_as_pydicts="strict")
        return [{name: value for name, value in row.items() if not name.startswith("_")} for row in rows]


@pytest.fixture
def topic(service):
    return Topic(service)


def test_avro_types(broker, topic):
    fields = {
        "id": ("long", 2**63 - 1),
        "weight": ("float", float("inf")),
        "price": (decimal(38, 4), Decimal("-123456789012345678901234.0001")),
        "tax": ({**decimal(6, 2), "type": "fixed", "name": "Tax", "size": 20}, Decimal("-0.05")),
        "day": (logical("int", "date"), date(1969, 12, 31)),
        "at": (["null", logical("long", "timestamp-millis")], MOMENT),
        "blob": ("bytes", b"\0\xff"),
        "state": ({"type": "enum", "name": "State", "symbols": ["NEW", "PAID"]}, "PAID"),
        "lines": (
            {"type": "array", "items": avro_record("Line", item="string", gift="boolean")},
            [{"item": "thé", "gift": True}],
        ),
        "totals": ({"type": "map", "values": ["null", "double"]}, {"a": 0.1, "b": None}),
        "either": (["int", "string"], 7),
        "chain": (avro_record("Node", next=["null", "Node"]), {"next": {"next": None}}),
    }
    value = {name: value for name, (_, value) in fields.items()}
    broker.produce(
        topic.name, [topic.avro(avro_record(**{name: kind for name, (kind, _) in fields.items()}), value), ("k", None)]
    )
    assert topic.values() == [value | {"either": "7", "chain": {"next": '{"next":null}'}}, dict.fromkeys(value)]
    assert topic.rows("SELECT lines[1]['item'], totals['a'] FROM {} WHERE day < '1970-01-01'") == [["thé", 0.1]]


def test_protobuf_types_of_the_message_in_use(broker, topic):
    (broker.work / "order.proto").write_text(PROTO)
    subprocess.run(
        [sys.executable, "-m", "grpc_tools.protoc", "-I.", "--python_out=.", "order.proto"], cwd=broker.work, check=True
    )
    order = runpy.run_path(str(broker.work / "order_pb2.py"))["Order"]
    same = {
        "id": -(2**63),
        "hash": 2**64 - 1,
        "count": 2**32 - 1,
        "blob": b"\0\xff",
        "state": "PAID",
        "at": MOMENT,
        "cash": False,
    }
    full = order(**same, weight=0.1, rank={"value": 3}, lines=[{"item": "a", "part": {"item": "b"}}], totals={1: -2})
    serializer = ProtobufSerializer(order, topic.registry)
    broker.produce(topic.name, [serializer(message, topic.context) for message in (full, order())])
    first = same | {
        "weight": full.weight,
        "rank": 3,
        "lines": [{"item": "a", "part": '{"item":"b"}'}],
        "totals": {"1": -2},
        "card": None,
    }
    defaults = {"id": 0, "hash": 0, "count": 0, "weight": 0, "blob": b"", "state": "NEW", "lines": [], "totals": {}}
    assert topic.values() == [first, dict.fromkeys(first) | defaults]


def test_json_schema_types_and_undeclared_properties(broker, topic):
    properties = {
        "price": {"type": ["number", "null"]},
        "at": {"oneOf": [{"type": "null"}, {"type": "string", "format": "date-time"}]},
        "days": {"type": "array", "items": {"$ref": "#/definitions/day"}},
        "totals": {"type": "object", "additionalProperties": {"type": "integer"}},
        "parent": {"$ref": "#"},
    }
    schema = {
        "title": "Order",
        "type": "object",
        "properties": properties,
        "allOf": [{"properties": {"unset": {"type": "boolean"}}}],
    }
    schema["definitions"] = {"day": {"type": "string", "format": "date"}}
    value = {
        "price": 3,
        "at": "2024-02-29T14:30:01.25+02:00",
        "days": ["2024-02-29"],
        "totals": {"a": 1},
        "parent": {"price": 1},
        "extra": 5,
    }
    broker.produce(topic.name, [JSONSerializer(json.dumps(schema), topic.registry)(value, topic.context)])
    assert topic.values() == [value | {"at": MOMENT, "days": [MOMENT.date()], "parent": '{"price":1}', "unset": None}]
    assert topic.rows("SELECT price / 2 FROM {}") == [[1.5]]


def test_each_record_is_read_with_its_own_schema(broker, topic):
    topic.registry.set_compatibility(f"{topic.name}-value", "NONE")
    old_schema = avro_record(
        id="int", price=decimal(6, 1), at=logical("long", "timestamp-millis"), code="int", dropped="string"
    )
    new_schema = avro_record(
        id="long", price=decimal(4, 3), at=logical("long", "timestamp-micros"), code="string", added="boolean"
    )
    old = {"id": 1, "price": Decimal("12345.6"), "at": MOMENT, "code": 7, "dropped": "x"}
    new = {"id": 2**40, "price": Decimal("1.234"), "at": MOMENT, "code": "A", "added": True}
    broker.produce(topic.name, [topic.avro(old_schema, old), topic.avro(new_schema, new)])
    assert topic.values() == [old | {"code": "7", "added": None}, new | {"code": '"A"', "dropped": None}]


def test_an_empty_topic_has_the_columns_of_its_subject(topic):
    topic.registry.register_schema(f"{topic.name}-value", Schema(json.dumps(avro_record(id="long")), "AVRO"))
    assert topic.query("SELECT id FROM {}").ok()["columns"] == [{"name": "id", "type": "bigint"}]


def test_keys_with_a_subject_are_decoded(broker, topic):
    broker.produce(topic.name, [(topic.avro(avro_record(id="int"), {"id": 1}, "key"), topic.avro({"type": "long"}, 5))])
    assert topic.rows("SELECT _key, _value FROM {}") == [['{"id":1}', "5"]]


def test_binary_keys_stay_distinct(broker, topic):
    broker.produce(
        topic.name, [(b"\xff", "old"), (b"\xfe", b"\x80"), (r"\xff", "text"), (b"\xff", "new")], headers=[("h", b"\0")]
    )
    rows = topic.rows("SELECT _key, _value, _headers[1]['value'] FROM latest('{}') ORDER BY _offset")
    assert rows == [[r"\xfe", r"\x80", r"\x00"], [r"\x5c786666", "text", r"\x00"], [r"\xff", "new", r"\x00"]]


def test_fields_do_not_hide_other_columns(broker, topic):
    broker.produce(topic.name, [{"_offset": 9, "e": 1, "E": 2}])
    assert topic.rows('SELECT _offset, _offset__2, e, "E__2" FROM {}') == [[0, 9, 1, 2]]


def test_a_record_that_does_not_fit_is_reported_and_can_be_inspected(broker, topic):
    broker.produce(topic.name, [topic.avro(avro_record(id="long"), {"id": 1}), {"id": 1.5}, b"\0\0\0\x7f\x7f?"])
    assert "column id of type Int64 cannot hold 1.5" in topic.query("SELECT sum(id) FROM {}").json["message"]
    assert topic.rows("SELECT id FROM {}", skip_invalid=True) == [[1]]
    assert topic.rows("SELECT _value FROM {} ORDER BY _offset") == [['{"id":1}'], ['{"id": 1.5}'], [r"\x0000007f7f3f"]]
