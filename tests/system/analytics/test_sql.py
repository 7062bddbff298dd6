"""SQL over HTTP: results, formats, pushdown and visibility."""

import base64
import csv
import http.client
import io
import json
import time

import pyarrow.parquet
import pytest

from system.analytics.queries import ENDLESS
from system.harness.waiting import wait_until

pytestmark = pytest.mark.brokers("standalone", "kafka")


LARGE = 24_000


@pytest.fixture(scope="module")
def broker(unstarted_broker):
    if unstarted_broker.is_tailwater:
        unstarted_broker.node.flags += [
            f"--remote-storage=file://{unstarted_broker.work}/bucket",
            "--remote-task-interval=200ms",
            "--remote-roll-interval=1s",
        ]
    return unstarted_broker.start()


@pytest.fixture(scope="module", autouse=True)
def topics(broker):
    broker.topic(3, name="orders")
    for partition in range(3):
        broker.produce(
            "orders",
            [{"item": "ab"[n % 2], "price": n, "to": {"city": "Oslo"}} for n in range(10)],
            partition=partition,
        )
    broker.produce(broker.topic(name="large"), [{"n": n} for n in range(LARGE)])


def assert_reads(queries, sql, rows, records):
    result = queries.query(sql).ok()
    assert (len(result["rows"]), result["statistics"]["records_read"]) == (rows, records), sql


def test_aggregates_bare_sql(service):
    sql = b"SELECT item, count(*) n, avg(price) mean FROM orders WHERE _timestamp > now() - interval '1 hour' GROUP BY item ORDER BY item;"
    result = service.request("POST", "/v1/query", sql).ok()
    assert result["rows"] == [["a", 15, 4], ["b", 15, 5]]
    assert [(one["name"], one["type"]) for one in result["columns"]] == [
        ("item", "text"),
        ("n", "bigint"),
        ("mean", "numeric"),
    ]


def test_reads_nested_fields_and_json(queries):
    sql = """SELECT "to".city || '!', _value->'to', (_value->>'price')::int FROM orders WHERE _value->>'item' = 'b' LIMIT 1"""
    assert queries.rows(sql) == [["Oslo!", {"city": "Oslo"}, 1]]


def test_lists_and_describes_tables(broker, service, queries):
    broker.topic(name="Web.page-views")
    names = service.request("GET", "/v1/tables").ok()
    assert {"orders", "Web.page-views"} <= set(names) and "_schemas" not in names, names
    assert sorted(row[2] for row in queries.rows("SHOW TABLES") if row[1] == "public") == names
    assert queries.rows('SELECT * FROM "Web.page-views"') == []
    columns = [one["name"] for one in service.request("GET", "/v1/tables/orders").ok()["columns"]]
    assert columns == ["item", "price", "to", "_partition", "_offset", "_timestamp", "_key", "_headers", "_value"]
    assert [row[0] for row in queries.rows("DESCRIBE orders")] == columns
    assert queries.column("SELECT column_name FROM information_schema.columns WHERE table_name = 'orders'") == columns
    service.request("GET", "/v1/tables/missing").rejected(40401)


def test_writes_csv_and_parquet_with_and_without_events(queries):
    sql = 'SELECT a.price, b.price, a."to" FROM orders a JOIN orders b USING (_partition, _offset) WHERE a._partition = 0 AND a.price = 3'
    files = {name: queries.query(sql, format=name).body for name in ("csv", "parquet")}
    assert list(csv.reader(io.StringIO(files["csv"].decode()))) == [
        ["price", "price_2", "to"],
        ["3", "3", '{"city":"Oslo"}'],
    ]
    assert pyarrow.parquet.read_table(io.BytesIO(files["parquet"])).to_pylist() == [
        {"price": 3, "price_2": 3, "to": {"city": "Oslo"}}
    ]
    for name, file in files.items():
        events = list(queries.events(sql, format=name))
        assert b"".join(base64.b64decode(event.get("data", "")) for event in events) == file
        assert events[-1]["done"]["rows"] == 1
    assert queries.query("SELECT item FROM orders LIMIT 0", format="csv").body == b"item\n"


def test_reports_progress(queries):
    assert any("progress" in event for event in queries.events(ENDLESS))


def test_parallel_scan_returns_each_record_once(queries):
    result = queries.query("SELECT n FROM large").ok()
    assert sorted(n for (n,) in result["rows"]) == list(range(LARGE))
    assert {result["statistics"][name] for name in ("rows", "records_read", "offsets_read", "offsets_total")} == {LARGE}


def test_pushes_down_partition_offset_limit_and_projection(queries):
    for condition, rows, records in [
        ("_partition = 1", 10, 10),
        ("_partition NOT IN (1, 7)", 20, 20),
        ("_partition = '1'", 10, 10),
        ("_timestamp::date > '2999-01-01'", 0, 0),
        ("_partition = 7", 0, 0),
        ("_offset BETWEEN 2 AND 4", 9, 9),
        ("8 < _offset", 3, 3),
        ("_offset IN (1, 2, 3, 5)", 12, 15),
        ("_offset > 7.5", 6, 30),
        ("_offset = 1 OR price = 8", 6, 30),
        ("_partition = 2 AND _offset >= 5 LIMIT 2", 2, 2),
        ("true LIMIT 12", 12, 12),
    ]:
        assert_reads(queries, f"SELECT price FROM orders WHERE {condition}", rows, records)
    assert "topic=orders, columns=[price]," in queries.rows("EXPLAIN SELECT sum(price) FROM orders")[-1][1]


def test_time_bounds_are_correct_with_unordered_timestamps(broker, queries):
    topic, now = broker.topic(), int(time.time() * 1000)
    for hours_ago, count in [(5, 100), (0, 3), (4, 2), (0, 1)]:
        broker.produce(topic, [{"n": 1}] * count, timestamp=now - hours_ago * 3_600_000)
    for condition, rows, records in [
        ("> now() - interval '1 hour'", 4, 6),
        (f">= to_timestamp_millis({now})", 4, 6),
        (f"> to_timestamp_millis({now})", 0, 0),
        (time.strftime(">= '%F %T'", time.gmtime(now // 1000)), 4, 6),
        ("< now() - interval '1 hour'", 102, 106),
    ]:
        assert_reads(queries, f"SELECT n FROM {topic} WHERE _timestamp {condition}", rows, records)


def test_latest_has_the_current_value_of_each_key(broker, queries):
    topic = broker.topic(2)
    broker.produce(topic, [("moved", {"n": 0})], partition=1, timestamp=int(time.time() * 1000) - 5000)
    broker.produce(
        topic,
        [("a", {"n": 1}), ("b", {"n": 2}), ("a", {"n": 3}), ("b", None), ("moved", {"n": 4}), (None, {"n": 5})],
        partition=0,
    )
    assert queries.rows(f"SELECT _key, n FROM latest('{topic}')") == [["a", 3], ["moved", 4]]
    assert queries.rows(f"SELECT n FROM latest('{topic}') WHERE _offset < 2") == []
    queries.query("SELECT * FROM latest('missing')").rejected(40401)


def test_hides_aborted_and_open_transactions(broker, queries):
    topic = broker.topic()
    producer = broker.producer({"transactional.id": topic})
    producer.init_transactions(60)
    producer.list_topics(topic, timeout=60)
    for n, end in enumerate(
        [producer.abort_transaction, producer.commit_transaction, producer.abort_transaction, producer.flush]
    ):
        producer.begin_transaction()
        producer.produce(topic, json.dumps({"n": n}), "key")
        producer.flush(60)
        end(60)
    for source in (topic, f"{topic} LIMIT 1", f"latest('{topic}')"):
        assert queries.column(f"SELECT n FROM {source}") == [1]
    assert queries.column(f"SELECT count(*) FROM {topic}") == [1]


def paused_scan(broker, queries):
    """Starts a query whose result exceeds all buffers long before it reads the second partition."""
    topic = broker.topic(2)
    broker.produce(topic, [{"n": 1}] * 9000, partition=0)
    broker.produce(topic, [{"n": 1}], partition=1)
    return topic, queries.events(f"SELECT n, repeat('x', 3000) FROM {topic}")


def test_ignores_records_produced_after_the_start(broker, queries):
    topic, events = paused_scan(broker, queries)
    broker.produce(topic, [{"n": 2}], partition=1)
    assert list(events)[-1]["done"]["rows"] == 9001


def test_fails_if_records_are_deleted_during_the_scan(broker, queries):
    topic, events = paused_scan(broker, queries)
    broker.delete_records(topic, 1, partition=1)
    assert "deleted before they were read" in list(events)[-1]["error"]["message"]


def test_invalid_record_fails_the_query_unless_skipped(broker, queries):
    topic = broker.topic()
    broker.produce(topic, [{"n": 1}] * 300 + ["{broken"] + [{"n": 1}] * 300)
    queries.query(f"SELECT sum(n) FROM {topic}").rejected(42211, "partition 0, offset 300")
    result = queries.query(f"SELECT sum(n) FROM {topic}", skip_invalid=True).ok()
    assert (result["rows"], result["statistics"]["records_skipped"]) == ([[600]], 1)
    assert queries.column(f"SELECT _value FROM {topic} WHERE _offset = 300") == ["{broken"]


def test_late_error_does_not_look_like_success(queries):
    sql = "SELECT value, 1 / (20000 - value) FROM range(30000)"
    for name in ("json", "csv"):
        response = queries.open(sql, format=name)
        with pytest.raises(http.client.IncompleteRead) as raised:
            response.read()
        assert b"division by zero" in raised.value.partial
    assert list(queries.events(sql, format="parquet"))[-1]["error"]["error_code"] == 42210


@pytest.mark.parametrize(
    ("sql", "code", "line", "column"),
    [
        ("SELEC 1", 40010, 1, 1),
        ("SELECT item\nFROM orders WHERE )", 40010, 2, 19),
        ("SELECT 1 +", 40010, 1, 11),
        ("SELECT 'é', 'open", 40010, 1, 13),
        ("SELECT prize FROM orders", 40010, 1, 8),
        ("SELECT item FROM orders WHERE prize > 1", 40010, 1, 31),
        ("SELECT nothing(1)", 40010, 1, 8),
        ("SELECT 1 + 1, sum(_timestamp) FROM orders", 40010, 1, 15),
        ("SELECT 1 FROM orders WHERE _offset > 0 AND _timestamp > 17", 40010, 1, 44),
        ("SELECT 1; SELECT 2", 40010, 1, 11),
        ("SELECT * FROM missing", 40401, 1, 15),
    ],
)
def test_invalid_sql_has_a_position(queries, sql, code, line, column):
    response = queries.query(sql)
    response.rejected(code, f"line {line}, column {column}")
    assert response.json["position"] == {"line": line, "column": column}


@pytest.mark.brokers("standalone")
def test_joins_tiered_data(broker, cli, queries):
    topic = broker.topic(configs={"remote.storage.enable": "true", "local.retention.ms": "1"})
    broker.produce(topic, [{"item": "a", "label": "apple"}, {"item": "b", "label": "bean"}])
    wait_until("no record is local", lambda: cli.rows("topics", "describe", topic)[0].get("local_start_offset") == 2)
    sql = f"SELECT label, sum(price) FROM orders JOIN {topic} t USING (item) WHERE t._timestamp > now() - interval '1 hour' GROUP BY 1 ORDER BY 1"
    assert queries.rows(sql) == [["apple", 60], ["bean", 75]]


@pytest.mark.slow
def test_silent_query_outlives_the_idle_timeout(service):
    connection = http.client.HTTPConnection(service.url.removeprefix("http://"), timeout=300)
    connection.request("POST", "/v1/query", json.dumps({"sql": ENDLESS, "format": "csv", "timeout_ms": 170_000}))
    with pytest.raises(http.client.IncompleteRead) as raised:
        connection.getresponse().read()
    assert b"time limit" in raised.value.partial
