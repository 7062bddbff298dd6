"""The registry's REST API and its clients, and the broker's validation of schema IDs."""

import base64
import json

import confluent_kafka
import pytest

from system.harness.deployment import unique
from system.harness.services import Endpoints
from system.harness.waiting import wait_until
from system.harness.web import request
from system.services.registry_clients import ADDRESSES, CLIENTS, ORDERS, VALUES, descriptors
from system.services.schemas import caller, record, unique_record

any_broker = pytest.mark.brokers("standalone", "cluster", "kafka")


def through_kafka(stack, topic, values):
    """Produces the values, and returns them as a consumer gets them."""
    producer, errors = (
        confluent_kafka.Producer({"bootstrap.servers": stack.broker.bootstrap, "enable.idempotence": True}),
        [],
    )
    for value in values:
        producer.produce(topic, value, partition=0, on_delivery=lambda error, _: errors.append(error))
    assert producer.flush(60) == 0 and not any(errors), errors
    consumer = confluent_kafka.Consumer(
        {"bootstrap.servers": stack.broker.bootstrap, "group.id": topic, "enable.auto.commit": False}
    )
    consumer.assign([confluent_kafka.TopicPartition(topic, 0, 0)])
    try:
        return [message.value() for message in consumer.consume(len(values), 60)]
    finally:
        consumer.close()


@any_broker
def test_clients_round_trip_every_format(stack):
    validation = {"confluent.value.schema.validation": "true"} if stack.broker.is_tailwater else {}
    jobs = []
    for kind, schemas in ORDERS.items():
        topic, (name, address) = stack.topic(configs=validation), ADDRESSES[kind]
        # Protobuf serializers register an import under its path.
        reference = {"name": name, "subject": name if kind == "PROTOBUF" else unique("address"), "schema": address}
        for schema, value in zip(schemas, VALUES):
            compiled = descriptors(schema) if kind == "PROTOBUF" else None
            jobs.append(
                {
                    "type": kind,
                    "topic": topic,
                    "reference": reference,
                    "schema": schema,
                    "value": value,
                    "descriptors": compiled,
                }
            )
    written = {name: client(stack.registry, jobs) for name, client in CLIENTS.items()}
    reads = {}
    for index, job in enumerate(jobs):
        results = [each[index] for each in written.values()]
        if job["value"] is VALUES[2]:
            assert [each.get("status") for each in results] == [409] * 3, (job["type"], results)
            continue
        assert all("bytes" in each for each in results), (job["type"], results)
        reads.setdefault(job["topic"], []).extend({**job, **each} for each in results)
        ids = {base64.b64decode(each["bytes"])[:5] for each in results}
        assert len(ids) == 1, f"the clients got different ids for one {job['type']} schema: {ids}"
    for topic, of_topic in reads.items():
        values = [base64.b64decode(job["bytes"]) for job in of_topic]
        assert through_kafka(stack, topic, values) == values
        printed = stack.cli.text("consume", topic, "--registry-url", stack.registry)
        assert [json.loads(line) for line in printed.splitlines()] == [job["value"] for job in of_topic], printed
    all_reads = sum(reads.values(), [])
    for name, client in CLIENTS.items():
        decoded = client(stack.registry, all_reads)
        assert decoded == [{"value": job["value"]} for job in all_reads], (name, decoded)


@any_broker
def test_versions_are_deleted_in_two_steps(stack):
    call, subject = caller(stack.registry), f"/subjects/{unique('s')}"
    call("GET", f"{subject}/versions").rejected(40401)
    first = unique_record()
    first_id = call("POST", f"{subject}/versions", first).ok()["id"]
    # Any instance knows it at once.
    assert json.loads(caller(stack.registries[-1])("GET", f"/schemas/ids/{first_id}").ok()["schema"]) == json.loads(
        first["schema"]
    )
    assert (
        call("POST", f"{subject}/versions", {"schema": json.dumps(json.loads(first["schema"]), indent=2)}).ok()["id"]
        == first_id
    )
    assert call("POST", subject, first).ok()["version"] == 1
    call("POST", subject, record("other")).rejected(40403)
    call("GET", f"{subject}/versions/2").rejected(40402)
    call("GET", f"{subject}/versions/x").rejected(42202)
    call("DELETE", f"{subject}?permanent=true").rejected(40405)
    assert call("DELETE", subject).ok() == [1]
    call("GET", f"{subject}/versions").rejected(40401)
    assert call("GET", f"{subject}/versions?deleted=true").ok() == [1]
    call("GET", f"/schemas/ids/{first_id}").ok()
    assert call("DELETE", f"{subject}?permanent=true").ok() == [1]
    call("GET", f"/schemas/ids/{first_id}").rejected(40403)
    assert call("POST", f"{subject}/versions", unique_record()).ok()["id"] > first_id


@any_broker
def test_each_level_checks_its_directions_and_versions(stack):
    call = caller(stack.registry)
    # The earlier versions, a new one, and the levels that accept it.
    for history, candidate, accepted_by in [
        ([["a"], ["a", "b?"]], ["a", "b"], {"BACKWARD", "FORWARD", "FORWARD_TRANSITIVE", "FULL"}),
        ([["a"], ["a?", "b?"]], ["b?"], {"BACKWARD", "BACKWARD_TRANSITIVE", "FORWARD", "FULL"}),
        ([["a"]], ["a", "c"], {"FORWARD", "FORWARD_TRANSITIVE"}),
    ]:
        subject = unique("s")
        for fields in history:
            call("POST", f"/subjects/{subject}/versions", record(*fields)).ok()
        for level in [
            "NONE",
            *(base + suffix for base in ("BACKWARD", "FORWARD", "FULL") for suffix in ("", "_TRANSITIVE")),
        ]:
            assert call("PUT", f"/config/{subject}", {"compatibility": level}).ok()["compatibility"] == level
            checked = call("POST", f"/compatibility/subjects/{subject}/versions?verbose=true", record(*candidate)).ok()
            assert checked["is_compatible"] == (level in {"NONE", *accepted_by}), (level, candidate, checked)
    call("POST", f"/subjects/{subject}/versions", record("a", "c")).rejected(
        409, "READER_FIELD_MISSING_DEFAULT_VALUE at /fields/1"
    )
    call("PUT", f"/config/{subject}", {"compatibility": "SIDEWAYS"}).rejected(42203)


@any_broker
def test_references_protect_their_targets(stack):
    call, target, user = caller(stack.registry), unique("target"), unique("user")
    call("POST", f"/subjects/{target}/versions", record("a", name="Target")).ok()
    referring = {"schema": '["null","Target"]', "references": [{"name": "Target", "subject": target, "version": 1}]}
    schema_id = call("POST", f"/subjects/{user}/versions", referring).ok()["id"]
    assert call("GET", f"/subjects/{target}/versions/1/referencedby").ok() == [schema_id]
    call("DELETE", f"/subjects/{target}").rejected(42206)
    call("DELETE", f"/subjects/{user}").ok()
    call("DELETE", f"/subjects/{target}").ok()
    call("POST", f"/subjects/{unique('user')}/versions", referring).rejected(42201)


@any_broker
def test_modes_allow_imports_and_stop_writes(stack):
    call, subject = caller(stack.registry), unique("s")
    wanted = call("POST", f"/subjects/{unique('s')}/versions", unique_record()).ok()["id"] + 1000
    imported = {**unique_record(), "id": wanted, "version": 5}
    call("POST", f"/subjects/{subject}/versions", imported).rejected(42205)
    call("PUT", f"/mode/{subject}", {"mode": "IMPORT"}).ok()
    assert call("POST", f"/subjects/{subject}/versions", imported).ok()["id"] == wanted
    call("POST", f"/subjects/{subject}/versions", {**unique_record(), "id": wanted, "version": 6}).rejected(42205)
    assert call("GET", f"/subjects/{subject}/versions").ok() == [5]
    call("PUT", f"/mode/{subject}", {"mode": "READONLY"}).ok()
    call("DELETE", f"/subjects/{subject}").rejected(42205)
    assert call("POST", f"/subjects/{unique('s')}/versions", unique_record()).ok()["id"] > wanted


@any_broker
def test_records_of_another_registry_keep_their_ids(stack):
    call, subject = caller(stack.registry), unique("s")
    wanted = call("POST", f"/subjects/{unique('s')}/versions", unique_record()).ok()["id"] + 1000
    text = 'syntax = "proto3";\npackage taken;\n\nmessage Over {\n\n  .taken.Over next = 1;\n}\n'
    key = {"keytype": "SCHEMA", "subject": subject, "version": 3, "magic": 1}
    value = {"subject": subject, "version": 3, "id": wanted, "schemaType": "PROTOBUF", "schema": text, "deleted": False}
    for pair in [("not JSON", "{"), (json.dumps(key), json.dumps(value))]:
        stack.cli.run("produce", "_schemas", "--key", *pair)
    assert wait_until("the record is read", lambda: call("GET", f"/schemas/ids/{wanted}").json.get("schema")) == text
    rewritten = {"schemaType": "PROTOBUF", "schema": 'syntax="proto3"; package taken; message Over { Over next=1; }'}
    assert call("POST", f"/subjects/{subject}/versions", rewritten).ok()["id"] == wanted
    assert call("GET", f"/subjects/{subject}/versions").ok() == [3]
    assert call("POST", f"/subjects/{unique('s')}/versions", unique_record()).ok()["id"] > wanted


@any_broker
def test_bad_schemas_are_rejected(stack):
    call, path = caller(stack.registry), f"/subjects/{unique('s')}/versions"
    deep = 50_000
    for kind, schema in [
        ("AVRO", "{"),
        ("AVRO", '"Undefined"'),
        ("AVRO", '{"type":"array","items":' * 30_000 + '"int"' + "}" * 30_000),
        ("AVRO", json.dumps({"type": "int", "doc": "x" * (1 << 20)})),
        ("PROTOBUF", "message {"),
        ("PROTOBUF", "message A {" * deep + "}" * deep),
        ("PROTOBUF", 'import "/etc/passwd";'),
        ("PROTOBUF", 'edition = "2023";'),
        ("JSON", '{"type":7}'),
        ("JSON", '{"not":' * deep + "{}" + "}" * deep),
        ("JSON", '{"$ref":"#"}'),
        ("JSON", json.dumps({"$ref": f"{stack.api}/v1/openapi.json"})),
        ("XML", "<a/>"),
    ]:
        response = call("POST", path, {"schemaType": kind, "schema": schema})
        assert (response.status, response.json["error_code"]) == (422, 42201), (kind, schema[:60], response.body[:500])
    assert request("POST", stack.registry + path, b"[" * deep, {"Content-Type": "application/json"}).status in (
        400,
        422,
    )
    call("GET", path).rejected(40401)


@pytest.mark.brokers("standalone", "cluster")
def test_broker_rejects_unregistered_ids(stack):
    call, topic = caller(stack.registry), stack.topic(3, {"confluent.value.schema.validation": "true"})
    producer = confluent_kafka.Producer(
        {"bootstrap.servers": stack.broker.bootstrap, "compression.type": "zstd", "linger.ms": 0}
    )

    def is_accepted(value, partition=0):
        errors = []
        producer.produce(topic, value, partition=partition, on_delivery=lambda error, _: errors.append(error))
        assert producer.flush(60) == 0 and (
            not errors[0] or errors[0].code() == confluent_kafka.KafkaError.INVALID_RECORD
        ), errors
        return not errors[0]

    def registered(subject, body):
        return b"\0" + call("POST", f"/subjects/{subject}/versions", body).ok()["id"].to_bytes(4, "big") + b"\2" * 1000

    assert (
        is_accepted(None)
        and not is_accepted(b"plain text")
        and not is_accepted(registered(f"{topic}-key", unique_record()))
    )
    # Each ID is used at once, on each broker in turn.
    for index in range(6):
        value = registered(f"{topic}-value", record("a", f"field{index}?"))
        assert is_accepted(value, index % 3)
    call("DELETE", f"/subjects/{topic}-value").ok()
    wait_until("the deletion takes effect", lambda: not is_accepted(value))


def test_mirror_takes_over_with_the_same_ids(stack, cluster):
    source, subject = caller(stack.registry), f"/subjects/{unique('s')}"
    kept = source("POST", f"{subject}/versions", record("a")).ok()["id"]
    # The highest id is deleted, and the topic ends with an aborted transaction.
    deleted = source("POST", f"{subject}/versions", record("a", unique("f").replace("-", "_") + "?")).ok()["id"]
    for query in ("", "?permanent=true"):
        source("DELETE", f"{subject}/versions/2{query}").ok()
    producer = confluent_kafka.Producer({"bootstrap.servers": stack.broker.bootstrap, "transactional.id": unique("t")})
    producer.init_transactions(60)
    producer.begin_transaction()
    key = {"keytype": "SCHEMA", "subject": "aborted", "version": 1, "magic": 1}
    producer.produce("_schemas", json.dumps({"id": deleted + 1000, "schema": '"int"'}), json.dumps(key))
    assert producer.flush(60) == 0
    producer.abort_transaction(60)

    mirror = Endpoints(cluster, ["registry"])
    cluster.add(1, *mirror.flags).start()
    mirror.wait_until_ready()
    cluster.cli.run("links", "create", "old", "--from", stack.broker.bootstrap, "--topics", "_schemas")
    copy, everything = caller(mirror.urls["registry"]), "/schemas?deleted=true"
    wait_until("the schemas are copied", lambda: copy("GET", everything).json == source("GET", everything).ok())
    copy("POST", f"{subject}/versions", record("a", "b?")).rejected(42205, "read-only")
    # The rejected write has not disturbed the mirroring.
    last = source("POST", f"/subjects/{unique('s')}/versions", unique_record()).ok()["id"]
    wait_until("the new schema is copied", lambda: copy("GET", f"/schemas/ids/{last}").status == 200)
    cluster.cli.run("links", "switchover", "old", "--one-way", "--quiet", "100ms")
    assert copy("POST", f"{subject}/versions", record("a")).ok()["id"] == kept
    copy("GET", f"/schemas/ids/{deleted}").rejected(40403)
    copy("GET", "/subjects/aborted/versions").rejected(40401)
    assert copy("POST", f"/subjects/{unique('s')}/versions", unique_record()).ok()["id"] == last + 1
