"""Records with schemas, in a pipeline to a cluster with a registry of its own."""

import json

import pytest
from confluent_kafka.schema_registry import Schema, SchemaReference, SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.serialization import SerializationContext

from system.analytics.pipelines import written
from system.harness.cluster import Standalone
from system.harness.services import ServicesProcess

pytestmark = [pytest.mark.slow, pytest.mark.brokers("standalone")]


def record_schema(name, *references, **fields):
    return Schema(
        json.dumps({"type": "record", "name": name, "fields": [{"name": it, "type": of} for it, of in fields.items()]}),
        "AVRO",
        list(references),
    )


def test_schema_ids_are_rejected_kept_or_translated(broker, service, pipelines, deploy, cleanup):
    remote = cleanup.enter_context(deploy("remote", Standalone)).start()
    url = ServicesProcess(remote, ["registry"]).start().urls["registry"]
    ours, theirs = (SchemaRegistryClient({"url": it}) for it in (service.registry, url))
    # This shifts both the IDs and the referenced version.
    theirs.register_schema("item", record_schema("Item", n="int"))
    ours.register_schema("item", record_schema("Item", n="long"))
    source, order, binary = broker.topic(), {"item": {"n": 7}}, b"\0\0\0\1\0\xff"
    key = AvroSerializer(ours, '"string"')("a", SerializationContext(source, "key"))
    value = AvroSerializer(ours, record_schema("Order", SchemaReference("Item", "item", 1), item="Item"))(
        order, SerializationContext(source, "value")
    )
    broker.produce(source, [(key, value)])
    broker.produce(source, [(binary, value[5:])], headers=[("__value_schema_id", value[:5])])

    def copy(topic, **settings):
        return pipelines.create(
            source={"topics": [source]}, output={"kafka": {"bootstrap": remote.bootstrap, "topic": topic, **settings}}
        )

    assert (
        "keep_schema_ids"
        in pipelines.wait(copy(remote.topic()), lambda it: it["state"] == "failed" or it["records_written"])["error"]
    )
    written(pipelines, copy(topic := remote.topic(), keep_schema_ids=True), 2)
    remote.wait("the records are committed", lambda: [it.value() for it in remote.consume(topic)] == [value, value[5:]])
    written(pipelines, copy(topic := remote.topic(), registry=url), 2)
    remote.wait("the records are committed", lambda: len(remote.consume(topic)) == 2)
    (first, second), decode = remote.consume(topic), AvroDeserializer(theirs)
    assert decode(first.key(), SerializationContext(topic, "key")) == "a"
    assert decode(first.value(), SerializationContext(topic, "value")) == order
    assert theirs.get_latest_version(f"{topic}-value").schema.references[0].version == 2
    assert (second.key(), second.headers()[0][1] + second.value()) == (binary, first.value())
    theirs.register_schema(f"{(topic := remote.topic())}-value", Schema('"int"', "AVRO"))
    pipelines.wait_for_state(copy(topic, registry=url), "failed", "cannot copy schema")
