"""Every reader of a capture's topics applies its markers, or skips them."""

import json
from datetime import date, datetime, time, timedelta
from decimal import Decimal

import duckdb
import pytest

from system.analytics.lake import Delta, Iceberg
from system.analytics.markers import CapturedTable
from system.analytics.pipelines import WebServer, postgres_output

pytestmark = pytest.mark.brokers("standalone")


@pytest.fixture(scope="module")
def broker(unstarted_broker, lakehouse):
    unstarted_broker.environment.update(lakehouse.client_environment())
    return unstarted_broker.start()


@pytest.fixture
def source(broker):
    table = CapturedTable(broker, id="int", name="text")
    table.alter()
    table.write("r", (1, "a"), (2, "b"), (3, "c"))
    return table


def select(source, *columns):
    names = ", ".join(f"payload.after.{name} AS {name}" for name in columns)
    return f"SELECT {names} FROM latest('{source.topic}')"


def test_latest_switches_to_a_reload_at_its_end(source, queries):
    sql = select(source, "id", "name") + " ORDER BY id"
    for abandoned in [(9, "abandoned"), (1, "new")]:
        source.mark("reload-start")
        source.write("r", abandoned)
        assert queries.rows(sql) == [[1, "a"], [2, "b"], [3, "c"]]
    source.write("c", (4, "d"))
    source.mark("reload-end")
    assert queries.rows(sql) == [[1, "new"], [4, "d"]]
    assert queries.column(f'SELECT count(*) FROM "{source.topic}"') == [6]


def test_latest_gives_old_rows_the_new_columns(source, queries):
    source.alter(
        {"id": "int", "title": "text", "price": "decimal"}, renamed={"name": "title"}, filled={"price": "BNI="}
    )
    sql = select(source, "id", "title", "price") + " WHERE payload.after.id < 3 ORDER BY id"
    assert [[n, title, float(price)] for n, title, price in queries.rows(sql)] == [[1, "a", 12.34], [2, "b", 12.34]]
    source.alter(dropped=["title"])
    source.write("u", (2, "again", "AQ=="))
    assert [[n, title, float(price)] for n, title, price in queries.rows(sql)] == [[1, None, 12.34], [2, "again", 0.01]]


def test_view_deletes_the_rows_that_a_reload_lacks(source, views):
    table = views.create(sql=select(source, "id", "name"))
    stream = views.create(sql=f'SELECT count(*) AS n FROM "{source.topic}"')
    source.mark("reload-start")
    source.write("r", (2, "new"), *((n, "x") for n in range(10, 500)))
    assert len(views.rows(table)) == 493

    views.request("POST", f"/{table}/resume").ok()
    source.mark("reload-end")
    assert sorted(views.rows(table)) == [[2, "new"], *([n, "x"] for n in range(10, 500))]
    assert views.rows(stream) == [[494]]

    source.alter(source.columns | {"unread": "int"}, filled={"unread": 1})
    assert views.caught_up(table)["warning"] is None
    source.alter({"id": "int", "title": "text"}, renamed={"name": "title"})
    views.wait(table, lambda status: "tailwater cdc snapshot" in (status["warning"] or ""))


def test_other_readers_skip_markers(source, lake, indexes, transforms, pipelines, cleanup):
    source.mark("reload-start")
    source.write("r", (1, "a"))
    source.mark("reload-end")

    for table in lake.caught_up(lake.create(source.topic, lake.formats())):
        assert table.column("_offset") == [1, 2, 3, 5]
    indexes.create(source.topic)
    assert indexes.catch_up(source.topic)["status"]["records_written"] == 4
    assert sorted(indexes.offsets(source.topic)) == [1, 2, 3, 5]

    transform = transforms.create(topic=source.topic, jq=".value = (.value.payload.after.id + 1)")
    assert transforms.values(transform) == [b"2", b"3", b"4", b"2"]
    assert "read again" in transforms.caught_up(transform)["warning"]

    server = WebServer(cleanup)
    pipeline = pipelines.create(source={"topics": [source.topic]}, output={"webhook": {"url": server.url}})
    pipelines.wait(pipeline, lambda status: status["records_written"] == 4 and "read again" in str(status["warning"]))
    assert [json.loads(body)["payload"]["after"]["id"] for body in server.accepted()] == [1, 2, 3, 1]


def test_postgres_output_is_never_emptied_by_a_reload(source, database, pipelines):
    database.sql("CREATE TABLE copy (id int PRIMARY KEY, name text)")
    output = postgres_output(database, "copy", mode="upsert")
    name = pipelines.create(source={"topics": [source.topic]}, output=output)
    source.mark("reload-start")
    source.write("r", (2, "new"))
    pipelines.wait(name, lambda status: status["records_written"] == 4)
    assert database.sql("SELECT * FROM copy ORDER BY id") == [(1, "a"), (2, "new"), (3, "c")]

    pipelines.request("POST", f"/{name}/resume").ok()
    source.write("r", (3, "c"))
    source.mark("reload-end")
    source.write("c", (4, "d"))
    pipelines.wait(name, lambda status: status["records_written"] == 6)
    assert database.sql("SELECT * FROM copy ORDER BY id") == [(2, "new"), (3, "c"), (4, "d")]
    assert database.sql("SELECT * FROM tailwater_reloads") == []


def value_columns(table):
    return [name for name in table.read().column_names if not name.startswith("_")]


@pytest.mark.parametrize(("key_type", "keys"), [("bigint", (1, 2**40)), ("text", ("1", "x"))])
def test_merge_replaces_its_table_at_the_end_of_a_reload(source, lake, key_type, keys):
    tables = lake.caught_up(lake.create(source.topic, lake.mutable_formats(), mode="merge"))
    source.mark("reload-start")
    source.write("r", (9, "abandoned"))
    source.mark("reload-start")
    source.columns = {"id": key_type, "title": "text"}
    source.write("r", (keys[0], "a"))
    for table in lake.caught_up(tables):
        assert table.select("id", "name") == [(1, "a"), (2, "b"), (3, "c")]
        lake.service.request("POST", f"/v1/sinks/{table.name}/resume").ok()

    source.write("r", (keys[1], "b"))
    source.mark("reload-end")
    source.write("u", (keys[0], "new"))
    late = lake.create(source.topic, lake.mutable_formats(), mode="merge")
    for table in lake.caught_up(tables + late):
        assert table.select("id", "title") == [(keys[0], "new"), (keys[1], "b")]
        assert value_columns(table) == ["id", "title"]

    source.mark("reload-start")
    source.mark("reload-end")
    assert [table.select("id") for table in lake.caught_up(tables)] == [[], []]


def test_merge_changes_columns_at_once(broker, lake):
    source = CapturedTable(broker, id="int", a="text", b="int", gone="text")
    source.alter()
    tables = lake.caught_up(lake.create(source.topic, lake.mutable_formats(), mode="merge"))
    assert [value_columns(table) for table in tables] == [["id", "a", "b", "gone"]] * 2

    source.write("c", (1, "x", 10, "old"))
    lake.caught_up(tables)
    source.write("c", (2, "y", 20, "old"))
    columns = {"id": "int", "b": "text", "a": "bigint", "gone": "boolean", "price": "decimal", "note": "text"}
    source.alter(columns, dropped=["gone"], renamed={"a": "b", "b": "a"}, filled={"gone": False, "price": "BNI="})
    rows = [(1, "x", 10, False, Decimal("12.34"), None), (2, "y", 20, False, Decimal("12.34"), None)]
    for table in lake.caught_up(tables):
        assert table.select(*columns) == rows
        assert lake.service.wait_until_caught_up("sinks", table.name)["status"]["warning"] is None

    source.write("u", (2, "z", 2**40, True, "AQ==", "n"))
    del columns["gone"]
    source.alter(columns | {"until": "timestamp"}, dropped=["gone"], filled={"until": 2**63 - 1})
    late = lake.create(source.topic, lake.mutable_formats(), mode="merge")
    for table in lake.caught_up(tables + late):
        assert value_columns(table) == [*columns, "until"]
        assert table.select(*columns) == [(1, "x", 10, Decimal("12.34"), None), (2, "z", 2**40, Decimal("0.01"), "n")]
        assert "until" in lake.service.wait_until_caught_up("sinks", table.name)["status"]["warning"]


def test_times_keep_their_types(broker, lake):
    moment, clock = datetime(1970, 1, 1, 0, 0, 1), time(0, 0, 1)
    cases = {
        "io.debezium.time.Timestamp": ("int64", 10**3, moment),
        "io.debezium.time.MicroTimestamp": ("int64", 10**6, moment),
        "io.debezium.time.NanoTimestamp": ("int64", 10**9, moment),
        "io.debezium.time.IsoTimestamp": ("string", "1970-01-01T00:00:01Z", moment),
        "org.apache.kafka.connect.data.Timestamp": ("int64", 10**3, moment),
        "io.debezium.time.ZonedTimestamp": ("string", "1970-01-01T00:00:01Z", datetime.fromisoformat(f"{moment}Z")),
        "io.debezium.time.IsoDate": ("string", "1970-01-02Z", date(1970, 1, 2)),
        "org.apache.kafka.connect.data.Date": ("int32", 1, date(1970, 1, 2)),
        "io.debezium.time.Time": ("int32", 10**3, clock),
        "io.debezium.time.MicroTime": ("int64", 10**6, clock),
        "io.debezium.time.NanoTime": ("int64", 10**9, clock),
        "io.debezium.time.IsoTime": ("string", "00:00:01.000000Z", clock),
        "org.apache.kafka.connect.data.Time": ("int32", 10**3, clock),
        "io.debezium.time.MicroDuration": ("int64", -90_000_000_001, "-25:00:00.000001"),
    }
    columns = {f"c{n}": {"type": of, "name": name} for n, (name, (of, _, _)) in enumerate(cases.items())}
    source = CapturedTable(broker, id="int", **columns, micros=columns["c13"], days=columns["c9"])
    source.write("r", (1, *(value for _, value, _ in cases.values()), 5, 86_400_000_000))
    iceberg, delta = lake.caught_up(
        lake.create(source.topic, [Iceberg(lake), Delta(lake)], mode="merge", types=["micros=long"])
    )

    # The types also survive a reload.
    source.mark("reload-start")
    source.write("r", (2, *(value for _, value, _ in cases.values()), 5, 86_400_000_000))
    source.mark("reload-end")
    lake.caught_up([iceberg, delta])

    expected = [value for _, _, value in cases.values()]
    assert iceberg.select(*columns, "micros", "days", "_overflow") == [
        (*expected, 5, None, '{"/days":"24:00:00.000000"}')
    ]
    as_text = ["00:00:01.000000" if value == clock else value for value in expected]
    assert delta.select(*columns, "micros", "days") == [(*as_text, 5, "24:00:00.000000")]
    assert duckdb.sql(f"SELECT DISTINCT c1, c9::time, c13::interval FROM '{delta.location}/*.parquet'").fetchall() == [
        (moment, clock, -timedelta(hours=25, microseconds=1))
    ]
