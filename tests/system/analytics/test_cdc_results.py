"""Lake tables, queries and views of a capture's topic equal the database, or something fails."""

import re

import pyarrow.parquet
import pytest
from deltalake import DeltaTable

from system.analytics.captures import LARGE_TEXT, TYPES
from system.analytics.lake import UNCHANGED, Delta, Iceberg, change
from system.analytics.markers import CapturedTable
from system.harness.waiting import wait_until
from system.harness.web import request

pytestmark = pytest.mark.brokers("standalone")

PLAIN = "CREATE TABLE {0} (id int PRIMARY KEY, v int); INSERT INTO {0} VALUES (1, 1)"


@pytest.fixture(scope="module")
def service(new_service, lakehouse):
    service = new_service()
    service.environment |= lakehouse.client_environment()
    return service.start()


def assert_equal_source(database, lake, tables, name="t"):
    """Waits for the sinks of a source table, and compares their columns and rows with it."""
    database.catch_up()
    source = database.sql(f"SELECT to_json({name}) FROM {name} LIMIT 1")[0][0]
    for table in lake.caught_up(tables):
        assert {column for column in table.read().column_names if not column.startswith("_")} == set(source)
        assert table.select(*source) == sorted(database.sql(f"TABLE {name}"))
        assert lake.service.wait_until_caught_up("sinks", table.name)["status"]["warning"] is None


@pytest.mark.parametrize("encoding", ["json", pytest.param("avro", marks=pytest.mark.slow)])
def test_migrations_reach_the_lake_and_latest(database, lake, queries, encoding):
    database.sql(PLAIN.format("t") + ", (2, 2); ALTER TABLE t ADD price numeric(10,2) DEFAULT 1.5")
    database.capture("public.t", "--encoding", encoding)
    tables = lake.create(database.topic("t"), lake.mutable_formats(), mode="merge")
    row = "payload.after" if encoding == "json" else "after"
    latest = f"SELECT {row}.amount, {row}.is_paid FROM latest('{database.topic('t')}') ORDER BY 1"

    database.sql("ALTER TABLE t ADD is_paid boolean NOT NULL DEFAULT true, ADD at timestamp(3) DEFAULT '2020-01-02'")
    database.sql("ALTER TABLE t RENAME v TO amount")
    assert_equal_source(database, lake, tables)
    assert queries.rows(latest) == [[1, True], [2, True]]

    # By default the registry rejects some of these changes, which would pause the table.
    request("PUT", f"{lake.service.registry}/config/{database.topic('t')}-value", {"compatibility": "NONE"}).ok()
    for statement in [
        "ALTER TABLE t ALTER price TYPE numeric(12,2), ALTER at TYPE timestamp(6); UPDATE t SET price = 1234567890.12",
        "ALTER TABLE t ALTER price TYPE numeric(14,3), ALTER amount TYPE bigint",
        "SET timezone = 'UTC'; ALTER TABLE t ALTER at TYPE timestamptz",
        "ALTER TABLE t ALTER id TYPE bigint USING id + 5e12, DROP at",
    ]:
        database.sql(statement)
        assert_equal_source(database, lake, tables)
    assert queries.rows(latest) == [[1, True], [2, True]]

    # A new sink passes through all of these.
    assert_equal_source(database, lake, lake.create(database.topic("t"), lake.mutable_formats(), mode="merge"))


def test_one_sink_follows_a_whole_database(service, database, lake, cleanup):
    def table(name):
        found = Iceberg(lake)
        found.name = database.name
        found.load = lambda: lake.server.catalog().load_table(f"{database.name}.public_{name}")
        return found

    def has_caught_up(job):
        partitions = job["status"]["partitions"]
        return len(partitions) == 3 and all(it["committed_offset"] == it["end_offset"] > 0 for it in partitions)

    database.sql(PLAIN.format("t") + "; CREATE TABLE empty (id int PRIMARY KEY, at time)")
    database.capture("public.*")
    flags = ["--iceberg", lake.server.catalog_url, "--namespace", database.name, "--commit-interval", "100ms"]
    database.cli.run("sinks", "create", database.name, "--capture", database.name, *flags, "--wait")
    cleanup.callback(service.request, "DELETE", f"/v1/sinks/{database.name}")
    assert table("empty").read().schema.field("at").type == pyarrow.time64("us")

    database.sql(PLAIN.format("later") + "; ALTER TABLE t ALTER id TYPE text")
    service.wait_for_job("sinks", database.name, has_caught_up)
    for name in "t", "later":
        assert_equal_source(database, lake, [table(name)], name)


def test_sink_names_a_column_that_was_dropped_without_a_marker(service, broker, lake):
    source = CapturedTable(broker, id="int", v="int")
    source.write("r", (1, 1), (2, 2))
    tables = lake.caught_up(lake.create(source.topic, lake.mutable_formats(), mode="merge"))
    del source.columns["v"]
    source.write("u", (2,))
    for table in tables:
        assert "no longer maintained: v." in service.wait_until_caught_up("sinks", table.name)["status"]["warning"]
        assert table.select("id", "v") == [(1, 1), (2, None)]


@pytest.mark.parametrize("encoding", ["json", pytest.param("avro", marks=pytest.mark.slow)])
def test_value_that_equals_the_placeholder_is_merged(database, lake, encoding):
    database.sql(
        f"CREATE TABLE t (id int PRIMARY KEY, z text, large text, b bytea); INSERT INTO t VALUES (1, 'old', {LARGE_TEXT}, 'old')"
    )
    database.capture("public.t", "--encoding", encoding)
    database.sql(f"UPDATE t SET b = '{UNCHANGED}'; UPDATE t SET id = 2, z = '{UNCHANGED}'")
    database.command("status", "--wait")
    [table] = lake.caught_up(lake.create(database.topic("t"), [Delta(lake)], mode="merge"))
    assert table.select("id", "z", "large", "b") == database.sql("TABLE t")


def test_lake_columns_follow_wider_types_or_the_sink_fails(service, database, lake):
    def check(statements, *tables):
        database.sql(statements)
        database.command("status", "--wait")
        for table in lake.caught_up(tables):
            assert table.select("id", "n", "price") == database.sql("TABLE t ORDER BY id")

    database.sql("CREATE TABLE t (id int PRIMARY KEY, n int, price numeric(4,1))")
    # With this policy, the old rows are not read again.
    database.capture("public.t", "--on-error", "skip", "--auto-snapshot=false")
    iceberg, delta, narrow = tables = [Iceberg(lake), Delta(lake), Delta(lake)]
    DeltaTable.create(narrow.location, pyarrow.schema({"id": pyarrow.int32(), "n": pyarrow.int32()}))
    lake.create(database.topic("t"), tables, mode="merge")
    check("INSERT INTO t VALUES (1, 1, 1.5)", *tables)
    check("ALTER TABLE t ALTER id TYPE bigint, ALTER n TYPE bigint; INSERT INTO t VALUES (5e12, 6e12, 2)", *tables)
    assert {pyarrow.parquet.read_schema(it).field("n").type for it in narrow.load().file_uris()} == {pyarrow.int64()}
    check(
        "ALTER TABLE t ALTER price TYPE numeric(9,3), ALTER n TYPE text; INSERT INTO t VALUES (7, 'x', 0.125)",
        delta,
        narrow,
    )
    service.wait_for_state("sinks", iceberg.name, "failed", "its type has changed")


@pytest.mark.parametrize("encoding", ["json", pytest.param("avro", marks=pytest.mark.slow)])
def test_latest_applies_truncate_and_reads_decimals(database, queries, views, encoding):
    database.sql(
        "CREATE TABLE t (id int PRIMARY KEY, price numeric(6,2), rate numeric); INSERT INTO t SELECT generate_series(1, 50), 1.25, 0.5"
    )
    database.capture("public.t", "--encoding", encoding)
    row, table = "payload.after" if encoding == "json" else "after", f"latest('{database.topic('t')}')"
    view = views.create(sql=(sql := f"SELECT count(*) AS n, sum({row}.price)::text AS total FROM {table}"))
    assert views.rows(view) == queries.rows(sql) == [[50, "62.50"]]
    # After a restart, a view takes small steps.
    views.request("POST", f"/{view}/pause").ok()
    database.sql("TRUNCATE t; INSERT INTO t VALUES (1, -1.28, 0.075), (2, 9, 1); DELETE FROM t WHERE id = 2")
    database.command("status", "--wait")
    views.request("POST", f"/{view}/resume").ok()
    assert views.rows(view) == queries.rows(sql) == [[1, "-1.28"]]
    assert not views.caught_up(view)["warning"]
    if encoding == "json":
        assert queries.rows(f"SELECT {row}.rate, _value->'payload'->'after'->>'price' FROM {table}") == [
            ["0.075", "gA=="]
        ]
        database.cli.run(
            "views",
            "export",
            views.create(sql=f"SELECT count(*) AS n FROM {table}"),
            "--flink",
            status=1,
            says="change events",
        )


@pytest.mark.slow
def test_sql_reads_all_types(database, queries):
    database.create_types()
    database.capture("public.types")
    rows = queries.column(f"SELECT payload.after FROM latest('{database.topic('types')}')")
    assert [it["numeric"] for it in rows] == [*TYPES["numeric"], None]


def test_latest_rejects_a_truncate_among_partitions(broker, queries, views):
    broker.produce(topic := broker.topic(2), [change("c", id=1)], partition=1)
    broker.produce(topic, [change("t")], partition=0)
    assert b"no order" in queries.query(sql := f"SELECT count(*) FROM latest('{topic}')").body
    views.wait_for_state(views.create(sql=sql), "failed", "no order")


@pytest.mark.slow
def test_reload_gives_a_retyped_column_its_new_type(database, lake):
    database.sql(PLAIN.format("t"))
    database.capture("public.t")
    tables = lake.create(database.topic("t"), lake.mutable_formats(), mode="merge")
    for value, new_type in [
        ("'John'", "bytea"),
        ("'abcd'", "text"),
        ("'2020-01-02'", "date"),
        ("'2020-01-02 03:04'", "timestamp"),
        ("1700000000", "bigint"),
        ("12.5", "numeric(5,2)"),
        ("'{abcd}'", "text[]"),
        ("'{abcd}'", "bytea[]"),
    ]:
        database.sql(f"ALTER TABLE t ALTER v TYPE {new_type} USING {value}::{new_type}")
        assert_equal_source(database, lake, tables)


@pytest.mark.parametrize(
    ("old_type", "old", "new_type", "new", "says"),
    [
        ({"type": "bytes"}, "Sm9obg==", "text", "John", "its type has changed"),
        ("text", "abcd", {"type": "bytes"}, "YWJjZA==", "its type has changed"),
        ("timestamp", 5, "bigint", 1_700_000_000, "its type has changed"),
        ("bigint", 5, {"type": "int64", "name": "io.debezium.time.MicroTime"}, 5, "v=long"),
    ],
)
def test_merge_never_misreads_a_column_that_was_retyped_without_a_reload(lake, old_type, old, new_type, new, says):
    source = CapturedTable(lake.broker, id="int", v=old_type)
    source.write("r", (1, old))
    [table] = lake.caught_up(lake.create(source.topic, [Delta(lake)], mode="merge"))
    source.columns["v"] = new_type
    source.write("u", (1, new))
    lake.service.wait_for_state("sinks", table.name, "failed", says)


@pytest.mark.slow
@pytest.mark.parametrize("encoding", ["json", "avro"])
def test_latest_reports_a_placeholder_that_it_reads(database, queries, views, encoding):
    database.sql(f"CREATE TABLE t (id int PRIMARY KEY, z text, body text); INSERT INTO t VALUES (1, '', {LARGE_TEXT})")
    database.capture("public.t", "--encoding", encoding)
    database.sql(f"UPDATE t SET z = '{UNCHANGED}'")
    database.command("status", "--wait")
    row, table = "payload.after" if encoding == "json" else "after", f"latest('{database.topic('t')}')"
    for item in "*", row, f"{row}['body']", f"length({row}.body) AS n":
        assert b"REPLICA IDENTITY FULL" in queries.query(sql := f"SELECT {item} FROM {table}").body
    assert "REPLICA IDENTITY FULL" in views.caught_up(views.create(sql=sql))["warning"]
    database.cli.run("query", "--follow", "--max-rows", "3", sql, status=1, says="REPLICA IDENTITY FULL")
    assert queries.rows(other := f"SELECT {row}.z AS z FROM {table}") == [[UNCHANGED]]
    assert not views.caught_up(views.create(sql=other))["warning"]


@pytest.mark.slow
def test_merge_of_a_recreated_topic_asks_for_a_new_table(broker, service, lake):
    broker.produce(topic := broker.topic(), [change("c", id=1)])
    [table] = lake.caught_up(lake.create(topic, [Delta(lake)], mode="merge"))
    broker.delete_topic(topic)
    broker.topic(name=topic)
    service.wait_for_state("sinks", table.name, "failed", "create a new one with a new or empty table")


def test_paused_tables_and_jobs_have_metrics(service, database):
    def metrics(pattern):
        text = service.request("GET", "/metrics").body.decode()
        return [int(value) for value in re.findall(rf'job_source_{pattern}{{.*"{database.name}".* (\d+)', text)]

    database.sql("CREATE TABLE t (id serial PRIMARY KEY, n numeric)")
    database.capture("public.t")
    database.sql("INSERT INTO t (n) VALUES ('NaN')")
    wait_until("the metrics count the paused table", lambda: metrics("paused_tables") == [1])

    database.command("pause")
    database.sql("INSERT INTO t SELECT FROM generate_series(1, 10000)")
    wait_until(
        "the paused job has current metrics", lambda: [size > 500_000 for size in metrics(r"\w+_bytes")] == [True] * 2
    )
