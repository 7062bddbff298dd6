"""Sinks that merge, overwrite and compact, as pyiceberg and deltalake read their tables."""

import base64
import json
import random
from datetime import UTC, date, datetime
from decimal import Decimal

import pyarrow
import pyarrow.parquet
import pytest
from confluent_kafka.admin import NewPartitions
from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroSerializer
from confluent_kafka.serialization import SerializationContext
from deltalake import TableFeatures, write_deltalake

from system.analytics.lake import UNCHANGED, Delta, change

pytestmark = pytest.mark.brokers("standalone")

BY_TIMESTAMP = {"mode": "merge", "order_by_timestamp": True}
TYPED = {
    "price": Decimal("-1.28"),
    "due": date(1969, 12, 31),
    "paid": datetime(1970, 1, 1, 0, 0, 0, 5),
    "photo": b"\xff",
}


@pytest.fixture(scope="module")
def broker(unstarted_broker, lakehouse):
    unstarted_broker.environment.update(lakehouse.client_environment())
    return unstarted_broker.configure({"log.cleaner.backoff.ms": 100}).start()


class Sinks:
    """A topic with a sink in each format."""

    def __init__(self, lake, records=(), partitions=1, mode="merge", **settings):
        self.lake, self.topic = lake, lake.broker.topic(partitions, configs={"retention.ms": -1})
        lake.broker.produce(self.topic, records)
        self.iceberg, self.delta = self.tables = lake.caught_up(
            lake.create(self.topic, lake.mutable_formats(), mode=mode, **settings)
        )

    def send(self, *records, **options):
        self.lake.broker.produce(self.topic, records, **options)
        self.lake.caught_up(self.tables)

    def select(self, *names):
        assert (rows := self.iceberg.select(*names)) == self.delta.select(*names)
        return rows

    def assert_fail(self, records, says):
        self.lake.broker.produce(self.topic, records, partition=0)
        for table in self.tables:
            self.lake.service.wait_for_state("sinks", table.name, "failed", says)


def test_command_line_merges_a_keyed_topic(broker, service, cli, lake):
    topic, table = broker.topic(3), Delta(lake)
    binary = b"\0\0\0\0\1\xff"
    broker.produce(topic, [("a", {"n": 1}), ("b", {"n": 2}), (binary, {"n": 3}), ("a", {"n": 4}), ("x" * 99, {"n": 5})])
    cli.run(
        "sinks",
        "create",
        table.name,
        "--topic",
        topic,
        "--delta",
        table.location,
        "--mode",
        "merge",
        "--copy-on-write",
        "--commit-interval",
        "100ms",
        "--wait",
    )
    broker.produce(topic, [("b", None), ("unknown", None), (binary, {"n": 6}), ("x" * 99, None)])
    assert service.wait_until_caught_up("sinks", table.name)["status"]["bytes_rewritten"] > 0
    assert table.select("n", "_key") == [(4, "a"), (6, "\\x0000000001ff")]
    assert "rewritten" in cli.text("sinks", "status", table.name).lower()
    # This reader rejects a table that may have deletion vectors.
    assert len(table.load().to_pyarrow_table()) == 2


def test_updates_mark_rows_as_deleted_and_rewrite_nothing(service, lake):
    sinks = Sinks(lake, [change("c", id=n, part=f"p {n % 2}", n=0) for n in range(100)], partition_by="part")
    for version in (1, 2):
        sinks.send(change("u", id=version, part="p 0", n=version), change("d", id=90 + version))
    assert sinks.select("id", "n") == [(n, n if n < 3 else 0) for n in range(100) if n not in (91, 92)]
    assert sinks.iceberg.load().current_snapshot().summary["total-position-deletes"] == "4"
    assert len(sinks.iceberg.load().scan("n = 0 and id < 3").to_arrow()) == 1
    for table in sinks.tables:
        assert not service.wait_until_caught_up("sinks", table.name)["status"].get("bytes_rewritten")


def test_other_engines_delete_compact_and_vacuum_rows_with_deletes(service, lake):
    sinks = Sinks(lake, [change("c", id=n, n=0, text=f"text {n}") for n in range(8)])
    sinks.send(change("d", id=0), change("u", id=1, n=1, text=UNCHANGED))
    sinks.delta.load().create_checkpoint()
    sinks.delta.load().vacuum(0, dry_run=False, enforce_retention_duration=False, full=True)
    service.kill()
    service.start()
    sinks.send(change("d", id=2))

    for table in sinks.tables:
        table.load().delete("id = 3")
    sinks.send(change("u", id=4, n=1, text=UNCHANGED))
    sinks.delta.load().optimize.compact()
    sinks.send(change("u", id=5, n=1, text=UNCHANGED), change("d", id=6))
    assert sinks.select("id", "n", "text") == [(n, int(n < 7), f"text {n}") for n in (1, 4, 5, 7)]


def test_existing_delta_table_gets_deletion_vectors_once_it_enables_them(broker, lake):
    broker.produce(topic := broker.topic(), [change("c", id=n) for n in range(3)])
    [table] = lake.caught_up(lake.create(topic, [Delta(lake)], mode="merge", copy_on_write=True))
    lake.delete([table])
    table.load().alter.set_table_properties({"delta.enableDeletionVectors": "true"})
    broker.produce(topic, [change("d", id=1)])
    lake.caught_up(lake.create(topic, [table], mode="merge"))
    assert table.select("id") == [(0,), (2,)]
    assert list(table.directory.glob("deletion_vector_*.bin"))


def test_rows_move_between_partitions_and_keep_unchanged_values(lake):
    large = {"text": "large", "numbers": [1, 2]}
    sinks = Sinks(
        lake,
        [change("r", id=n, region="e u%", user={"a": "x"}, **large) for n in (1, 2, 3, 3)],
        partition_by="region,day",
    )
    sinks.send(change("c", id=4, region=None, text="new", numbers=[1, "odd"]))
    unchanged = {"text": UNCHANGED, "numbers": [UNCHANGED]}
    sinks.send(
        change("u", id=1, region="us", user={"b": "y"}, **unchanged),
        change("d", id=2),
        change("u", id=4, region=None, **unchanged),
    )
    assert sinks.select("id", "region", "user", "text", "numbers", "_overflow") == [
        (1, "us", {"a": None, "b": "y"}, "large", [1, 2], None),
        (3, "e u%", {"a": "x", "b": None}, "large", [1, 2], None),
        (4, None, None, "new", [1, None], '{"/numbers/1":"odd"}'),
    ]
    sinks.send(change("t"))
    assert sinks.select("id") == []


@pytest.mark.slow
def test_unchanged_value_follows_a_new_key_and_is_never_invented(broker, service, lake):
    sinks = Sinks(lake, [change("c", id=1, text="large")])
    lake.delete(sinks.tables)
    broker.produce(
        sinks.topic,
        [change("d", id=1), ({"id": 1}, None), change("c", id=2, text=UNCHANGED)],
        headers=[("__debezium.oldkey", '{"id": 1}')],
    )
    lake.caught_up(lake.create(sinks.topic, sinks.tables, mode="merge", commit_interval_ms=86_400_000))
    assert sinks.select("id", "text") == [(2, "large")]
    lake.delete(sinks.tables)
    lake.create(sinks.topic, sinks.tables, mode="merge", commit_interval_ms=100)
    sinks.send(change("u", id=3, text=UNCHANGED))
    assert sinks.select("id", "text") == [(2, "large")]
    assert "was skipped" in service.wait_until_caught_up("sinks", sinks.delta.name)["status"]["warning"]
    sinks.assert_fail([change("c", id=3, text=None), change("u", id=3, text=UNCHANGED)], "previous value is unknown")
    lake.delete(sinks.tables)
    lake.caught_up(lake.create(sinks.topic, sinks.tables, "skip", mode="merge"))
    assert sinks.select("id", "text") == [(2, "large"), (3, None)]
    assert "previous value is unknown" in service.wait_until_caught_up("sinks", sinks.delta.name)["status"]["warning"]


def test_no_commit_divides_a_change_of_the_key(broker, service, lake):
    sinks = Sinks(lake, [change("c", id=1, text="large")])
    broker.produce(
        sinks.topic,
        [change("d", id=0), change("d", id=1), ({"id": 1}, None)],
        headers=[("__debezium.newkey", '{"id": 2}')],
    )
    for table in sinks.tables:
        service.wait_for_job("sinks", table.name, lambda job: job["status"]["partitions"][0]["committed_offset"] > 1)
    sinks.send(change("c", id=2, text=UNCHANGED), headers=[("__debezium.oldkey", '{"id": "AQ=="}')])
    sinks.send(change("c", id=3, text=UNCHANGED))
    assert sinks.select("id", "text") == [(2, "large"), (3, UNCHANGED)]
    sinks.assert_fail([change("u", id=2, renamed=UNCHANGED)], "previous value is unknown")


def test_first_merge_reports_missing_and_foreign_rows(broker, service, lake):
    broker.produce(topic := broker.topic(), [change("r", id=n) for n in (1, 2)])
    broker.delete_records(topic, 1)
    tables = lake.create(topic, lake.mutable_formats(), mode="merge")
    assert all("may lack rows" in service.wait_until_caught_up("sinks", it.name)["status"]["warning"] for it in tables)
    lake.delete(tables)
    for table in lake.create(broker.topic(), tables, mode="merge"):
        service.wait_for_state("sinks", table.name, "failed", "not from the current topic")


def test_connect_schemas_decide_the_types(lake):
    def wrapped(id_type, op, **row):
        fields = [
            {"field": "id", "type": id_type},
            {
                "field": "price",
                "type": "bytes",
                "name": "org.apache.kafka.connect.data.Decimal",
                "parameters": {"scale": "2"},
            },
            {"field": "due", "type": "int32", "name": "io.debezium.time.Date"},
            {"field": "paid", "type": "int64", "name": "io.debezium.time.MicroTimestamp"},
            {"field": "photo", "type": "bytes"},
        ]
        schemas = fields[:1], [{"field": "after", "type": "struct", "fields": fields}]
        return tuple(
            {"schema": {"type": "struct", "fields": schema}, "payload": payload}
            for schema, payload in zip(schemas, change(op, **row))
        )

    row = {"price": "gA==", "due": -1, "paid": 5}
    sinks = Sinks(lake, [wrapped("int32", "c", id=n, photo="/w==", **row) for n in (1, 2)])
    sinks.send(
        wrapped("int64", "u", id=1, photo=base64.b64encode(UNCHANGED.encode()).decode(), **row),
        wrapped("int64", "c", id=2**40, photo="/w==", **row),
    )
    assert sinks.select("id", *TYPED, "_overflow") == [(n, *TYPED.values(), None) for n in (1, 2, 2**40)]


def test_avro_keys_survive_a_new_schema(service, lake):
    def record(name, **fields):
        return {
            "type": "record",
            "name": name,
            "fields": [{"name": field, "type": ["null", of], "default": None} for field, of in fields.items()],
        }

    def encoded(id_type, op, **row):
        price = {"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2}
        due, paid = (
            {"type": "int", "connect.name": "io.debezium.time.Date"},
            {"type": "long", "connect.name": "io.debezium.time.MicroTimestamp"},
        )
        value = record(
            "Value", id=id_type, price=price, due=due, paid=paid, photo="bytes", stock={"type": "map", "values": "long"}
        )
        schemas = {
            "key": record("Key", id=id_type),
            "value": record("Envelope", before=value, after="Value", source=record("Source", db="string"), op="string"),
        }
        return tuple(
            AvroSerializer(registry, json.dumps(schemas[part]))(data, SerializationContext(sinks.topic, part))
            for part, data in zip(schemas, change(op, **row))
        )

    sinks, registry, row = (
        Sinks(lake),
        SchemaRegistryClient({"url": service.registry}),
        {"price": TYPED["price"], "due": -1, "paid": 5, "stock": {"a": 1}},
    )
    sinks.send(*(encoded("int", "r", id=n, photo=b"\xff", **row) for n in (1, 2, 3, 4)))
    sinks.send(
        encoded("long", "u", id=1, photo=UNCHANGED.encode(), **row),
        encoded("long", "d", id=2),
        (encoded("long", "d", id=3)[0], None),
    )
    assert sinks.select("id", *TYPED, "stock") == [(n, *TYPED.values(), [("a", 1)]) for n in (1, 4)]


@pytest.mark.slow
def test_several_topic_partitions(lake):
    sinks = Sinks(lake, partitions=2, **BY_TIMESTAMP)
    sinks.send(change("c", id=1, n=2), partition=1, timestamp=2000)
    sinks.send(change("c", id=1, n=1), partition=0, timestamp=1000)
    sinks.assert_fail([change("c", id=2, n=3), change("t"), change("d", id=1)], "one partition")
    assert sinks.select("id", "n") == [(1, 2), (2, 3)]


@pytest.mark.slow
def test_partitions_with_unordered_timestamps_and_transactions_are_read_completely(broker, lake):
    topic, pick, producer = (
        broker.topic(7, {"retention.ms": -1}),
        random.Random(1),
        broker.producer({"transactional.id": "unordered"}),
    )
    producer.init_transactions()
    for n, end in enumerate([producer.commit_transaction, producer.abort_transaction] * 2):
        producer.begin_transaction()
        for key in range(10_000):
            producer.produce(topic, json.dumps({"n": n}), str(key), timestamp=pick.randrange(1, 9999))
        producer.flush()
        end()
    [table] = lake.caught_up(lake.create(topic, [Delta(lake)], mode="merge"))
    assert table.select("n") == [(2,)] * 10_000


@pytest.mark.slow
@pytest.mark.parametrize("has_table", [True, False])
def test_row_behind_an_open_transaction_stays_deleted(broker, lake, has_table):
    sinks, producer = (
        Sinks(lake, [change("c", id=0)] * has_table, partitions=2, **BY_TIMESTAMP),
        broker.producer({"transactional.id": "open"}),
    )
    producer.init_transactions()
    producer.begin_transaction()
    producer.produce(sinks.topic, "{}", "aborted", partition=0)
    producer.flush()
    broker.produce(sinks.topic, [change("c", id=n) for n in (0, 1, 2)], partition=0, timestamp=1000)
    sinks.send(change("d", id=1), partition=1, timestamp=2000)
    if has_table:
        lake.delete(sinks.tables)
        lake.create(sinks.topic, sinks.tables, **BY_TIMESTAMP)
    producer.abort_transaction()
    broker.wait(
        "the transaction has ended",
        lambda: any(json.loads(it.key()) == {"id": 2} for it in broker.consume(sinks.topic)),
    )
    lake.caught_up(sinks.tables)
    assert sinks.select("id") == [(0,), (2,)]
    sinks.send(change("c", id=1), partition=0)
    assert sinks.select("id") == [(0,), (1,), (2,)]


@pytest.mark.slow
@pytest.mark.parametrize(
    "commits, is_known",
    [
        ([[("d", 1, 2)], [("c", 0, 1)]], True),
        ([[("c", 0, 4), ("d", 0, 1), ("c", 1, 3)]], True),
        ([[("c", 0, 2)], [("d", 1, 1)]], False),
        ([[("c", 0, 2), ("d", 1, 1)]], False),
        ([[("c", 1, 1), ("d", 0, 1)]], False),
        ([[("c", 0, 4), ("d", 0, 1)], [("c", 1, 3)]], False),
    ],
)
def test_moved_key_is_deleted_or_stops_the_sink(broker, service, lake, commits, is_known):
    topic, table = broker.topic(2, {"retention.ms": -1}), Delta(lake)
    broker.produce(topic, [change("c", id=0)], timestamp=1)
    lake.create(topic, [table], **BY_TIMESTAMP)
    for changes in commits:
        lake.delete(lake.caught_up([table]))
        for op, partition, second in changes:
            broker.produce(topic, [change(op, id=1)], partition=partition, timestamp=second * 1000)
        lake.create(topic, [table], **BY_TIMESTAMP)
    if not is_known:
        service.wait_for_state("sinks", table.name, "failed", "order is unknown", seconds=30)
        lake.delete([table])
        lake.create(topic, [table], "skip", **BY_TIMESTAMP)
        assert "order is unknown" in service.wait_until_caught_up("sinks", table.name)["status"]["warning"]
        broker.produce(topic, [change("d", id=1)])
    assert lake.caught_up([table])[0].select("id") == [(0,)]


def assert_stopped_by_moved_key(service, tables):
    for table in tables:
        service.wait_for_state("sinks", table.name, "failed", "--order-by-timestamp", seconds=20)


def test_moved_key_stops_a_new_sink_although_its_delete_is_gone(broker, service, lake):
    sinks = Sinks(lake, partitions=2)
    sinks.send(("a", {"n": 1}), ("a", None), partition=0, timestamp=1000)
    lake.delete(sinks.tables)
    broker.delete_records(sinks.topic, 2)
    broker.produce(sinks.topic, [("a", {"n": 0})], partition=1, timestamp=2000)
    assert_stopped_by_moved_key(service, lake.create(sinks.topic, sinks.tables, "skip", mode="merge"))
    assert sinks.select("n") == []


@pytest.mark.slow
@pytest.mark.parametrize("partitioner", ["consistent_random", "murmur2_random", "fnv1a_random"])
def test_default_partitioners_merge_until_partitions_are_added(broker, service, cli, lake, partitioner):
    def produce(n):
        producer = broker.producer({"partitioner": partitioner})
        for key in range(100):
            producer.produce(sinks.topic, json.dumps({"n": n}), f"key {key}")
        producer.flush()

    def alter(flag):
        for table in sinks.tables:
            cli.run("sinks", "alter", table.name, flag)

    # These tables have no proof at first.
    sinks = Sinks(lake, partitions=3, **BY_TIMESTAMP)
    for n in range(3):
        produce(n)
        lake.caught_up(sinks.tables)
        alter("--order-by-timestamp=false")
    broker.admin.create_partitions([NewPartitions(sinks.topic, 5)])[sinks.topic].result()
    produce(3)
    assert_stopped_by_moved_key(service, sinks.tables)
    alter("--order-by-timestamp")
    lake.caught_up(sinks.tables)
    assert sinks.select("n") == [(3,)] * 100
    alter("--order-by-timestamp=false")
    assert_stopped_by_moved_key(service, sinks.tables)


@pytest.mark.slow
def test_moved_key_of_a_row_that_is_older_than_the_proof(broker, service, lake):
    sinks = Sinks(lake, partitions=2, **BY_TIMESTAMP)
    sinks.send(("a", {"n": 1}), partition=0)
    lake.delete(sinks.tables)
    broker.delete_records(sinks.topic, 1)
    broker.produce(sinks.topic, [("a", {"n": 2})], partition=1)
    assert_stopped_by_moved_key(service, lake.create(sinks.topic, sinks.tables, mode="merge"))


@pytest.mark.slow
def test_new_key_schema_counts_as_a_moved_key(broker, service, lake):
    def keys(of):
        return [{"schema": {"type": of}, "payload": n} for n in range(20)]

    sinks = Sinks(lake, [(key, value) for key in keys("int64") for value in ({"n": 1}, None)], partitions=3)
    broker.produce(sinks.topic, [(key, {"n": 0}) for key in keys("int32")])
    assert_stopped_by_moved_key(service, sinks.tables)


@pytest.mark.slow
@pytest.mark.parametrize("is_recreated", [False, True])
@pytest.mark.parametrize("retention_ms", [0, 86_400_000])
def test_tombstone_that_expires_unread_stops_the_sink(broker, service, cli, lake, retention_ms, is_recreated):
    def is_compacted():
        broker.produce(topic, [("b", {"n": 3})])
        return [it.value() for it in broker.consume(topic) if it.key() == b"a"] == [None] * bool(retention_ms)

    eager = {"segment.ms": 200, "max.compaction.lag.ms": 200, "min.cleanable.dirty.ratio": 0}
    topic = broker.topic(configs={"cleanup.policy": "compact", "delete.retention.ms": retention_ms, **eager})
    broker.produce(topic, [("a", {"n": 1}), ("c", {"n": 4})])
    [table] = lake.caught_up(lake.create(topic, [Delta(lake)], mode="merge"))
    cli.run("sinks", "pause", table.name)
    broker.produce(topic, [("a", {"n": 2}), ("a", None)])
    broker.wait("the topic is compacted", is_compacted)
    if is_recreated:
        lake.delete([table])
        lake.create(topic, [table], mode="merge")
    else:
        cli.run("sinks", "resume", table.name)
    if retention_ms:
        assert lake.caught_up([table])[0].column("n") == [4, 3]
    else:
        service.wait_for_state("sinks", table.name, "failed", "missed deletions", seconds=20)
        cli.run("sinks", "resume", table.name, "--skip-deleted")
        assert "missed deletions" in service.wait_until_caught_up("sinks", table.name)["status"]["warning"]


@pytest.mark.slow
def test_primary_key_changes_only_after_a_truncate(lake):
    sinks = Sinks(lake, [change("c", id=1, n=1), change("t"), ({"n": 2}, change("c", id=1, n=2)[1])])
    lake.delete(sinks.tables)
    lake.create(sinks.topic, sinks.tables, mode="merge")
    sinks.assert_fail([change("u", id=1, n=2)], "primary key has changed")
    assert sinks.select("n") == [(2,)]


def test_warns_of_empty_partition_values_that_read_as_null(service, lake):
    sinks = Sinks(lake, [change("c", id=1, region="")], partition_by="region")
    statuses = [service.wait_until_caught_up("sinks", it.name)["status"] for it in sinks.tables]
    assert ["read as null" in str(it["warning"]) for it in statuses] == [False, True]


@pytest.mark.slow
def test_transaction_markers_are_not_missed_tombstones(broker, lake):
    topic, producer = (
        broker.topic(configs={"cleanup.policy": "compact", "delete.retention.ms": 0}),
        broker.producer({"transactional.id": "markers"}),
    )
    producer.init_transactions()
    tables = [Delta(lake)]
    for n, end in enumerate([producer.commit_transaction, producer.abort_transaction, producer.commit_transaction]):
        producer.begin_transaction()
        producer.produce(topic, json.dumps({"n": n}), str(n))
        producer.flush()
        end()
        broker.wait("the marker is written", lambda: len(broker.consume(topic)) == n // 2 + 1)
        lake.delete(lake.caught_up(lake.create(topic, tables, mode="merge")))
    assert tables[0].column("n") == [0, 2]


def test_warns_of_decimals_without_a_schema(service, lake):
    sinks = Sinks(lake, [change("c", id=1, state="paid", price="fQ==")])
    assert "field price has no schema" in service.wait_until_caught_up("sinks", sinks.delta.name)["status"]["warning"]


def test_delete_in_a_new_partition_waits_for_older_records(broker, lake):
    topic, table = broker.topic(), Delta(lake)
    broker.produce(topic, [change("c", id=0, text="x")])
    lake.caught_up(lake.create(topic, [table], **BY_TIMESTAMP))
    lake.delete([table])
    # The insert is many fetches and commits into the old partition.
    broker.produce(topic, [*[change("u", id=0, text="x" * 500_000)] * 80, change("c", id=1)])
    broker.admin.create_partitions([NewPartitions(topic, 3)])[topic].result()
    broker.produce(topic, [change("d", id=1), change("c", id=2)], partition=1)
    lake.caught_up(lake.create(topic, [table], **BY_TIMESTAMP))
    assert table.select("id") == [(0,), (2,)]
    broker.admin.create_partitions([NewPartitions(topic, 4)])[topic].result()
    broker.produce(topic, [change("d", id=2)], partition=3)
    assert lake.caught_up([table])[0].select("id") == [(0,)]


@pytest.mark.slow
def test_rejected_records_change_nothing(service, lake):
    sinks = Sinks(lake, [change("c", id=n) for n in (1, 2)], on_error="skip")
    sinks.send({"id": 9}, change("x", id=1), change("d", id=2), ({"id": 1}, "not JSON"), change("c", id=3))
    assert sinks.select("id") == [(1,), (3,)]
    assert service.wait_until_caught_up("sinks", sinks.delta.name)["status"]["records_rejected"] == 3


@pytest.mark.slow
def test_other_engines_rewrite_the_table(lake):
    sinks = Sinks(
        lake, [change("c", id=n, region="e u", items=[{"a": "x"}], old="kept") for n in range(4)], partition_by="region"
    )
    for table in sinks.tables:
        table.load().delete("id = 0")
    sinks.delta.load().create_checkpoint()
    sinks.iceberg.load().update_schema().rename_column("old", "renamed").commit()
    sinks.send(change("d", id=1))
    assert sinks.select("id", "region", "items") == [(n, "e u", [{"a": "x"}]) for n in (2, 3)]
    assert sinks.iceberg.column("renamed") == ["kept"] * 2
    foreign = pyarrow.table({"id": [7], "region": ["us"]})
    sinks.iceberg.load().append(foreign)
    write_deltalake(sinks.delta.location, foreign, mode="append", schema_mode="merge")
    sinks.assert_fail([change("u", id=7)], "rows without a _key")


@pytest.mark.slow
def test_delta_features_and_int96_timestamps(broker, service, lake):
    topic, tables = broker.topic(), [Delta(lake) for _ in range(3)]
    broker.produce(topic, [change("c", id=n, until="9999-12-31T00:00:00Z") for n in (1, 2)])
    feed, append_only, spark = lake.caught_up(lake.create(topic, tables, mode="merge", types=["until=timestamp"]))
    feed.load().alter.add_feature(TableFeatures.ChangeDataFeed, allow_protocol_versions_increase=True)
    append_only.load().alter.set_table_properties({"delta.appendOnly": "true"})
    pyarrow.parquet.write_table(
        spark.read(), file := spark.directory / "spark.parquet", use_deprecated_int96_timestamps=True
    )
    spark.load().delete()
    add = {
        "path": file.name,
        "size": file.stat().st_size,
        "partitionValues": {},
        "modificationTime": 0,
        "dataChange": True,
    }
    (spark.directory / f"_delta_log/{spark.load().version() + 1:020}.json").write_text(json.dumps({"add": add}))
    broker.produce(topic, [change("d", id=1)])
    service.wait_for_state("sinks", feed.name, "failed", "changeDataFeed")
    service.wait_for_state("sinks", append_only.name, "failed", "appendOnly")
    assert lake.caught_up([spark])[0].select("id", "until") == [(2, datetime(9999, 12, 31, tzinfo=UTC))]


@pytest.mark.slow
def test_delta_table_whose_offsets_expire_stops_the_sink(broker, service, lake):
    broker.produce(topic := broker.topic(), [{"n": 1}])
    [table] = lake.caught_up(lake.create(topic, [Delta(lake)]))
    table.load().alter.set_table_properties({"delta.setTransactionRetentionDuration": "interval 1 day"})
    broker.produce(topic, [{"n": 2}])
    service.wait_for_state("sinks", table.name, "failed", "offsets expire")


def test_overwrite_replaces_the_rows_once_for_each_job(broker, service, lake):
    sinks = Sinks(lake, [{"n": 0}], mode="append")
    sinks.topic = broker.topic()
    for n in (1, 2):
        lake.delete(sinks.tables)
        lake.create(sinks.topic, sinks.tables, mode="overwrite")
        sinks.send({"n": n})
    assert sinks.select("n") == [(1,), (2,)]
    for table in sinks.tables:
        table.load().delete("n = 1")
    service.kill()
    service.start()
    sinks.send({"n": 3})
    assert sinks.select("n") == [(2,), (3,)]
    lake.delete(sinks.tables)
    lake.create(sinks.topic, sinks.tables, mode="merge")
    sinks.assert_fail([], "appending sink")


@pytest.mark.slow
def test_small_files_are_compacted(lake):
    sinks = Sinks(lake, mode="append", compact=True, partition_by="part_id")
    for n in range(8):
        sinks.send(*({"n": n, "part_id": part, f"new{n // 4}": n} for part in range(8)))
    assert sinks.select("n", "part_id", "new1") == [
        (n, part, n if n >= 4 else None) for n in range(8) for part in range(8)
    ]
    lake.broker.wait(
        "the compactions are committed",
        lambda: len(sinks.iceberg.load().scan().plan_files()) < 64 > len(sinks.delta.load().file_uris()),
    )
    iceberg, delta = sinks.iceberg.load(), sinks.delta.load()
    assert "replace" in [it.summary.operation.value for it in iceberg.snapshots()] and "OPTIMIZE" in [
        it["operation"] for it in delta.history()
    ]
    assert iceberg.current_snapshot().summary["total-records"] == "64"


@pytest.mark.slow
def test_table_larger_than_the_buffers(broker, service, lake):
    texts = [random.Random(n).randbytes(2000).hex() for n in range(50_000)]
    sinks = Sinks(lake, [change("c", id=n, n=0, text=text) for n, text in enumerate(texts)], commit_interval_ms=5000)
    sinks.send(*(change("u", id=n, n=1, text=UNCHANGED) for n in range(1, len(texts), 2)))
    assert sinks.select("id", "n", "text") == [(n, n % 2, text) for n, text in enumerate(texts)]


@pytest.mark.slow
def test_long_history_stays_readable(lake):
    sinks = Sinks(lake)
    for n in range(120):
        sinks.send(change("c", id=n % 30, n=n))
    assert sinks.select("n") == [(n,) for n in range(90, 120)]
    table = sinks.iceberg.load()
    assert all(len(table.scan(snapshot_id=it.snapshot_id).to_arrow()) for it in table.snapshots())
