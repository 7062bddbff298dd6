"""The Python, JavaScript and Go registry clients, and schemas of all three formats for them.

Each client gets {"url", "jobs"} and returns a result for each job. A job with "bytes" is decoded to {"value"}. Any other
registers "reference" and "schema" and encodes "value" to {"bytes"}, or fails with {"status", "error"}.
"""

import base64
import json
import subprocess
import tempfile
from pathlib import Path

import grpc_tools
import grpc_tools.protoc
from confluent_kafka import schema_registry as sr
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONDeserializer, JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer, ProtobufSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from google.protobuf import descriptor_pb2, descriptor_pool, json_format, message_factory

from system.harness.installation import CACHE


def avro(*more, id_type="int"):
    fields = [{"name": "id", "type": id_type}, {"name": "address", "type": "shop.Address"}, *more]
    return json.dumps({"type": "record", "name": "Order", "namespace": "shop", "fields": fields})


def protobuf(more="", id_type="int32"):
    # Order is not the first message, so that records have a message index.
    return f"""syntax = "proto3"; package shop; import "shop/address.proto"; import "google/protobuf/timestamp.proto";
        message Audit {{ map<string, string> labels = 1; optional string by = 2; google.protobuf.Timestamp at = 3; }}
        message Order {{ {id_type} id = 1; Address address = 2; {more} }}"""


def json_schema(more=None, id_type="integer"):
    properties = {"id": {"type": id_type}, "address": {"$ref": "address.json"}, **(more or {})}
    dialect = "http://json-schema.org/draft-07/schema#"
    return json.dumps(
        {
            "$schema": dialect,
            "title": "Order",
            "type": "object",
            "properties": properties,
            "additionalProperties": False,
        }
    )


ADDRESSES = {
    "AVRO": (
        "shop.Address",
        '{"type":"record","name":"Address","namespace":"shop","fields":[{"name":"city","type":"string"}]}',
    ),
    "PROTOBUF": ("shop/address.proto", 'syntax = "proto3"; package shop; message Address { string city = 1; }'),
    "JSON": ("address.json", '{"type":"object","properties":{"city":{"type":"string"}}}'),
}
# Two versions, and a third one that is not backward compatible.
ORDERS = {
    "AVRO": [avro(), avro({"name": "note", "type": "string", "default": ""}), avro(id_type="string")],
    "PROTOBUF": [protobuf(), protobuf("string note = 3;"), protobuf(id_type="string")],
    "JSON": [json_schema(), json_schema({"note": {"type": "string"}}), json_schema(id_type="string")],
}
VALUES = [
    {"id": 7, "address": {"city": "Tromsø"}},
    {"id": 8, "address": {"city": "Oslo"}, "note": "fragile"},
    {"id": "9", "address": {"city": "Bergen"}},
]


def descriptors(text):
    """Compiles a Protobuf schema with protoc, to a FileDescriptorSet in Base64."""
    with tempfile.TemporaryDirectory() as work:
        (Path(work) / "shop").mkdir()
        (Path(work) / "shop/address.proto").write_text(ADDRESSES["PROTOBUF"][1])
        (Path(work) / "order.proto").write_text(text)
        includes = [f"-I{work}", f"-I{grpc_tools.__path__[0]}/_proto"]
        assert grpc_tools.protoc.main(["protoc", *includes, "--include_imports", f"-o{work}/set", "order.proto"]) == 0
        return base64.b64encode((Path(work) / "set").read_bytes()).decode()


def message_class(job):
    pool = descriptor_pool.DescriptorPool()
    for file in descriptor_pb2.FileDescriptorSet.FromString(base64.b64decode(job["descriptors"])).file:
        pool.Add(file)
    return message_factory.GetMessageClass(pool.FindMessageTypeByName("shop.Order"))


def python_write(client, job, context):
    if job["type"] == "PROTOBUF":
        order = message_class(job)
        return ProtobufSerializer(order, client)(json_format.ParseDict(job["value"], order()), context)
    target = job["reference"]
    client.register_schema(target["subject"], sr.Schema(target["schema"], job["type"]))
    reference = sr.SchemaReference(
        target["name"], target["subject"], client.get_latest_version(target["subject"]).version
    )
    schema = sr.Schema(job["schema"], job["type"], [reference])
    serializer = AvroSerializer(client, schema) if job["type"] == "AVRO" else JSONSerializer(schema, client)
    return serializer(job["value"], context)


def python_read(client, job, context):
    data = base64.b64decode(job["bytes"])
    if job["type"] == "PROTOBUF":
        return json_format.MessageToDict(ProtobufDeserializer(message_class(job), None, client)(data, context))
    return (
        AvroDeserializer(client) if job["type"] == "AVRO" else JSONDeserializer(None, schema_registry_client=client)
    )(data, context)


def python_client(url, jobs):
    def do(job):
        client, context = sr.SchemaRegistryClient({"url": url}), SerializationContext(job["topic"], MessageField.VALUE)
        try:
            if "bytes" in job:
                return {"value": python_read(client, job, context)}
            return {"bytes": base64.b64encode(python_write(client, job, context)).decode()}
        except sr.SchemaRegistryError as error:
            return {"status": error.http_status_code, "error": str(error)}

    return [do(job) for job in jobs]


def external_client(*words):
    def call(url, jobs):
        given = json.dumps({"url": url, "jobs": jobs})
        return json.loads(
            subprocess.run(words, input=given, stdout=subprocess.PIPE, text=True, timeout=300, check=True).stdout
        )

    return call


CLIENTS = {
    "python": python_client,
    "javascript": external_client(
        "env", f"NODE_PATH={CACHE}/node/node_modules", "node", Path(__file__).parent / "node/client.js"
    ),
    "go": external_client(CACHE / "go/client"),
}
