"""What pyiceberg, deltalake and DuckDB read from the tables of sinks."""
import json
from datetime import UTC, date, datetime
from decimal import Decimal

import harness
import pyarrow.parquet
from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroSerializer
from confluent_kafka.serialization import SerializationContext
from deltalake import DeltaTable
from lake import Delta, Iceberg, LakeCase, Parquet

TIMES = [datetime(2024, 2, 29, 23, 59, 59, tzinfo=UTC), datetime(2024, 3, 1, tzinfo=UTC)]


class Tables(LakeCase):
    def produce_avro(self, topic, fields, value, **options):
        schema = {"type": "record", "name": "Order", "fields": [{"name": name, "type": ["null", of], "default": None} for name, of in fields.items()]}
        serializer = AvroSerializer(SchemaRegistryClient({"url": self.service.registry}), json.dumps(schema))
        self.produce(topic, [(b"\xff", serializer(value, SerializationContext(topic, "value")))], **options)

    def test_command_line_creates_an_iceberg_table(self):
        self.produce(self.topic(3, name="orders"), [(str(n), {"n": n}) for n in range(20_000)])
        command = f"sinks create orders-lake --topic orders --iceberg {self.server.catalog_url} --table shop.orders --partition-by day"
        self.cli.run(*command.split(), "--analytics-url", self.service.url)
        self.service.wait_until_caught_up("sinks", "orders-lake")
        table = self.server.catalog().load_table("shop.orders")
        self.assertEqual(sorted(table.scan().to_arrow()["n"].to_pylist()), list(range(20_000)))
        self.assertEqual([str(field.transform) for field in table.spec().fields], ["day"])

    def test_types_survive_and_a_new_schema_version_adds_columns(self):
        topic = self.topic()
        tables = self.caught_up(self.create(topic, self.formats(), partition_by="day(paid)"))
        columns = {
            "paid": ({"type": "long", "logicalType": "timestamp-micros"}, TIMES[0].replace(microsecond=999_999)),
            "due": ({"type": "int", "logicalType": "date"}, date(2024, 3, 5)),
            "price": ({"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2}, Decimal("-12.30")),
            "count": ("int", 3),
            "weight": ("float", 0.5),
            "gift": ("boolean", True),
            "code": ("bytes", b"\0\xfe"),
            "tags": ({"type": "array", "items": "string"}, ["é"]),
        }
        fields, value = ({name: pair[index] for name, pair in columns.items()} for index in (0, 1))
        self.produce_avro(topic, fields, value, headers=[("trace", b"\x80")])
        self.caught_up(tables)
        self.produce_avro(topic, {**fields, "stock": {"type": "map", "values": "long"}}, {"stock": {"a": 1}})
        self.produce(topic, [("gone", None)])
        expected = {**value, "stock": None, "_key": b"\xff", "_headers": [{"key": "trace", "value": b"\x80"}], "_tombstone": False}
        for table in self.caught_up(tables):
            first, second, tombstone = table.rows()
            self.assertEqual({name: first[name] for name in expected}, expected, table.name)
            self.assertEqual((second["stock"], second["paid"], tombstone["_tombstone"]), ([("a", 1)], None, True))
        # The statistics must not hide a matching row.
        for name in ("paid", "due", "price", "count", "weight", "gift"):
            self.assertEqual(len(tables[1].load().to_pyarrow_table(filters=[(name, "=", value[name])])), 1, name)
        self.assertEqual(len(tables[0].load().scan(f"paid = '{value['paid'].isoformat()}' and due = '2024-03-05' and count = 3").to_arrow()), 1)

    def test_new_json_fields_are_added_or_rejected(self):
        topic = self.topic()
        self.produce(topic, [{"n": 0, "user": {"id": 1}, "items": [{"a": 1}]}])
        growing, strict = self.create(topic, self.formats()), self.create(topic, self.formats(), schema_mode="strict")
        self.caught_up(growing + strict)
        new = {"n": 2, "user": {"id": 2, "name": "bo"}, "items": [{"a": 2, "b": True}], "odd name, (é)": "x"}
        self.produce(topic, [{"n": 1}, new, {"n": "three"}, {"n": 4}])
        for table in growing:
            self.service.wait_for_state("sinks", table.name, "failed", "at offset 3")
            first, _, last = table.rows()
            self.assertEqual((first["user"], {name: last[name] for name in new}), ({"id": 1, "name": None}, new), table.name)
        for table in strict:
            self.service.wait_for_state("sinks", table.name, "failed", "strict")
            self.assertEqual(table.column("n"), [0, 1])

    def test_time_partitions_and_statistics_prune_files(self):
        topic = self.topic(configs={"retention.ms": -1})
        for n, time in enumerate(TIMES):
            self.produce(topic, [{"n": n}], timestamp=int(time.timestamp() * 1000))
        expected = {"hour": ["2024-02-29-23", "2024-03-01-00"], "day": [time.date() for time in TIMES], "month": ["2024-02", "2024-03"]}
        for unit, tables in {unit: self.create(topic, self.formats(), partition_by=unit) for unit in expected}.items():
            iceberg, delta, parquet = self.caught_up(tables)
            for condition in (f"_timestamp >= '{TIMES[1].isoformat()}'", "n > 0"):
                scan = iceberg.load().scan(condition)
                self.assertEqual((len(scan.plan_files()), scan.to_arrow()["n"].to_pylist()), (1, [1]))
            self.assertEqual([table.column(f"timestamp_{unit}") for table in (delta, parquet)], [expected[unit]] * 2)
            self.assertEqual(len(pyarrow.parquet.read_table(parquet.directory)), 2)

    def test_hostile_partition_values_stay_inside_the_table(self):
        topic = self.topic()
        values = ["eu", "../../../escaped", "/etc", "..", "a b+c%2F=?#1", "東京", "x.parquet", "a\\b\n", "x" * 200, None]
        self.produce(topic, [{"region": value} for value in [*values, "x" * 5000]])
        tables = [*self.formats(), Delta(self, in_bucket=True), Parquet(self, in_bucket=True)]
        for table in self.caught_up(self.create(topic, tables, "skip", partition_by="region")):
            self.assertEqual(table.column("region"), values, table.location)
        for table in tables[1:3]:
            self.assertEqual(len(list(table.directory.glob("region=*/*.parquet"))), len(values))

    def test_compression(self):
        topic = self.topic()
        self.produce(topic, ["not JSON"])
        codecs = {"zstd": "ZSTD", "snappy": "SNAPPY", "gzip": "GZIP", "lz4": "LZ4", "none": "UNCOMPRESSED"}
        for name, tables in {name: self.create(topic, [Parquet(self)], compression=name) for name in codecs}.items():
            [file] = self.caught_up(tables)[0].directory.glob("*.parquet")
            self.assertIn(codecs[name], pyarrow.parquet.read_metadata(file).row_group(0).column(0).compression)
            self.assertEqual(len(tables[0].column("_value")), 1)

    def test_recreated_sink_continues_after_other_engines_changed_the_table(self):
        topic = self.topic()
        iceberg, delta, parquet = tables = self.create(topic, self.formats(), "skip", partition_by="region")

        def append(*numbers):
            for n in numbers:
                self.produce(topic, [{"n": n, "region": "e u" if n in (0, 2, 4) else None}])
                self.caught_up(tables)

        append(0, 1, 2, "a commit without rows")
        iceberg.load().delete("n = 0")
        iceberg.load().transaction().set_properties({"history.expire.min-snapshots-to-keep": "2"}).commit_transaction()
        delta.load().alter.set_table_properties({"delta.checkpointInterval": "2"})
        delta.load().create_checkpoint()
        delta.load().delete("n = 0")
        append(3)
        delta.load().optimize.compact()
        append(4)
        self.delete(tables)
        # Only the sink's last checkpoint remains to tell of older files and offsets.
        log = delta.directory / "_delta_log"
        self.assertEqual(json.loads((log / "_last_checkpoint").read_text())["version"], version := delta.load().version())
        for file in log.glob("0*"):
            if int(file.name[:20]) < version:
                file.unlink()
        self.create(topic, tables, partition_by="region")
        append(5)
        self.assertEqual([table.column("n") for table in tables], [[1, 2, 3, 4, 5]] * 2 + [[0, 1, 2, 3, 4, 5]])
        self.assertEqual(len(iceberg.load().snapshots()), 3)

        delta.load().alter.add_constraint({"positive": "n > 0"})
        self.produce(topic, [{"n": -1}])
        self.service.wait_for_state("sinks", delta.name, "failed", "writer version 2")

    def test_existing_table_decides_the_types(self):
        topic, tables = self.topic(), [Iceberg(self), Delta(self)]
        schema = pyarrow.schema([pyarrow.field("n", "int32", nullable=False), ("price", pyarrow.decimal128(9, 2)), ("paid", pyarrow.timestamp("us", "UTC"))])
        self.server.catalog().create_namespace_if_not_exists("shop")
        self.server.catalog().create_table(f"shop.{tables[0].name}", schema)
        DeltaTable.create(tables[1].location, schema)
        self.produce(topic, [{"price": 1}, {"n": 1, "price": 2.5, "paid": TIMES[0].isoformat(), "note": "new"}])
        for table in self.caught_up(self.create(topic, tables, "skip")):
            self.assertEqual(table.read().to_pylist(), [{"n": 1, "price": Decimal("2.50"), "paid": TIMES[0], "note": "new"}])

    def test_invalid_settings_are_rejected(self):
        topic, url = self.topic(), self.server.catalog_url
        for sink, says in [
            ({}, "exactly one"),
            ({"delta": "/a", "parquet": "/b"}, "exactly one"),
            ({"delta": "relative"}, "absolute path"),
            ({"delta": "/a/../b"}, "location"),
            ({"parquet": "s3://key:secret@bucket/a"}, "without credentials"),
            ({"iceberg": "http://user:secret@localhost", "table": "a.b"}, "without credentials"),
            ({"iceberg": url, "table": "orders"}, "NAMESPACE.NAME"),
            ({"parquet": "/a", "table": "a.b"}, "need --iceberg"),
            ({"parquet": "/a", "partition_by": "week(x)"}, "cannot partition"),
            ({"parquet": "/a", "commit_interval_ms": 0}, "commit interval"),
            ({"parquet": "s3://bucket", "storage_secret": "missing"}, "cannot read secret"),
        ]:
            self.service.request("POST", "/v1/sinks", {"name": "invalid", "topic": topic, "sink": sink}).rejected(40002, says)

    def test_storage_secret_replaces_the_environment(self):
        def write_secret(variables):
            (self.secrets / "new").write_text("".join(f"{name}={value}\n" for name, value in variables.items()))
            (self.secrets / "new").rename(self.secrets / "bucket")

        topic = self.topic()
        self.produce(topic, [{"n": 0}])
        write_secret(self.server.environment("wrong-password"))
        tables = self.create(topic, [Iceberg(self), Delta(self, in_bucket=True)], storage_secret="bucket")
        for table in tables:
            self.assertNotIn("wrong-password", str(self.service.wait_for_state("sinks", table.name, "retrying", "403")))
        write_secret(self.server.environment())
        self.assertEqual([table.column("n") for table in self.caught_up(tables)], [[0], [0]])

    @harness.slow
    def test_long_history_stays_readable(self):
        topic = self.topic()
        tables = self.create(topic, [Iceberg(self), Delta(self, in_bucket=True)], partition_by="day")
        for n in range(105):
            self.produce(topic, [{"n": n, f"new{n // 40}": n}])
            self.caught_up(tables)
        self.assertEqual([table.column("n") for table in tables], [list(range(105))] * 2)
        table = tables[0].load()
        self.assertEqual((len(table.snapshots()), len(table.current_snapshot().manifests(table.io))), (100, 7))
        self.assertEqual(len(table.scan("n = 7").plan_files()), 1)

    @harness.slow
    def test_partition_for_each_record(self):
        topic = self.topic()
        self.produce(topic, [{"n": n} for n in range(1500)])
        for table in self.caught_up(self.create(topic, self.formats(), partition_by="n")):
            self.assertEqual(table.column("n"), list(range(1500)))
