"""The PostgreSQL output stores the right row or rejects the record."""

import pytest

from system.analytics.captures import LARGE_TEXT
from system.analytics.lake import UNCHANGED
from system.analytics.pipelines import database_source, postgres_output, written

pytestmark = pytest.mark.slow
UNWRAP = ".value = .value.payload.after"


@pytest.fixture
def copy(pipelines, database):
    def start(columns, row, target=None, jq=".", **settings):
        database.sql(
            f"CREATE TABLE t ({columns}); CREATE TABLE copy ({target or columns}); INSERT INTO t VALUES ({row})"
        )
        if "PRIMARY KEY" not in columns:
            database.sql("ALTER TABLE t REPLICA IDENTITY FULL")
        return pipelines.create(
            source=database_source(database, "t", **settings),
            steps=[{"jq": jq}],
            output=postgres_output(database, "copy", mode="upsert"),
        )

    return start


def outcome(pipelines, name, count):
    return pipelines.wait(
        name, lambda it: it["state"] == "failed" or it["records_written"] + it["records_rejected"] >= count
    )


@pytest.mark.parametrize(
    "columns, row, target, jq, error",
    [
        ("id int", "1", "id int PRIMARY KEY", ".", "the same key"),
        ("id int", "1", "id int PRIMARY KEY", UNWRAP, "the same key"),
        ("id int PRIMARY KEY, e int", "1, 2", "id int, e int PRIMARY KEY", ".", "the same key"),
        ("id int, e int, PRIMARY KEY (id, e)", "1, 2", "id int PRIMARY KEY, e int", ".", "the same key"),
        # Its Base64 is 1234.
        ("id int PRIMARY KEY, p numeric(10, 2)", "1, -26588.24", None, UNWRAP, "decimals: string"),
        (
            "id int PRIMARY KEY, p numeric(10, 2)",
            "1, 1",
            "id int PRIMARY KEY, q text",
            ".value.payload.after |= {id, q: .p}",
            "decimals: string",
        ),
        ("id int PRIMARY KEY, b bit(8)", "1, '01000001'", "id int PRIMARY KEY, b text", ".", "`text_columns`"),
        ("id int PRIMARY KEY, p numeric(10, 2)", "1, 'NaN'", None, ".", "`text_columns`"),
    ],
)
def test_row_that_cannot_be_copied_is_an_error(pipelines, copy, columns, row, target, jq, error):
    assert error in str(outcome(pipelines, copy(columns, row, target, jq), 1)["error"])


@pytest.mark.parametrize(
    "columns, row, jq",
    [
        ("p numeric(10, 2), j jsonb", """-26588.24, '{"a": 1}'""", UNWRAP),
        (
            "a date[], b timestamp[], c timestamp, d timestamptz",
            "'{0044-03-15 BC, 0001-02-29 BC}', '{12000-01-01}', '0044-03-15 1:02 BC', '0044-03-15 BC'",
            ".",
        ),
    ],
)
def test_unwrapped_json_and_distant_dates_are_copied(pipelines, database, copy, columns, row, jq):
    written(pipelines, copy(f"id int PRIMARY KEY, {columns}", f"1, {row}", jq=jq, decimals="string"), 1)
    assert database.sql("SELECT copy::text FROM copy") == database.sql("SELECT t::text FROM t")


@pytest.mark.parametrize(
    "encoding, jq, error",
    [
        ("json", "del(.value.payload.after.n)", None),
        ("avro", "del(.value.after.n)", None),
        ("json", '.value.payload.after |= {id, z, other: .["größe"]}', "cannot tell"),
    ],
)
def test_placeholder_overwrites_no_value_after_a_step(pipelines, database, copy, encoding, jq, error):
    target = "id int PRIMARY KEY, größe text, gr_u00f6_u00dfe text, other text, z text"
    name = copy(
        "id int PRIMARY KEY, n int, z text, größe text",
        f"1, 1, '', {LARGE_TEXT}",
        target,
        jq,
        encoding=encoding,
        decimals="string",
    )
    written(pipelines, name, 1)
    database.sql(f"UPDATE t SET z = '{UNCHANGED}'")
    assert str(error) in str(outcome(pipelines, name, 2)["error"])
    assert database.sql("SELECT concat(copy.größe, gr_u00f6_u00dfe, other) = t.größe, copy.z = t.z FROM copy, t") == [
        (True, not error)
    ]


@pytest.mark.parametrize(
    "column, records, rejected, rows",
    [
        ("tsvector", [("a", {"v": "'"})], 1, []),
        ("regclass", [("a", {"v": "absent"}), ("a", {"v": "a.b.c"})], 2, []),
        (
            "int NOT NULL, found int",
            [("a", {"v": 1.0}), ("a", {"found": 2}), ("b", {"found": 2}), ("a", {"v": 1.5})],
            2,
            [("a", "1")],
        ),
        ("text", [("a", {"v": "old"}), ("a", {"id": "a", "v": UNCHANGED})], 1, [("a", "old")]),
        ("timestamp", [("a", {"v": "2026-01-01T12:00:00+05:00"})], 0, [("a", "2026-01-01 07:00:00")]),
        ("time", [("a", {"v": "12:00:00+00:00"}), ("b", {"v": "12:00:00-05:00"})], 1, [("a", "12:00:00")]),
        (
            "int",
            [("null", {"id": "null"}), ("null", None), ('"q"', {"v": 1}), ("q", {"v": 2}), ("k", {"id": "e"})],
            1,
            [('"q"', "1"), ("q", "2")],
        ),
    ],
)
def test_plain_values_are_stored_or_rejected(broker, pipelines, database, column, records, rejected, rows):
    database.sql(f"CREATE TABLE t (id text PRIMARY KEY, v {column})")
    broker.produce(topic := broker.topic(), records)
    status = outcome(
        pipelines,
        pipelines.create(
            source={"topics": [topic]}, output=postgres_output(database, "t", mode="upsert"), on_error="skip"
        ),
        len(records),
    )
    assert (status["error"], status["records_rejected"], database.sql("SELECT id, v::text FROM t ORDER BY id")) == (
        None,
        rejected,
        rows,
    )


def test_broken_trigger_is_retried_and_a_working_one_or_a_policy_rejects(broker, pipelines, database):
    database.sql("""CREATE TABLE t (n int); ALTER TABLE t ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY; CREATE POLICY p ON t USING (n <> 3);
        CREATE FUNCTION f() RETURNS trigger LANGUAGE plpgsql AS $$
            BEGIN PERFORM FROM later; ASSERT new.n <> 1; IF new.n = 2 THEN RAISE SQLSTATE 'U0001'; END IF; RETURN new; END $$;
        CREATE TRIGGER f BEFORE INSERT ON t FOR EACH ROW EXECUTE FUNCTION f()""")
    broker.produce(topic := broker.topic(), [{"n": n} for n in range(5)])
    name = pipelines.create(source={"topics": [topic]}, output=postgres_output(database, "t"), on_error="skip")
    pipelines.wait_for_state(name, "retrying", "later")
    database.sql("CREATE TABLE later ()")
    assert written(pipelines, name, 2)["records_rejected"] == 3


def test_deferrable_primary_key_is_rejected_at_creation(copy):
    with pytest.raises(AssertionError, match="NOT DEFERRABLE"):
        copy("id int PRIMARY KEY", "1", "id int PRIMARY KEY DEFERRABLE")
