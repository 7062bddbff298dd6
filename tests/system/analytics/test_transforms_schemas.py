"""Transforms that write Avro and Protobuf, as Confluent's deserializers read them."""

import json
import runpy
import subprocess
import sys
from datetime import UTC, date, datetime
from decimal import Decimal

import pytest
from confluent_kafka.schema_registry import Schema, SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer, ProtobufSerializer
from confluent_kafka.serialization import SerializationContext

from system.analytics.modules import copying_module

pytestmark = pytest.mark.brokers("standalone", "kafka")

FIELDS = {
    "email": "string",
    "price": {"type": "bytes", "logicalType": "decimal", "precision": 30, "scale": 4},
    "at": ["null", {"type": "long", "logicalType": "timestamp-micros"}],
    "born": {"type": "int", "logicalType": "date"},
    "blob": "bytes",
}
ORDER = {
    "email": "a@example.com",
    "price": Decimal("12345678901234567890.0001"),
    "at": datetime(2024, 2, 29, 12, 30, 1, 250_001, UTC),
    "born": date(1969, 12, 31),
    "blob": b"\0\xff",
}
PROTO = """syntax = "proto3"; package masks;
message Other { int32 number = 1; }
message Customer { int64 id = 1; string email = 2; bytes blob = 3; oneof payment { bool cash = 4; string card = 5; } }
"""


def avro(*names):
    fields = [{"name": name, "type": FIELDS[name]} for name in names]
    return json.dumps({"type": "record", "name": "Order", "fields": fields})


@pytest.fixture
def registry(service):
    return SchemaRegistryClient({"url": service.registry})


def serialize(registry, topic, schema, value, part="value"):
    return AvroSerializer(registry, schema)(value, SerializationContext(topic, part))


def read(registry, topic, values, part="value"):
    return [AvroDeserializer(registry)(value, SerializationContext(topic, part)) for value in values]


def test_avro_keeps_its_schema_and_all_that_is_not_changed(broker, cli, transforms, registry):
    topic = broker.topic()
    key, value = serialize(registry, topic, '"long"', 7, "key"), serialize(registry, topic, avro(*FIELDS), ORDER)
    broker.produce(topic, [(key, value), (key, value), (key, None)])
    expression = 'if .offset == 0 then .value.email = "***" | .key += 1 end'
    name = transforms.create(topic=topic, jq=expression, key_schema="input", value_schema="input")

    assert read(registry, name, transforms.values(name)) == [ORDER | {"email": "***"}, ORDER, None]
    assert read(registry, name, [message.key() for message in broker.consume(name)], "key") == [8, 7, 7]
    assert registry.get_versions(f"{name}-value") == [1]


def test_key_is_decoded_only_with_a_schema_of_its_subject(broker, cli, transforms, registry):
    avro_topic, binary_topic = broker.topic(), broker.topic()
    # In the second topic, the same bytes are a Java Long.
    key = serialize(registry, avro_topic, '"long"', -8257, "key")
    for topic, is_decoded in ((avro_topic, b"true"), (binary_topic, b"false")):
        broker.produce(topic, [(key, b"0")])
        name = transforms.create(topic=topic, jq=".value = (.key == -8257)")
        assert transforms.values(name) == [is_decoded]


def test_value_that_no_longer_fits_needs_a_schema_of_the_output(broker, cli, transforms, registry):
    topic = broker.topic()
    broker.produce(topic, [serialize(registry, topic, avro(*FIELDS), ORDER)])
    name = transforms.create(topic=topic, jq="del(.value.email)", value_schema="input")
    assert "--value-schema latest" in transforms.wait_for_state(name, "failed", "email")["error"]

    rest = {field: value for field, value in ORDER.items() if field != "email"}
    registry.register_schema(f"{name}-value", Schema(avro(*rest), "AVRO"))
    cli.run("transforms", "alter", name, "--value-schema", "latest")
    assert read(registry, name, transforms.values(name)) == [rest]


def test_json_becomes_avro_once_the_output_has_a_schema(broker, transforms, registry):
    broker.produce(topic := broker.topic(), [{"email": "a", "born": "2000-01-02"}])
    name = transforms.create(topic=topic, jq=".", value_schema="latest", on_error="skip")
    transforms.wait_for_state(name, "retrying", f"subject {name}-value")

    registry.register_schema(f"{name}-value", Schema(avro("email", "born"), "AVRO"))
    assert read(registry, name, transforms.values(name)) == [{"email": "a", "born": date(2000, 1, 2)}]
    transforms.post(topic=topic, module=copying_module(), value_schema="input").rejected(40002, "need --jq")


def test_protobuf_keeps_its_message_type(broker, transforms, registry):
    (broker.work / "masks.proto").write_text(PROTO)
    protoc = [sys.executable, "-m", "grpc_tools.protoc", "-I.", "--python_out=.", "masks.proto"]
    subprocess.run(protoc, cwd=broker.work, check=True)
    customer = runpy.run_path(str(broker.work / "masks_pb2.py"))["Customer"]
    same = {"id": 2**63 - 1, "blob": b"\0\xff", "cash": False}

    context = SerializationContext(topic := broker.topic(), "value")
    broker.produce(topic, [ProtobufSerializer(customer, registry)(customer(email="a@example.com", **same), context)])
    name = transforms.create(topic=topic, jq='.value.email = "***"', value_schema="input")

    [value] = transforms.values(name)
    assert ProtobufDeserializer(customer)(value, SerializationContext(name, "value")) == customer(email="***", **same)
    assert value[5:7] == broker.consume(topic)[0].value()[5:7], "the message indexes have changed"
