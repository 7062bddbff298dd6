"""What pyiceberg, deltalake and DuckDB read from the tables of sinks."""

import json
from datetime import UTC, date, datetime
from decimal import Decimal

import pyarrow.parquet
import pytest
from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroSerializer
from confluent_kafka.serialization import SerializationContext
from deltalake import DeltaTable

from system.analytics.lake import Delta, Iceberg, Parquet

pytestmark = pytest.mark.brokers("standalone", "kafka")


TIMES = [datetime(2024, 2, 29, 23, 59, 59, tzinfo=UTC), datetime(2024, 3, 1, tzinfo=UTC)]


@pytest.fixture(scope="module")
def broker(unstarted_broker, lakehouse):
    unstarted_broker.environment.update(lakehouse.client_environment())
    return unstarted_broker.start()


def produce_avro(broker, service, topic, fields, value, **options):
    schema = {
        "type": "record",
        "name": "Order",
        "fields": [{"name": name, "type": ["null", of], "default": None} for name, of in fields.items()],
    }
    serializer = AvroSerializer(SchemaRegistryClient({"url": service.registry}), json.dumps(schema))
    broker.produce(topic, [(b"\xff", serializer(value, SerializationContext(topic, "value")))], **options)


def test_command_line_creates_an_iceberg_table(broker, service, cli, lakehouse):
    broker.produce(broker.topic(3, name="orders"), [(str(n), {"n": n}) for n in range(20_000)])
    # All kinds of broker share the catalog.
    name = f"shop.orders_{type(broker).__name__.lower()}"
    command = (
        f"sinks create orders-lake --topic orders --iceberg {lakehouse.catalog_url} --table {name} --partition-by day"
    )
    cli.run(*command.split(), "--analytics-url", service.url)
    service.wait_until_caught_up("sinks", "orders-lake")
    table = lakehouse.catalog().load_table(name)
    assert sorted(table.scan().to_arrow()["n"].to_pylist()) == list(range(20_000))
    assert [str(field.transform) for field in table.spec().fields] == ["day"]


def test_types_survive_and_a_new_schema_version_adds_columns(broker, service, lake):
    topic = broker.topic()
    tables = lake.caught_up(lake.create(topic, lake.formats(), partition_by="day(paid)"))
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
    produce_avro(broker, service, topic, fields, value, headers=[("trace", b"\x80")])
    lake.caught_up(tables)
    produce_avro(broker, service, topic, {**fields, "stock": {"type": "map", "values": "long"}}, {"stock": {"a": 1}})
    broker.produce(topic, [("gone", None)])
    expected = {
        **value,
        "stock": None,
        "_key": b"\xff",
        "_headers": [{"key": "trace", "value": b"\x80"}],
        "_tombstone": False,
    }
    for table in lake.caught_up(tables):
        first, second, tombstone = table.rows()
        assert {name: first[name] for name in expected} == expected, table.name
        assert (second["stock"], second["paid"], tombstone["_tombstone"]) == ([("a", 1)], None, True)
    # The statistics must not hide a matching row.
    for name in ("paid", "due", "price", "count", "weight", "gift"):
        assert len(tables[1].load().to_pyarrow_table(filters=[(name, "=", value[name])])) == 1, name
    assert (
        len(
            tables[0]
            .load()
            .scan(f"paid = '{value['paid'].isoformat()}' and due = '2024-03-05' and count = 3")
            .to_arrow()
        )
        == 1
    )


def test_new_json_fields_are_added_or_rejected(broker, service, lake):
    topic = broker.topic()
    broker.produce(topic, [{"n": 0, "user": {"id": 1}, "items": [{"a": 1}]}])
    growing, strict = lake.create(topic, lake.formats()), lake.create(topic, lake.formats(), schema_mode="strict")
    lake.caught_up(growing + strict)
    new = {"n": 2, "user": {"id": 2, "name": "bo"}, "items": [{"a": 2, "b": True}], "odd name, (é)": "x"}
    broker.produce(topic, [{"n": 1}, new, {"n": "three"}, {"n": 4}])
    for table in lake.caught_up(growing):
        first, _, last, misfit, _ = table.rows()
        assert (misfit["n"], misfit["_overflow"]) == (None, '{"/n":"three"}')
        assert (first["user"], {name: last[name] for name in new}) == ({"id": 1, "name": None}, new), table.name
    for table in strict:
        service.wait_for_state("sinks", table.name, "failed", "strict")
        assert table.column("n") == [0, 1]


def test_time_partitions_and_statistics_prune_files(broker, lake):
    topic = broker.topic(configs={"retention.ms": -1})
    for n, time in enumerate(TIMES):
        broker.produce(topic, [{"n": n}], timestamp=int(time.timestamp() * 1000))
    expected = {
        "hour": ["2024-02-29-23", "2024-03-01-00"],
        "day": [time.date() for time in TIMES],
        "month": ["2024-02", "2024-03"],
    }
    for unit, tables in {unit: lake.create(topic, lake.formats(), partition_by=unit) for unit in expected}.items():
        iceberg, delta, parquet = lake.caught_up(tables)
        for condition in (f"_timestamp >= '{TIMES[1].isoformat()}'", "n > 0"):
            scan = iceberg.load().scan(condition)
            assert (len(scan.plan_files()), scan.to_arrow()["n"].to_pylist()) == (1, [1])
        assert [table.column(f"timestamp_{unit}") for table in (delta, parquet)] == [expected[unit]] * 2
        assert len(pyarrow.parquet.read_table(parquet.directory)) == 2


def test_statistics_do_not_hide_a_nan(broker, service, lake):
    topic = broker.topic()
    for value in (1.0, float("nan")):
        produce_avro(broker, service, topic, {"x": "double"}, {"x": value})
    iceberg, delta, _ = lake.caught_up(lake.create(topic, lake.formats()))
    assert str(iceberg.column("x")) == "[1.0, nan]"
    # pyarrow also prunes by Parquet's own statistics, which never have a NaN, so this checks the tables' metadata.
    assert iceberg.load().scan("x > 2").plan_files()
    assert delta.load().file_uris() and '\\"x\\":1' not in "".join(
        log.read_text() for log in delta.directory.glob("_delta_log/*.json")
    )


def test_hostile_partition_values_stay_inside_the_table(broker, lake):
    topic = broker.topic()
    values = ["eu", "../../../escaped", "/etc", "..", "a b+c%2F=?#1", "東京", "x.parquet", "a\\b\n", "x" * 200, None]
    broker.produce(topic, [{"region": value} for value in [*values, "x" * 5000]])
    tables = [*lake.formats(), Delta(lake, in_bucket=True), Parquet(lake, in_bucket=True)]
    for table in lake.caught_up(lake.create(topic, tables, "skip", partition_by="region")):
        assert table.column("region") == values, table.location
    for table in tables[1:3]:
        assert len(list(table.directory.glob("region=*/*.parquet"))) == len(values)


def test_compression(broker, lake):
    topic = broker.topic()
    broker.produce(topic, ["not JSON"])
    codecs = {"zstd": "ZSTD", "snappy": "SNAPPY", "gzip": "GZIP", "lz4": "LZ4", "none": "UNCOMPRESSED"}
    for name, tables in {name: lake.create(topic, [Parquet(lake)], compression=name) for name in codecs}.items():
        [file] = lake.caught_up(tables)[0].directory.glob("*.parquet")
        assert codecs[name] in pyarrow.parquet.read_metadata(file).row_group(0).column(0).compression
        assert len(tables[0].column("_value")) == 1


def test_recreated_sink_continues_after_other_engines_changed_the_table(broker, service, lake):
    topic = broker.topic()
    iceberg, delta, parquet = tables = lake.create(topic, lake.formats(), "skip", partition_by="region")

    def append(*numbers):
        for n in numbers:
            broker.produce(topic, [{"n": n, "region": "e u" if n in (0, 2, 4) else None} if isinstance(n, int) else n])
            lake.caught_up(tables)

    append(0, 1, 2, "a commit without rows")
    iceberg.load().delete("n = 0")
    iceberg.load().transaction().set_properties({"history.expire.min-snapshots-to-keep": "2"}).commit_transaction()
    delta.load().alter.set_table_properties({"delta.checkpointInterval": "2"})
    delta.load().create_checkpoint()
    delta.load().delete("n = 0")
    append(3)
    delta.load().optimize.compact()
    append(4)
    lake.delete(tables)
    # Only the sink's last checkpoint remains to tell of older files and offsets.
    log = delta.directory / "_delta_log"
    assert json.loads((log / "_last_checkpoint").read_text())["version"] == (version := delta.load().version())
    for file in log.glob("0*"):
        if int(file.name[:20]) < version:
            file.unlink()
    lake.create(topic, tables, partition_by="region")
    append(5)
    assert [table.column("n") for table in tables] == [[1, 2, 3, 4, 5]] * 2 + [[0, 1, 2, 3, 4, 5]]
    assert len(iceberg.load().snapshots()) == 3

    delta.load().alter.add_constraint({"positive": "n > 0"})
    broker.produce(topic, [{"n": -1}])
    service.wait_for_state("sinks", delta.name, "failed", "writer version 2")


def test_existing_table_decides_the_types(broker, lake, lakehouse):
    topic, tables = broker.topic(), [Iceberg(lake), Delta(lake)]
    schema = pyarrow.schema(
        [
            pyarrow.field("n", "int32", nullable=False),
            ("price", pyarrow.decimal128(9, 2)),
            ("paid", pyarrow.timestamp("us", "UTC")),
        ]
    )
    lakehouse.catalog().create_namespace_if_not_exists("shop")
    lakehouse.catalog().create_table(f"shop.{tables[0].name}", schema)
    DeltaTable.create(tables[1].location, schema)
    broker.produce(topic, [{"price": 1}, {"n": 1, "price": 2.5, "paid": TIMES[0].isoformat(), "note": "new"}])
    for table in lake.caught_up(lake.create(topic, tables, "skip")):
        assert table.read().to_pylist() == [{"n": 1, "price": Decimal("2.50"), "paid": TIMES[0], "note": "new"}]


def test_invalid_settings_are_rejected(broker, service, lakehouse):
    topic, url = broker.topic(), lakehouse.catalog_url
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
        ({"parquet": "/a", "mode": "merge"}, "need --iceberg or --delta"),
        ({"parquet": "/a", "commit_interval_ms": 0}, "commit interval"),
        ({"parquet": "s3://bucket", "storage_secret": "missing"}, "cannot read secret"),
    ]:
        service.request("POST", "/v1/sinks", {"name": "invalid", "topic": topic, "sink": sink}).rejected(40002, says)


def test_storage_secret_replaces_the_environment(broker, service, lake, lakehouse):
    def write_secret(variables):
        (service.secrets / "new").write_text("".join(f"{name}={value}\n" for name, value in variables.items()))
        (service.secrets / "new").rename(service.secrets / "bucket")

    topic = broker.topic()
    broker.produce(topic, [{"n": 0}])
    write_secret(lakehouse.client_environment())
    tables = lake.create(topic, [Iceberg(lake), Delta(lake, in_bucket=True)], storage_secret="bucket")
    lake.caught_up(tables)
    write_secret(lakehouse.client_environment("wrong-password"))
    for table in tables:
        service.request("POST", f"/v1/sinks/{table.name}/resume").ok()
    broker.produce(topic, [{"n": 1}])
    for table in tables:
        assert "wrong-password" not in str(service.wait_for_state("sinks", table.name, "retrying", "403"))
    write_secret(lakehouse.client_environment())
    assert [table.column("n") for table in lake.caught_up(tables)] == [[0, 1]] * 2


def test_create_checks_the_catalog_and_the_bucket(broker, service, lake, lakehouse):
    variables = lakehouse.client_environment("wrong-password")
    (service.secrets / "wrong").write_text("".join(f"{name}={value}\n" for name, value in variables.items()))
    (file := broker.work / "not-a-directory").touch()
    topic, iceberg, delta = broker.topic(), Iceberg(lake).settings(), Delta(lake, in_bucket=True).settings()
    for sink, says in [
        (iceberg | {"iceberg": "http://127.0.0.1:1"}, "Iceberg catalog http://127.0.0.1:1"),
        (iceberg | {"iceberg": lakehouse.catalog_url + "/wrong"}, "404"),
        (iceberg | {"storage_secret": "wrong"}, "403"),
        (delta | {"storage_secret": "wrong"}, "403"),
        ({"parquet": f"{file}/table"}, "cannot access"),
    ]:
        response = service.request("POST", "/v1/sinks", {"name": "checked", "topic": topic, "sink": sink})
        response.rejected(40002, says)
        assert b"wrong-password" not in response.body
    service.request("GET", "/v1/sinks/checked").ok(404)
    assert not [name for _, name in lakehouse.catalog().list_tables("shop") if "probe" in name]


@pytest.mark.slow
def test_long_history_stays_readable(broker, lake):
    topic = broker.topic()
    tables = lake.create(topic, [Iceberg(lake), Delta(lake, in_bucket=True)], partition_by="day")
    for n in range(105):
        broker.produce(topic, [{"n": n, f"new{n // 40}": n}])
        lake.caught_up(tables)
    assert [table.column("n") for table in tables] == [list(range(105))] * 2
    table = tables[0].load()
    assert (len(table.snapshots()), len(table.current_snapshot().manifests(table.io))) == (100, 7)
    assert len(table.scan("n = 7").plan_files()) == 1


@pytest.mark.slow
def test_partition_for_each_record(broker, lake):
    topic = broker.topic()
    broker.produce(topic, [{"n": n} for n in range(1500)])
    for table in lake.caught_up(lake.create(topic, lake.formats(), partition_by="n")):
        assert table.column("n") == list(range(1500))
