"""SQL and sinks with default settings on JSON whose shape changes. JSON_SEED and JSON_ROUNDS vary the generated records."""

import json
import os
import random
from datetime import UTC, date, datetime
from decimal import Decimal

import pyarrow.parquet
import pytest
from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroSerializer
from confluent_kafka.serialization import SerializationContext

from system.analytics.lake import Delta, Iceberg, Parquet

pytestmark = pytest.mark.brokers("standalone")

SEED, ROUNDS = int(os.environ.get("JSON_SEED", "1")), int(os.environ.get("JSON_ROUNDS", "3"))
SCALARS = [
    [0, -7, 2**31],
    [2**53 + 1, -(2**63)],
    [2**64],
    [0.1, -2.5, 1e300],
    [True, False],
    ["", "é", "10", "null", "[1]"],
    [None],
]


@pytest.fixture(scope="module")
def broker(unstarted_broker, lakehouse):
    unstarted_broker.environment.update(lakehouse.client_environment())
    return unstarted_broker.start()


@pytest.fixture
def topic_with(broker):
    """A function that returns a new topic with values that lie outside its sample."""

    def create(values, padding):
        topic = broker.topic()
        broker.produce(topic, [padding] * 100 + values + [padding] * 100)
        return topic

    return create


def shape(generator, depth=0):
    """Returns a function that generates values of one random type."""
    kind = generator.random()
    if depth == 3 or kind < 0.6:
        values = generator.choice(SCALARS)
        return lambda: generator.choice(values)
    if kind < 0.8:
        item = shape(generator, depth + 1)
        return lambda: [item() for _ in range(generator.randrange(3))]
    fields = {name: shape(generator, depth + 1) for name in generator.sample(["a", "b", "c/~", "d.e"], 2)}
    return lambda: {name: field() for name, field in fields.items() if generator.random() < 0.8}


def drifting_records(generator):
    fields = {}
    for number in range(600):
        if number % 40 == 0:
            fields[f"f{generator.choice('uvwxyz')}"] = shape(generator)
        yield {name: field() for name, field in fields.items() if generator.random() < 0.9}


def canonical(value):
    """Returns a value without null members, and with exact numbers that differ from booleans."""
    if isinstance(value, dict):
        return {name: canonical(member) for name, member in value.items() if member is not None}
    if isinstance(value, list):
        return [canonical(item) for item in value]
    return ("number", Decimal(str(value))) if type(value) in (int, float, Decimal) else value


def holds(cell, value):
    """Returns whether a sink's cell has a value. A text column has objects and arrays as JSON."""
    if isinstance(cell, str) and isinstance(value, dict | list):
        return canonical(json.loads(cell)) == canonical(value)
    if isinstance(cell, dict) and isinstance(value, dict):
        return all(holds(cell.get(name), value.get(name)) for name in {*cell, *value})
    if isinstance(cell, list) and isinstance(value, list):
        return len(cell) == len(value) and all(map(holds, cell, value))
    # A double holds 2**64 exactly, although its shortest digits differ.
    if (type(cell), type(value)) == (float, int):
        return cell == value
    # pyiceberg reads a null list of structs as an empty one.
    return canonical(cell) == canonical(value) or (cell, value) == ([], None)


def recovered(row):
    """Returns the value columns of a sink's row, with the values of `_overflow` put back."""
    root = {"": {name: cell for name, cell in row.items() if not name.startswith("_")}}
    for pointer, value in json.loads(row.get("_overflow") or "{}").items():
        parent, (*path, last) = root, [step.replace("~1", "/").replace("~0", "~") for step in pointer.split("/")]
        for step in path:
            parent = parent[int(step) if isinstance(parent, list) else step]
        parent[int(last) if isinstance(parent, list) else last] = value
    return root[""]


class ParquetReadByArrow(Parquet):
    """DuckDB's `union_by_name` fails an internal assertion on some nested columns that have grown, as with seed 109."""

    def read(self):
        return pyarrow.concat_tables(
            map(pyarrow.parquet.read_table, self.directory.glob("*.parquet")), promote_options="default"
        )


@pytest.mark.parametrize("seed", range(SEED, SEED + ROUNDS))
def test_every_generated_value_is_recovered(broker, queries, lake, seed):
    records, topic = list(drifting_records(random.Random(seed))), broker.topic()
    broker.produce(topic, records[:50])
    tables = lake.caught_up(lake.create(topic, [Iceberg(lake), Delta(lake), ParquetReadByArrow(lake)]))
    broker.produce(topic, records[50:])
    result = queries.query(f"SELECT * FROM {topic} ORDER BY _offset").ok()
    names = [column["name"] for column in result["columns"]]
    rows = [{name: cell for name, cell in zip(names, row) if not name.startswith("_")} for row in result["rows"]]
    assert canonical(rows) == canonical(records)
    for table in lake.caught_up(tables):
        for row, record in zip(table.rows(), records, strict=True):
            assert holds(recovered(row), record), (table.name, row, record)


def test_query_widens_a_type_that_the_sample_lacks(queries, topic_with):
    for sql, expected in [
        ("max(refund)", 100),
        ("sum(refund)", 109),
        ("count(*) FILTER (WHERE refund > 10)", 1),
        ("max(rare.code)", 7),
    ]:
        topic = topic_with([{"refund": 9}, {"refund": 100, "rare": {"code": 7}}], {"refund": None})
        assert queries.column(f"SELECT {sql} FROM {topic}") == [expected]
    columns = queries.service.request("GET", f"/v1/tables/{topic}").ok()["columns"]
    assert columns[:2] == [{"name": "refund", "type": "bigint"}, {"name": "rare", "type": "struct<code bigint>"}]


def test_query_keeps_rare_fields(queries, topic_with):
    topic = topic_with([{"user": {"id": 1, "role": "admin"}, "extra": 2.5}], {"user": {"id": 0}})
    assert queries.rows(f"SELECT * FROM {topic}")[100][:2] == [{"id": 1, "role": "admin"}, 2.5]


@pytest.mark.parametrize(
    "condition",
    ["WHERE id IN (SELECT id FROM {})", "WHERE EXISTS (SELECT 1 FROM {} WHERE id = v.id)", "NATURAL JOIN {}"],
)
def test_rare_field_is_not_mistaken_for_a_column_of_another_table(queries, topic_with, condition):
    topic = topic_with([{"id": 2}], {"n": 0})
    assert queries.column(f"SELECT v.id FROM (VALUES (1), (2)) v(id) {condition.format(topic)}") == [2]


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT n / 2 FROM {} LIMIT 1",
        "SELECT max(s.m / 2) FROM {} WHERE _offset < 5",
        "SELECT max(n / 2) FROM {}",
        "SELECT total / 2 FROM (SELECT max(n) AS total FROM (SELECT n FROM {} LIMIT 1) a) b",
    ],
)
def test_fraction_in_an_unread_record_stops_division_from_rounding(broker, queries, topic_with, sql):
    whole = {"n": 1, "s": {"m": 1}}
    topic = topic_with([], whole)
    assert queries.column(sql.format(topic)) == [0]
    broker.produce(topic, [{"n": 0.5, "s": {"m": 0.5}}] + [whole] * 100)
    assert queries.column(sql.format(topic)) == [0.5]


def test_other_divisions_do_not_examine_the_topic(queries, topic_with):
    topic = topic_with([{"n": 0.5}], {"n": 1})
    queries.rows(f"SELECT n::bigint / 2, n / 2.0, trunc(n / 2.0), _offset / 2 FROM {topic} LIMIT 1")
    assert queries.rows(f"DESCRIBE {topic}")[0][:2] == ["n", "bigint"]


def test_bare_name_can_mean_a_rare_field(queries, topic_with):
    grouped, joined = (topic_with([{"id": 2, "n": 0}], {"n": 0}) for _ in range(2))
    assert queries.rows(f"SELECT n AS id, count(*) FROM {grouped} GROUP BY id, n ORDER BY 2") == [[0, 1], [0, 200]]
    queries.query(f"SELECT count(id) FROM (VALUES (1)) v(id), {joined}").rejected(40010, "mbiguous")
    assert queries.rows(f"SELECT _partition AS p, count(*) FROM {topic_with(['not JSON'], {'n': 0})} GROUP BY p") == [
        [0, 201]
    ]


def test_skipped_records_do_not_depend_on_the_selected_columns(queries, topic_with):
    topic = topic_with(["not JSON"], {"n": 0})
    assert [queries.column(f"SELECT count({it}) FROM {topic}", skip_invalid=True) for it in "*n"] == [[200], [200]]


def test_numbers_and_strings_are_not_compared_as_text(queries, topic_with):
    topic = topic_with([{"n": "9"}], {"n": 10})
    for sql in ("SELECT max(n) FROM {}", "SELECT n FROM {} ORDER BY n"):
        queries.query(sql.format(topic)).rejected(40010, "JSON values have no order")
    assert queries.rows(f"SELECT max(n::int), count(*) FILTER (WHERE n > 9) FROM {topic}") == [[10, 200]]


def test_query_that_has_sent_rows_fails_and_the_next_succeeds(queries, topic_with):
    topic = topic_with([{"n": 1}] * 9000 + [{"n": 1.5}], {"n": 1})
    sql = f"SELECT n, repeat('x', 4000) FROM {topic}"
    assert list(queries.events(sql))[-1]["error"]["error_code"] == 40910
    assert list(queries.events(sql))[-1]["done"]["rows"] == 9201


def test_lists_can_be_indexed_and_unnested(broker, queries):
    topic = broker.topic()
    broker.produce(
        topic,
        [{"id": 1, "tags": ["a", "b"], "post": {"hashtags": [{"text": "x"}, {"text": "y"}]}}, {"id": 2, "tags": []}],
    )
    assert queries.column(f"SELECT post.hashtags[1].text FROM {topic}") == ["x", None]
    assert queries.rows(f"SELECT id, unnest FROM {topic}, unnest(tags)") == [[1, "a"], [1, "b"]]
    assert queries.rows(f"SELECT id, tag FROM {topic} t LEFT JOIN unnest(t.tags) AS u(tag) ON true ORDER BY 1, 2") == [
        [1, "a"],
        [1, "b"],
        [2, None],
    ]
    assert queries.column(f"SELECT h.text FROM {topic} CROSS JOIN unnest(post.hashtags) h") == ["x", "y"]


def test_text_keeps_its_utc_offset_where_a_time_is_needed(broker, queries):
    topic = broker.topic()
    broker.produce(topic, [{"at": "2024-03-01T23:00:00-05:00", "n": "1.5"}])
    conditions = [
        "extract(epoch FROM at) = 1709352000",
        "date_trunc('day', at) = date '2024-03-02'",
        "at + interval '1 hour' = timestamptz '2024-03-02 05:00Z'",
        "at > date '2024-03-02'",
        "at = timestamp '2024-03-02 04:00'",
        "at = ANY(ARRAY[timestamp '2024-03-02 04:00'])",
        "timestamp '2024-03-02 04:00' = ANY(ARRAY[at])",
        "'2024-03-01 23:00-05' = ANY(ARRAY[timestamp '2024-03-01 23:00'])",
        f"(SELECT max(at) FROM {topic}) - timestamp '2024-03-02' = interval '4 hours'",
    ]
    assert queries.rows(f"SELECT {', '.join(conditions)} FROM {topic}") == [[True] * len(conditions)]
    assert queries.column(f"SELECT sum(n) + avg(n) = 3 FROM {topic}") == [True]


def write_in_turn(broker, lake, values, **settings):
    """Sinks each value in a commit of its own, in all formats."""
    topic = broker.topic()
    tables = lake.create(topic, lake.formats(), **settings)
    for value in values:
        broker.produce(topic, [value(topic) if callable(value) else value])
        lake.caught_up(tables)
    return tables


def test_sink_keeps_one_usable_column(broker, service, lake):
    values = [{"price": 10, "tags": [], "userid": 1}, {"price": 10.5, "tags": [3], "userId": 2}, {"price": "free"}]
    for table in write_in_turn(broker, lake, values):
        assert [table.column(name) for name in ("price", "userid", "_overflow")] == [
            [10, 10.5, None],
            [1, 2, None],
            ['{"/tags":[]}', None, '{"/price":"free"}'],
        ]
        assert table.column("tags")[1] == [3]
        assert service.request("GET", f"/v1/sinks/{table.name}").ok()["status"]["records_overflowed"] == 2


def test_sink_widens_an_avro_int(broker, service, lake):
    def avro(kind, number):
        serializer = AvroSerializer(
            SchemaRegistryClient({"url": service.registry}),
            json.dumps({"type": "record", "name": "R", "fields": [{"name": "n", "type": kind}]}),
        )
        return lambda topic: serializer({"n": number}, SerializationContext(topic, "value"))

    for table in write_in_turn(broker, lake, [avro("int", 1), avro("long", 2**40)]):
        assert table.column("n") == [1, 2**40]


def test_map_with_changing_keys_leaves_columns_for_others(broker, lake):
    topic = broker.topic()
    tables = lake.create(topic, [Parquet(lake)])
    broker.produce(topic, [{"seen": {f"user{n}": n}} for n in range(1500)] + [{"late": "x"}])
    rows = lake.caught_up(tables)[0].rows()
    assert rows[-1]["late"] == "x"
    assert all(holds(recovered(row), {"seen": {f"user{n}": n}}) for n, row in enumerate(rows[:-1]))


def test_sink_applies_hints_exclusions_and_decoded_keys(broker, lake):
    value = {"price": 1.5, "user": {"born": "2000-01-02", "password": "secret"}}
    for table in write_in_turn(
        broker,
        lake,
        [("é", value)],
        types=["price=decimal(6,2)", "user.born=date"],
        exclude=["user.password"],
        decode_keys=True,
    ):
        [row] = table.rows()
        assert (row["price"], row["user"], row["_key"], row["_raw_key"]) == (
            Decimal("1.50"),
            {"born": date(2000, 1, 2)},
            "é",
            "é".encode(),
        )
        assert "secret" not in str(row)


def test_sink_partitions_by_event_time_and_a_value(broker, lake):
    moment = datetime(2024, 2, 29, 23, tzinfo=UTC)
    times = ["2024-03-01T01:00:00+02:00", int(moment.timestamp()), int(moment.timestamp() * 1000)]
    iceberg, delta, parquet = tables = write_in_turn(
        broker, lake, [{"event": {"at": at}, "region": "eu"} for at in times], partition_by="day(event.at),region"
    )
    assert all(table.column("event") == [{"at": moment}] * 3 for table in tables)
    assert [str(field.transform) for field in iceberg.load().spec().fields] == ["day", "identity"]
    assert all(len(list(table.directory.glob("*=2024-02-29/region=eu/*.parquet"))) == 3 for table in (delta, parquet))


def test_sink_does_not_guess_an_implausible_unit_of_time(broker, lake):
    value = {"guessed": 31_536_000_000, "named": 31_536_000_000}
    for table in write_in_turn(broker, lake, [value], types=["guessed=timestamp", "named=timestamp(ms)"]):
        assert [table.column(name)[0] for name in (*value, "_overflow")] == [
            None,
            datetime(1971, 1, 1, tzinfo=UTC),
            '{"/guessed":31536000000}',
        ]


def test_sink_keeps_a_time_whose_unit_is_uncertain(broker, lake):
    value = {"born": 864_000_000, "seen": int(datetime.now(UTC).timestamp())}
    for table in write_in_turn(broker, lake, [value], types=["born=timestamp", "seen=timestamp"]):
        assert table.column("_overflow") == ['{"/born":864000000}']


def test_unit_of_time_applies_to_a_column_in_another_case(broker, lake):
    for table in write_in_turn(
        broker,
        lake,
        [{"born": 864_000_000}, {"Born": 864_000_000}],
        types=["Born=timestamp(ms)"],
        partition_by="day(born)",
    ):
        assert table.column("born") == [datetime(1970, 1, 11, tzinfo=UTC)] * 2


def test_one_sink_reads_several_topics(broker, lake):
    for name in ("eu-orders", "refunds", "ignored"):
        broker.produce(broker.topic(name=name), [{"source": name}])
    tables = lake.caught_up(lake.create("refunds,*-orders", lake.formats()))
    lake.delete(tables)
    broker.produce(broker.topic(name="us-orders"), [{"source": "us-orders"}])
    for table in lake.caught_up(lake.create("refunds,*-orders", tables)):
        assert sorted(zip(table.column("_topic"), table.column("source"))) == [
            (name, name) for name in ("eu-orders", "refunds", "us-orders")
        ]


def test_topics_of_one_sink_share_their_column_types(broker, lake):
    values = [1, 2**53 + 1, True, {"x": 1}]
    for number, value in enumerate(values):
        broker.produce(broker.topic(name=f"shared-{number}"), [{"a": value}])
    for table in lake.caught_up(lake.create("shared-*", lake.formats())):
        rows = sorted(table.rows(), key=lambda row: row["_topic"])
        assert all(holds(recovered(row), {"a": value}) for row, value in zip(rows, values, strict=True)), rows


def test_sink_keeps_the_original_of_a_value_that_its_column_changes(broker, lake):
    changed = ['{"x":1234567890123456.78}', '{"at":20240301}', '{"at":"2024-03-01T00:00:00.123456789Z"}', '{"s":1}']
    topic, exact = broker.topic(), '{"x":0.10000000000000001,"at":"20240301T100000Z","s":"1","j":"1"}'
    broker.produce(topic, [exact, *changed])
    [table] = lake.caught_up(lake.create(topic, [Parquet(lake)], types=["at=timestamp", "j=json"]))
    assert table.column("_overflow") == [None, *(text.replace('{"', '{"/') for text in changed)]
    assert (table.column("x")[:2], table.column("j")[0]) == ([0.1, 1234567890123456.8], '"1"')


def test_query_does_not_compare_large_integers_as_doubles(queries, topic_with):
    assert queries.column(f"SELECT count(*) FROM {topic_with([{'n': 0.5}], {'n': 2**53})} WHERE n = {2**53 + 1}") == [0]


def test_sink_of_several_topics_reports_those_that_vanish(broker, service, lake):
    def warns(table, text):
        service.wait_for_job("sinks", table.name, lambda job: text in (job["status"]["warning"] or ""))

    for name in ("gone", "renewed", "kept"):
        broker.produce(broker.topic(name=name), [{"n": 1}])
    tables = [
        lake.caught_up(lake.create(topics, [Parquet(lake)]))[0]
        for topics in ("gon*", "renew*", "renewed,kept", "kep.*")
    ]
    for table in tables:
        service.request("POST", f"/v1/sinks/{table.name}/pause").ok()
    for name in ("gone", "renewed"):
        broker.cli.run("topics", "delete", name, "--execute")
    broker.topic(name="renewed")
    for table in tables:
        service.request("POST", f"/v1/sinks/{table.name}/resume").ok()
    warns(tables[0], "gone was deleted")
    warns(tables[1], "renewed was recreated")
    service.wait_for_state("sinks", tables[2].name, "failed", "create a new one")
    warns(tables[3], "no topic matches")


def test_sink_excludes_fields_beside_an_unpaired_surrogate(broker, lake):
    topic = broker.topic()
    broker.produce(topic, [{"n": 1}, r'{"cut":"\ud83d","\ud83d":1,"users":[{"p\u0069n":"secret"}]}'])
    rows = lake.caught_up(lake.create(topic, [Parquet(lake)], exclude=["users.pin"]))[0].rows()
    assert len(rows) == 2 and "ud83d" in str(rows) and "secret" not in str(rows)


def test_many_matching_topics_do_not_keep_another_out_of_a_sink(broker, lake):
    for number in range(101):
        broker.topic(name=f"tenant-a-{number}")
    tables = lake.create("tenant-*", [Parquet(lake)])
    broker.produce(broker.topic(name="tenant-b"), [{"n": 1}])
    assert lake.caught_up(tables)[0].column("_topic") == ["tenant-b"]


def test_fields_and_lists_of_a_mixed_column_are_not_silently_null(queries, topic_with):
    topic = topic_with([{"o": {"userId": 1}, "k": ["a", "b"]}], {"o": "x", "k": "c"})
    queries.query(f"SELECT count(o.userId) FROM {topic}").rejected(42210, "double quotes")
    assert queries.column(f"SELECT item FROM {topic}, unnest(TRY_CAST(k AS text[])) item") == ["a", "b"]


@pytest.mark.parametrize(("usual", "columns"), [({}, "*"), ({"n": 0}, "* EXCLUDE (n)")])
def test_wildcard_finds_a_field_where_it_selects_no_other(queries, topic_with, usual, columns):
    assert queries.rows(f"SELECT {columns} FROM {topic_with([{'id': 7}], usual)}")[100][0] == 7


def test_sink_reports_settings_that_match_nothing(broker, service, lake):
    topic = broker.topic()
    broker.produce(topic, [{"at": "Sunday", "users": [{"pin": 1}]}])
    for settings, says in [
        ({"exclude": ["users.pin", "pasword"]}, "records: pasword"),
        ({"partition_by": "day(at)"}, "null partition"),
    ]:
        [table] = lake.caught_up(lake.create(topic, [Parquet(lake)], **settings))
        assert says in service.request("GET", f"/v1/sinks/{table.name}").ok()["status"]["warning"]
    with pytest.raises(AssertionError, match="without list indexes"):
        lake.create(topic, [Parquet(lake)], exclude=["users[].pin"])
