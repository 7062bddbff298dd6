"""Lake tables, queries and views of a capture's topic equal the database, or something fails."""

import re

import pyarrow.parquet
import pytest
from deltalake import DeltaTable

from system.analytics.captures import LARGE_TEXT, TYPES
from system.analytics.lake import UNCHANGED, Delta, Iceberg, change
from system.harness.waiting import wait_until

pytestmark = pytest.mark.brokers("standalone")

PLAIN = "CREATE TABLE {0} (id int PRIMARY KEY, v int); INSERT INTO {0} VALUES (1, 1)"


@pytest.fixture(scope="module")
def service(new_service, lakehouse):
    service = new_service()
    service.environment |= lakehouse.client_environment()
    return service.start()


@pytest.mark.slow
@pytest.mark.parametrize("encoding", ["json", "avro"])
def test_rewrites_and_wider_types_reach_the_lake(database, lake, encoding):
    database.sql(PLAIN.format("t") + "; ALTER TABLE t ADD price numeric(10,2) DEFAULT 1.5")
    database.capture("public.t", "--encoding", encoding)
    tables, total = lake.create(database.topic("t"), lake.mutable_formats(), mode="merge"), 1
    for statement, records in [
        ("VACUUM FULL t", 1),
        ("VACUUM FULL t", 0),
        ("ALTER TABLE t ADD a int DEFAULT 1", 1),
        ("CLUSTER t USING t_pkey", 1),
        ("ALTER TABLE t ALTER price TYPE numeric(12,2); UPDATE t SET price = 1234567890.12", 1),
        ("ALTER TABLE t ALTER price TYPE numeric(14,2) USING price * 100, ALTER v TYPE bigint", 1),
        ("ALTER TABLE t ALTER id TYPE bigint USING id + 5e12", 2),
    ]:
        database.sql(statement)
        assert len(database.messages("t")) == (total := total + records), statement
        for table in lake.caught_up(tables):
            assert table.select("id", "v", "price") == database.sql("SELECT id, v, price FROM t")
    database.sql("ALTER TABLE t ALTER price TYPE numeric(16,1)")
    database.wait_for_failure("has a new type")


@pytest.mark.slow
@pytest.mark.parametrize("encoding", ["json", "avro"])
def test_sink_names_a_dropped_column(service, database, lake, encoding):
    def warnings():
        database.command("status", "--wait")
        return [service.wait_until_caught_up("sinks", it.name)["status"]["warning"] for it in tables]

    database.sql(PLAIN.format("t") + ', (2, 2); ALTER TABLE t ADD "Note" text, ADD _offset int')
    database.capture("public.t", "--encoding", encoding)
    tables = lake.create(database.topic("t"), lake.mutable_formats(), mode="merge", partition_by="day")
    assert warnings() == [None, None]
    database.sql("ALTER TABLE t DROP v; UPDATE t SET _offset = 1 WHERE id = 2")
    assert all("no longer maintained: v." in it for it in warnings())
    service.restart()
    assert all("no longer maintained: v." in it for it in warnings())
    assert all(it.select("id", "v") == [(1, 1), (2, None)] for it in tables)
    database.command("snapshot", "--all")
    database.command("status", "--wait")
    assert all(it.select("id", "v") == [(1, None), (2, None)] for it in lake.caught_up(tables))
    tables = lake.create(database.topic("t"), [Delta(lake)], mode="merge", exclude=["v"])
    assert warnings() == [None] and "v" not in tables[0].read().column_names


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
@pytest.mark.parametrize("encoding", ["json", "avro"])
def test_merge_never_misreads_a_retyped_column(service, database, lake, encoding):
    # The old value, the new one, and whether the column holds it.
    cases = [
        ("'John'::bytea", "'John'::text", False),
        ("'abcd'::text", "'abcd'::bytea", False),
        ("'{abcd}'::text[]", "'{abcd}'::bytea[]", False),
        ("1::int", "'2020-01-02'::date", False),
        ("'x'::text", "'12.50'::numeric(5,2)", True),
        ("'x'::text", "'0.00000001'::numeric", True),
        ("'x'::text", "'2020-01-02'::date", True),
        ("now()::timestamp", "extract(epoch FROM now())::bigint", False),
        ("'(1,2)'::point", "'x'::text", False),
    ]
    # With Avro, the registry rejects most of the later changes.
    cases = {f"t{index}": (Delta(lake), *it) for index, it in enumerate(cases[:5] if encoding == "avro" else cases)}
    database.sql(
        ";".join(
            f"CREATE TABLE {name} AS SELECT 1 AS id, {it[1]} AS v; ALTER TABLE {name} ADD PRIMARY KEY (id)"
            for name, it in cases.items()
        )
    )
    database.capture(",".join(f"public.{it}" for it in cases), "--encoding", encoding, "--auto-snapshot")
    for name, (table, _, new, fits) in cases.items():
        lake.caught_up(lake.create(database.topic(name), [table], mode="merge"))
        database.sql(f"ALTER TABLE {name} ALTER v TYPE {new.split('::')[1]} USING {new}")
        database.command("status", "--wait")
        if fits:
            assert lake.caught_up([table])[0].select("id", "v") == database.sql(f"SELECT id, v::text FROM {name}")
        else:
            service.wait_for_state("sinks", table.name, "failed", "its type has changed")
    for name, hint in ("t0", "v=string"), ("t1", "v=binary"):
        [table] = lake.caught_up(lake.create(database.topic(name), [Delta(lake)], mode="merge", types=[hint]))
        assert table.select("id", "v") == database.sql(f"TABLE {name}")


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
