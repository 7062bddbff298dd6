"""Binary keys and values, schema files, several topics, whole files, topic sizes, and a group's chosen offsets."""

import base64
import json
import struct
import uuid

import pytest

from system.commands.marks import also_on_kafka
from system.commands.test_commands import create
from system.harness.cluster import TwoShardBroker
from system.harness.deployment import unique
from system.harness.services import SupervisedServices
from system.harness.waiting import wait_until

# As a Java Long, this also reads as the schema ID 1 followed by the Avro number -8257.
AMBIGUOUS_LONG = 25264385
SOME_UUID = "123e4567-e89b-12d3-a456-426614174000"

ORDER_PROTO = """
syntax = "proto3";
package shop;
import "common/money.proto";
import "google/protobuf/timestamp.proto";
// import "broken.proto";
message Refund { string reason = 1; }
message Order {
  message Key { int32 id = 1; }
  int32 id = 1;
  Money price = 2;
}
"""
MONEY_PROTO = 'syntax = "proto3"; package shop; message Money { int32 cents = 1; }'
PAYMENT_AVRO = {
    "type": "record",
    "name": "Payment",
    "fields": [
        {"name": "id", "type": "long"},
        {"name": "amount", "type": {"type": "bytes", "logicalType": "decimal", "precision": 6, "scale": 2}},
    ],
}


def new_topic(cli, partitions=1, prefix="records"):
    name = unique(prefix)
    create(cli, name, "-p", partitions)
    return name


def stored(cli, topic):
    """Returns the bytes of each record's key and value."""

    def to_bytes(field):
        if field is None:
            return None
        return base64.b64decode(field["base64"]) if isinstance(field, dict) else field.encode()

    rows = cli.rows("consume", topic, "--decode", "never")
    return [(to_bytes(row["key"]), to_bytes(row["value"])) for row in rows]


def committed(cli, group):
    return {(row["topic"], row["partition"]): row["committed_offset"] for row in cli.rows("groups", "lag", group)}


@pytest.fixture(scope="module")
def registry(deploy):
    """A command line for a broker whose registry has the Avro schema `long` as ID 1, for the subject `counts-key`."""
    with deploy("registry", TwoShardBroker) as broker:
        services = SupervisedServices(broker, ["registry"]).start()
        broker.cli.environment["TAILWATER_REGISTRY_URL"] = services.urls["registry"]
        schema = broker.work / "long.avsc"
        schema.write_text('"long"')
        assert broker.cli.rows("schemas", "register", "counts-key", schema)[0]["id"] == 1
        yield broker.cli


def test_long_is_not_taken_for_a_schema_id(registry):
    topic, long = new_topic(registry), struct.pack(">q", AMBIGUOUS_LONG)
    field = {"base64": base64.b64encode(long).decode()}
    registry.run("produce", topic, "--input", "jsonl", stdin=json.dumps({"key": field, "value": field}).encode())

    assert registry.run("consume", topic, "-f", "%k", says="schema ID 1.*--key-encoding int64") == long
    assert registry.run("consume", topic, "-f", "%s", says="schema ID 1.*--value-encoding int64") == long
    assert registry.text("consume", topic, "-f", "%k", "--key-encoding", "int64") == str(AMBIGUOUS_LONG)
    assert registry.text("consume", topic, "-f", "%k", "--key-encoding", "registry") == "-8257"


def test_schema_id_counts_if_the_subject_or_a_header_has_it(registry):
    create(registry, "counts", "-p", 1)
    registry.run("produce", "counts", "5", "-k", -8257, "--key-schema", "--schema=1")
    assert stored(registry, "counts")[0][0] == struct.pack(">q", AMBIGUOUS_LONG)
    assert registry.text("consume", "counts", "-f", "%k %s", says="^reached the end") == "-8257 5"

    topic = new_topic(registry)
    line = {"key": "\x0a", "value": "plain", "headers": [{"key": "__key_schema_id", "value": "\0\0\0\0\1"}]}
    registry.run("produce", topic, "--input", "jsonl", stdin=json.dumps(line).encode())
    assert registry.text("consume", topic, "-f", "%k") == "5"
    registry.run("consume", topic, "--value-encoding", "registry", status=1, says="value .* has no schema ID")


def test_logical_types_with_a_registered_schema(registry, work):
    topic, schema = new_topic(registry), work / "payment.avsc"
    schema.write_text(json.dumps(PAYMENT_AVRO))
    registry.run("schemas", "register", f"{topic}-value", schema)
    registry.run("produce", topic, '{"id":1,"amount":2.51}', "--schema", "--logical-types")
    assert registry.text("consume", topic, "--logical-types") == '{"id":1,"amount":2.51}\n'
    assert json.loads(registry.text("consume", topic))["amount"] == "\x00\xfb"


def test_binary_encodings_match_java(cli):
    for encoding, text, expected in [
        ("int16", "-2", struct.pack(">h", -2)),
        ("int32", "258", struct.pack(">i", 258)),
        ("int64", "-9223372036854775808", struct.pack(">q", -(2**63))),
        ("float", "0.1", struct.pack(">f", 0.1)),
        ("double", "-2.5", struct.pack(">d", -2.5)),
        ("uuid", SOME_UUID, uuid.UUID(SOME_UUID).bytes),
        ("hex", "00ff0a", b"\x00\xff\n"),
    ]:
        topic, flags = new_topic(cli), ["--key-encoding", encoding, "--value-encoding", encoding]
        cli.run("produce", topic, text, "-k", text, *flags)
        cli.run("produce", topic, "--input", "jsonl", *flags, stdin=cli.run("consume", topic, "--format=jsonl", *flags))
        cli.run("produce", topic, "--null", *flags)
        assert stored(cli, topic) == [(expected, expected), (expected, expected), (None, None)]
        assert cli.text("consume", topic, "-n", 1, *flags) == f"{text}\t{text}\n"


def test_filters_see_the_decoded_text(cli):
    topic = new_topic(cli)
    flags = ["--key-encoding", "int32", "--value-encoding", "hex"]
    cli.run("produce", topic, "-f", "%k %v", *flags, stdin=b"7 1234\n8 00ff\n")
    assert cli.text("consume", topic, *flags, "--jq", "[.key, .value]") == '[7,"1234"]\n[8,"00ff"]\n'
    assert cli.text("consume", topic, *flags, "--grep-key", "^8$") == "8\t00ff\n"


def test_bytes_that_do_not_fit_the_encoding_are_an_error(cli):
    topic, group, as_int = new_topic(cli), unique("group"), ["--value-encoding", "int16"]
    cli.run("produce", topic, *as_int, stdin=b"1\n32768\n", status=1, says="after producing 1 record.*-32768 to 32767")
    cli.run("produce", topic, stdin=b"abc\nAA\n")

    reason = "offset 1: int16 needs 2 bytes, but found 3"
    assert cli.text("consume", topic, *as_int, status=1, says=f"(?s){reason}.*skipped 1 record") == "1\n16705\n"
    assert cli.text("consume", topic, *as_int, "-G", group, status=1, says="without committing") == "1\n"
    assert committed(cli, group) == {(topic, 0): 1}
    cli.run("produce", topic, "1", *as_int, "--schema", status=2)


def test_protobuf_from_a_file(cli, work):
    topic, schema, imports = new_topic(cli), work / "order.proto", work / "imports"
    schema.write_text(ORDER_PROTO)
    (work / "broken.proto").write_text("not a schema")
    (imports / "common").mkdir(parents=True)
    (imports / "common/money.proto").write_text(MONEY_PROTO)

    files = ["--schema-file", schema, "--key-schema-file", schema, "--key-message", "Key"]
    cli.run("consume", topic, *files, status=1, says="cannot find common/money.proto.*--proto-path")
    files += ["--proto-path", imports]
    cli.run("consume", topic, *files, status=2, says="shop.Refund, shop.Order.*--message")
    cli.run("consume", topic, *files, "--message", "Nothing", status=2, says="no message Nothing")
    cli.run("consume", topic, "--message", "Order", status=2, says="needs a Protobuf schema")

    order = '{"id":7,"price":{"cents":5}}'
    cli.run("produce", topic, order, "-k", '{"id":1}', *files, "--message", "Order")
    cli.run("produce", topic, '{"reason":"x"}', *files, "--message", "shop.Refund")
    assert stored(cli, topic) == [(b"\x08\x01", b"\x08\x07\x12\x02\x08\x05"), (None, b"\x0a\x01x")]
    assert cli.text("consume", topic, "-n", 1, *files, "--message", "Order") == f'{{"id":1}}\t{order}\n'


def test_avro_from_a_file(cli, work):
    topic, schema = new_topic(cli), work / "payment.avsc"
    schema.write_text(json.dumps(PAYMENT_AVRO))
    flags = ["--schema-file", schema, "--logical-types"]

    cli.run("produce", topic, "--input", "whole", *flags, stdin=b'{\n  "id": 3,\n  "amount": -0.05\n}\n')
    cli.run("produce", topic, '{"id":3}', *flags, status=1, says="does not match the schema")
    assert stored(cli, topic) == [(None, b"\x06\x02\xfb")]
    assert cli.text("consume", topic, *flags) == '{"id":3,"amount":-0.05}\n'

    cli.run("produce", topic, "00000000010602fb", "--value-encoding", "hex")
    cli.run("consume", topic, *flags, status=1, says="offset 1.*start like a schema ID")


def test_whole_file_is_one_record(cli, work):
    topic, file, content = new_topic(cli), work / "image", bytes(range(256)) * 3000 + b"\n"
    file.write_bytes(content)
    cli.run("produce", topic, "--file", file, "--input", "whole", "-k", "image")
    cli.run("produce", topic, "--input", "whole", stdin=b"")
    assert stored(cli, topic) == [(b"image", content), (None, b"")]
    cli.run("produce", topic, "--file", "/dev/zero", "--input", "whole", status=1, says="exceeds the limit")


@also_on_kafka
def test_several_topics(cli):
    prefix, group = unique("many"), unique("group")
    first, second, other = f"{prefix}.a", f"{prefix}.b", f"not.{prefix}.c"
    for topic, count in ((first, 2), (second, 3), (other, 1)):
        create(cli, topic, "-p", 2)
        cli.run("produce", topic, "-p", 0, "--template", topic[-1] + "{{i}}", "-n", count)

    def values(*words, **options):
        return sorted(cli.text("consume", *words, **options).split())

    everything = ["a0", "a1", "b0", "b1", "b2"]
    assert values(first, second, first) == everything
    assert values("--pattern", rf"{prefix}\..", says="matches 2 topics") == everything
    assert values(first, second, "--last", "1h") == everything
    assert values(first, second, "--sample", 5) == everything
    assert values(first, second, "-o", "-1") == ["a1", "b2"]
    assert values(first, second, "-o", "+2") == ["b2"]
    assert values(first, second, "--tail", 4) == everything[1:]
    assert values(first, second, "-p", 1) == []
    assert [row["topic"] for row in cli.rows("consume", first, second, "--sample", 9)] == [first] * 2 + [second] * 3

    assert values(first, second, "-G", group) == everything
    assert values(first, second, other, "-G", group) == ["c0"]

    cli.run("consume", "--pattern", prefix, status=1, says="no topic matches")
    cli.run("consume", "--pattern", "__consumer_offsets", status=1, says="no topic matches")
    cli.run("consume", "--pattern", "(", status=2)
    cli.run("consume", first, "missing", status=1, says="topic missing: UNKNOWN_TOPIC")


def test_other_spellings_of_consume(cli):
    topic = new_topic(cli)
    cli.run("produce", topic, "--input", "jsonl", stdin=b'{"key":"k","value":"v","timestamp":1700000000000}')
    shown = ["--show-keys", "--show-offsets", "--show-timestamps"]
    assert cli.text("consume", topic, *shown) == "CreateTime:1700000000000\tOffset:0\tk\tv\n"
    assert cli.rows("consume", topic, *shown)[0]["key"] == "k"
    assert "--show" not in cli.text("consume", "--help")

    # Only a command that follows waits for the second record.
    follower = cli.start("consume", topic, "-f", "--from-beginning", "-n", 2)
    assert follower.stdout.readline() == b"v\n"
    cli.run("produce", topic, "later")
    assert follower.communicate(timeout=60)[0] == b"later\n"
    assert cli.text("consume", topic, "-f", "-%s") == "-v-later"


@also_on_kafka
def test_topic_list_has_sizes(cli):
    topic = new_topic(cli, 2)
    for partition in (0, 1):
        cli.run("produce", topic, "x" * 5000, "-p", partition)

    [listed] = [row for row in cli.rows("topics", "list") if row["topic"] == topic]
    assert listed["size_bytes"] == sum(row["size_bytes"] for row in cli.rows("topics", "describe", topic))
    assert listed["size_bytes"] > 10_000


def test_topic_list_needs_no_permission_on_the_cluster(own_broker):
    own_broker.enable_acls().start()
    own_broker.topic(name="visible")
    reader = own_broker.properties(own_broker.user("reader", "topic:visible=describe"))
    rows = own_broker.cli.rows("topics", "list", "-b", own_broker.sasl_bootstrap, "-F", reader, says="Describe on")
    assert [(row["topic"], row["size_bytes"]) for row in rows] == [("visible", None)]


@pytest.fixture
def read_topics(cli):
    """Two topics with two records in each of three partitions."""
    topics = [new_topic(cli, 3, prefix) for prefix in "ab"]
    lines = "".join(json.dumps({"partition": index % 3, "value": "x"}) + "\n" for index in range(6))
    for topic in topics:
        cli.run("produce", topic, "--input", "jsonl", stdin=lines.encode())
    return topics


@also_on_kafka
def test_reset_chosen_partitions(cli, read_topics):
    (first, second), group = read_topics, unique("group")
    cli.run("groups", "reset", group, "--topics", f"{first},{second}", "--to", "end", "-y")

    cli.run("groups", "reset", group, "--topic", first, "-p", "0,2", "--to", "start", "-y", says="in 2 partitions")
    cli.run("groups", "--reset-offsets", "--group", group, "--topic", f"{second}:1,2", "--shift-by", -1, "--execute")
    assert list(committed(cli, group).values()) == [0, 2, 0, 2, 1, 1]

    for wrong in (["-p", 0], ["--topic", f"{first}:3"], ["--topic", f"{first}:"], ["--topic", f"{first}:0", "-p", 1]):
        cli.run("groups", "reset", group, *wrong, "--to", "start", "-y", status=2)


@also_on_kafka
def test_delete_offsets(cli, read_topics):
    (first, second), group = read_topics, unique("group")
    cli.run("consume", first, second, "-G", group)
    delete = ["groups", "delete-offsets", group, "--topic"]

    assert [row["committed_offset"] for row in cli.rows(*delete, first, says="dry run")] == [2, 2, 2]
    cli.run(*delete, f"{first},misspelled", "-y", status=1, says="no committed offsets in topic misspelled")
    assert len(committed(cli, group)) == 6
    cli.run(*delete, f"{first}:1", "-y", says="in 1 partition")
    assert list(committed(cli, group))[:2] == [(first, 0), (first, 2)]

    # A running member protects only the topics to which it subscribes.
    member = cli.start("consume", second, "-G", group, "--follow")
    try:
        wait_until("the member has joined", lambda: cli.rows("groups", "describe", group, "--members"))
        wait_until("the group is stable", lambda: "Stable" in cli.text("groups", "describe", group, "--state"))
        cli.run(*delete, second, "-y", status=1, says="GROUP_SUBSCRIBED_TO_TOPIC.*stop that member")
        cli.run("groups", "--delete-offsets", "--group", group, "--topic", first, "--execute")
    finally:
        member.terminate()
        member.communicate()
    assert {topic for topic, _ in committed(cli, group)} == {second}


def test_share_group_reads_several_topics_and_forgets_one(cli, read_topics):
    (first, second), group = read_topics, unique("queue")
    assert len(cli.rows("consume", first, second, "--share-group", group, "--from-beginning", "-n", 12)) == 12

    cli.run("groups", "delete-offsets", group, "--topic", f"{first}:0", "-y", status=2, says="whole topic")
    cli.run("groups", "delete-offsets", group, "--topic", first, "-y", says="in 3 partitions")
    assert {topic for topic, _ in committed(cli, group)} == {second}
