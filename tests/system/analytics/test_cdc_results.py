"""Lake tables, queries and views of a capture's topic equal the database, or something fails."""
import json
import re

import pyarrow.parquet
import pytest
from deltalake import DeltaTable
from waiting import wait_until

from system.analytics.captures import LARGE_TEXT, TYPES
from system.analytics.lake import UNCHANGED, Delta, Iceberg, change

pytestmark = pytest.mark.brokers("standalone")

PLAIN = "CREATE TABLE {0} (id int PRIMARY KEY, v int); INSERT INTO {0} VALUES (1, 1)"
PARTITIONED = "CREATE TABLE {0} (id serial PRIMARY KEY, v int DEFAULT 0) PARTITION BY LIST (id); CREATE TABLE {0}1 PARTITION OF {0} FOR VALUES IN (1); INSERT INTO {0} VALUES (1, 1)"
NEW_PARTITION = "CREATE TABLE {0}2 PARTITION OF {0} DEFAULT; INSERT INTO {0} VALUES (2, 2)"
# A table, its change, and the operations that follow the first snapshot.
UNLOGGED_CHANGES = {
    "renamed": (PLAIN, "ALTER TABLE {0} RENAME v TO w; INSERT INTO {0} VALUES (2, 2)", "crr"),
    "retyped": (PLAIN, "ALTER TABLE {0} ALTER v TYPE text", "r"),
    "rewritten": (PLAIN, "ALTER TABLE {0} ALTER v TYPE int USING v + 1", "r"),
    "rekeyed": (PLAIN, "ALTER TABLE {0} ALTER id TYPE int USING id + 1", "tr"),
    "defaulted": (PLAIN, "ALTER TABLE {0} ADD w int DEFAULT 1", "r"),
    "numbered": (PLAIN, "ALTER TABLE {0} ADD w serial", "r"),
    "readded": (PLAIN, "ALTER TABLE {0} DROP v, ADD v int", "r"),
    "backfilled": (PLAIN, "ALTER TABLE {0} ADD w int; UPDATE {0} SET w = 5; ALTER TABLE {0} RENAME w TO x", "ur"),
    "relabeled": (PLAIN + "; CREATE TYPE e AS ENUM ('a'); ALTER TABLE {0} ADD e e DEFAULT 'a'", "ALTER TYPE e RENAME VALUE 'a' TO 'b'", "r"),
    "attached": (PARTITIONED, "CREATE TABLE {0}2 (LIKE {0}); INSERT INTO {0}2 VALUES (2, 2); ALTER TABLE {0} ATTACH PARTITION {0}2 DEFAULT", "rr"),
    "inherited": (PARTITIONED, "ALTER TABLE {0} ADD w int DEFAULT 1", "r"),
    "dropped": (PARTITIONED, "DROP TABLE {0}1", "t"),
    "transient": (PARTITIONED, NEW_PARTITION + "; DROP TABLE {0}2", "ctr"),
    "clustered": (PLAIN, "CLUSTER {0} USING {0}_pkey", ""),
    "constrained": (PLAIN, "ALTER TABLE {0} ALTER v SET NOT NULL, ALTER v SET DEFAULT 3", ""),
    "extended": (PARTITIONED, NEW_PARTITION, "c"),
    "prepared": (PARTITIONED, "CREATE TABLE {0}2 (LIKE {0}); ALTER TABLE {0} ATTACH PARTITION {0}2 DEFAULT", ""),
    "emptied": (PARTITIONED, "TRUNCATE {0}", "t"),
}


@pytest.fixture(scope="module")
def service(new_service, lakehouse):
    service = new_service()
    service.environment |= lakehouse.client_environment()
    return service.start()


@pytest.mark.parametrize("is_paused", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_reads_a_table_again_after_a_change_that_is_not_logged(broker, database, is_paused):
    database.sql(";".join(it[0].format(name) for name, it in UNLOGGED_CHANGES.items()))
    database.capture(",".join(f"public.{it}" for it in UNLOGGED_CHANGES), "--encoding", "schemaless-json")
    if is_paused:
        database.command("pause")
        wait_until("the slot is free", lambda: database.sql("SELECT active FROM pg_replication_slots WHERE database = current_database()") == [(False,)])
    database.sql(";".join(it[1].format(name) for name, it in UNLOGGED_CHANGES.items()))
    if is_paused:
        database.command("resume")
    database.command("status", "--wait")
    events = {name: [json.loads(it.value()) for it in broker.consume(database.topic(name))] for name in UNLOGGED_CHANGES}
    assert {name: "".join(it["op"] for it in each[1:]) for name, each in events.items()} == {name: it[2] for name, it in UNLOGGED_CHANGES.items()}
    for name, each in events.items():
        rows = {}
        for event in each:
            rows = rows | {event["after"]["id"]: (event["after"],)} if event["after"] else {}
        assert list(rows.values()) == database.sql(f"SELECT to_json(t) FROM {name} t ORDER BY id")


@pytest.mark.parametrize("topic, says", [({"partitions": 2}, "several partitions"), pytest.param({"configs": {"cleanup.policy": "compact"}}, "is compacted", marks=pytest.mark.slow)])
def test_truncate_needs_a_topic_that_can_hold_it(broker, cli, database, topic, says):
    broker.topic(name=database.topic("t"), **topic)
    database.sql(PARTITIONED.format("t"))
    database.capture("public.t")
    cli.run("cdc", "snapshot", database.name, "--all", status=1, says=says)
    database.sql("TRUNCATE t1")
    database.wait_for_failure(says)
    database.command("alter", "--on-error", "skip")
    database.sql("TRUNCATE t; INSERT INTO t VALUES (1, 2)")
    database.wait(lambda status: status["records_rejected"] == 1 and "a partition was truncated" in str(status["source"]["warnings"]))
    database.command("pause")
    broker.delete_topic(database.topic("t"))
    broker.topic(name=database.topic("t"), configs={"cleanup.policy": "compact"})
    database.command("snapshot", "--all")
    database.command("resume")
    assert database.changes("t") == [("r", {"id": 1, "v": 2})]


@pytest.mark.parametrize("encoding", ["json", pytest.param("avro", marks=pytest.mark.slow)])
def test_value_that_equals_the_placeholder_is_merged(database, lake, encoding):
    database.sql(f"CREATE TABLE t (id int PRIMARY KEY, z text, large text, b bytea); INSERT INTO t VALUES (1, 'old', {LARGE_TEXT}, 'old')")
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
    database.capture("public.t", "--on-error", "skip")
    iceberg, delta, narrow = tables = [Iceberg(lake), Delta(lake), Delta(lake)]
    DeltaTable.create(narrow.location, pyarrow.schema({"id": pyarrow.int32(), "n": pyarrow.int32()}))
    lake.create(database.topic("t"), tables, mode="merge")
    check("INSERT INTO t VALUES (1, 1, 1.5)", *tables)
    check("ALTER TABLE t ALTER id TYPE bigint, ALTER n TYPE bigint; INSERT INTO t VALUES (5e12, 6e12, 2)", *tables)
    assert {pyarrow.parquet.read_schema(it).field("n").type for it in narrow.load().file_uris()} == {pyarrow.int64()}
    check("ALTER TABLE t ALTER price TYPE numeric(9,3), ALTER n TYPE text; INSERT INTO t VALUES (7, 'x', 0.125)", delta, narrow)
    service.wait_for_state("sinks", iceberg.name, "failed", "its type has changed")


@pytest.mark.parametrize("encoding", ["json", pytest.param("avro", marks=pytest.mark.slow)])
def test_latest_applies_truncate_and_reads_decimals(database, queries, views, encoding):
    database.sql("CREATE TABLE t (id int PRIMARY KEY, price numeric(6,2), rate numeric); INSERT INTO t SELECT generate_series(1, 50), 1.25, 0.5")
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
        assert queries.rows(f"SELECT {row}.rate, _value->'payload'->'after'->>'price' FROM {table}") == [["0.075", "gA=="]]
        database.cli.run("views", "export", views.create(sql=f"SELECT count(*) AS n FROM {table}"), "--flink", status=1, says="change events")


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


def test_new_publication_owner_is_harmless(database):
    database.sql(PLAIN.format("t"))
    database.capture("public.t")
    database.sql(f"ALTER PUBLICATION tailwater_{database.name} OWNER TO postgres; UPDATE t SET v = 2", role="postgres")
    database.command("resume")
    assert [op for op, _ in database.changes("t")] == ["r", "u"]


def test_failed_and_paused_captures_have_metrics(service, database):
    def exceed(size):
        found = re.findall(rf'job_source_\w+_bytes{{.*"{database.name}".* (\d+)', service.request("GET", "/metrics").body.decode())
        return len(found) == 2 and all(int(it) > size for it in found)

    database.sql("CREATE TABLE t (id serial PRIMARY KEY, n numeric)")
    database.capture("public.t")
    database.sql("INSERT INTO t (n) VALUES ('NaN')")
    database.wait_for_failure("column n")
    wait_until("the failed job has metrics", lambda: exceed(0))
    database.sql("INSERT INTO t SELECT FROM generate_series(1, 10000)")
    database.command("pause")
    wait_until("the paused job has current metrics", lambda: exceed(500_000))
