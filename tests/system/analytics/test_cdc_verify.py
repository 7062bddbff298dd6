"""`tailwater cdc verify`, against real databases."""

import json
import random
import re

import pytest

from system.analytics.captures import LARGE_TEXT
from system.analytics.mysql import MySql, MySqlDatabase, numbers

pytestmark = pytest.mark.brokers("standalone")


@pytest.fixture(scope="module", params=["mysql", "mariadb"])
def server(request):
    with MySql.ready(request.param) as server:
        yield server


@pytest.fixture
def mysql(server, service, cli, cleanup):
    return MySqlDatabase(server, service, cli, cleanup)


def verify(database, *arguments, **options):
    """Returns the counts that are not zero, by table."""
    output = database.cli.text("cdc", "verify", database.name, *arguments, "--format", "json", **options)
    counts = ("equal", "different", "missing", "extra", "unchecked")
    return {row["table"].split(".")[1]: {name: row[name] for name in counts if row[name]} for row in json.loads(output)}


@pytest.mark.parametrize("encoding", ["json", "avro"])
def test_finds_unlogged_writes_after_migrations_and_repairs_nothing(mysql, encoding):
    mysql.create_types()
    mysql.sql("CREATE TABLE t (id int PRIMARY KEY, a int, old int, at datetime, seen timestamp NULL)")
    mysql.sql(f"INSERT INTO t SELECT i, i, i, now(), now() FROM {numbers(5)}; CREATE TABLE bag SELECT a % 2 a FROM t")
    mysql.capture("*", "--encoding", encoding)
    mysql.insert_types()
    mysql.sql("ALTER TABLE t RENAME COLUMN a TO b, DROP old, ADD flag int DEFAULT 7, MODIFY at datetime(6)")
    mysql.sql("ALTER TABLE t MODIFY seen timestamp(6) NULL; DELETE FROM t WHERE id = 4; UPDATE bag SET a = 9 LIMIT 1")
    mysql.catch_up()
    assert verify(mysql) == {"bag": {"equal": 5}, "t": {"equal": 4}, "types": {"equal": 6}}

    mysql.sql(
        "SET sql_log_bin = 0; UPDATE t SET b = 1000 WHERE id = 1; UPDATE t SET id = 9 WHERE id = 2; DELETE FROM bag WHERE a = 1 LIMIT 1"
    )
    written = mysql.wait(bool)["records_written"]
    advice = f"tailwater cdc snapshot {mysql.name} {mysql.name}.bag {mysql.name}.t"
    assert verify(mysql, status=1, says=advice) == {
        "bag": {"equal": 4, "extra": 1},
        "t": {"equal": 2, "different": 1, "missing": 1, "extra": 1},
        "types": {"equal": 6},
    }
    assert mysql.wait(bool)["records_written"] == written

    mysql.cli.run(*advice.split()[1:])
    assert verify(mysql, mysql.names("t"), mysql.names("bag")) == {"bag": {"equal": 4}, "t": {"equal": 4}}
    assert "does not capture" in mysql.cli.text("cdc", "verify", mysql.name, "a.b", status=1, says="not be compared")


@pytest.mark.slow
def test_rows_that_change_meanwhile_are_no_difference(mysql):
    def transaction(_):
        row = random.randrange(3000)
        change = random.choice([f"REPLACE INTO t VALUES ({row}, rand() * 1e6)", f"DELETE FROM t WHERE id = {row}"])
        return f"{change}; DO SLEEP(0.02)"

    mysql.sql(f"CREATE TABLE t (id int PRIMARY KEY, n int) SELECT i id, i n FROM {numbers(3000)}")
    mysql.capture("t", "--encoding", "schemaless-json")
    count_queries = "SHOW GLOBAL STATUS LIKE 'Com_commit'"
    [(_, before)] = mysql.sql(count_queries)
    with mysql.writers(1, transaction):
        assert verify(mysql, "--rows-per-second", "500")["t"].keys() == {"equal", "unchecked"}
    [(_, after)] = mysql.sql(count_queries)
    assert int(after) - int(before) >= 5


def test_finds_rows_that_a_postgres_topic_lacks(broker, database):
    database.create_types()
    database.sql("CREATE TABLE t (id int PRIMARY KEY, n int, large text); CREATE TABLE bag (n int)")
    database.sql(
        f"INSERT INTO t SELECT i, i FROM generate_series(1, 1100) i; INSERT INTO t VALUES (0, 0, {LARGE_TEXT})"
    )
    database.sql("ALTER TABLE bag REPLICA IDENTITY FULL; INSERT INTO bag VALUES (1), (1)")
    database.capture("public.*")
    database.insert_types()
    database.sql("UPDATE t SET n = 5 WHERE id = 0; ALTER TABLE t ADD flag boolean DEFAULT true")
    database.catch_up()
    assert verify(database) == {"bag": {"equal": 2}, "t": {"equal": 1100, "unchecked": 1}, "types": {"equal": 6}}

    # A tombstone from another producer deletes a row in the topic.
    row = next(message for message in database.messages("t") if re.search(b'"id":7}', message.key() or b""))
    broker.produce(database.topic("t"), [(row.key(), None)])
    assert verify(database, "public.t", status=1, says="cdc snapshot") == {
        "t": {"equal": 1099, "missing": 1, "unchecked": 1}
    }


def test_dropped_table_is_an_error_only_if_it_is_named(database):
    database.sql("CREATE TABLE t (id int PRIMARY KEY); CREATE TABLE u (LIKE t INCLUDING ALL); INSERT INTO t VALUES (1)")
    database.capture("public.*")
    database.sql("DROP TABLE u")
    database.catch_up()

    assert verify(database) == {"t": {"equal": 1}}
    verify(database, "public.u", status=1, says="no such table")
