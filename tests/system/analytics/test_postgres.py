"""The PostgreSQL protocol with psql, psycopg, JDBC and raw sockets."""

import datetime
import re
import socket
import struct
import subprocess
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal
from pathlib import Path

import psycopg
import pytest
from psycopg import errors

from system.analytics.queries import ENDLESS
from system.harness import installation

pytestmark = pytest.mark.brokers("standalone", "kafka")


STARTUP = struct.pack(">ii", 16, 3 << 16) + b"user\0a\0\0"


def message(tag, body=b""):
    return tag + struct.pack(">i", len(body) + 4) + body


class Postgres:
    """Clients of the PostgreSQL listener, whose connections are closed at the end of the test."""

    def __init__(self, service, cleanup):
        self.service, self.cleanup = service, cleanup
        self.url = f"postgresql://127.0.0.1:{service.postgres_port}/tailwater"

    def connect(self, autocommit=True, **options):
        return self.cleanup.enter_context(psycopg.connect(self.url, autocommit=autocommit, **options))

    def psql(self, command):
        done = subprocess.run(["psql", "-XAt", self.url, "-c", command], capture_output=True, text=True, timeout=120)
        assert (done.returncode, done.stderr) == (0, "")
        return done.stdout

    def send(self, data):
        peer = self.cleanup.enter_context(
            socket.create_connection(("127.0.0.1", self.service.postgres_port), timeout=60)
        )
        peer.sendall(data)
        return peer

    def exchange(self, *messages):
        """Returns all that the server sends in a session with these messages."""
        return self.send(STARTUP + b"".join(messages) + message(b"S") + message(b"X")).makefile("rb").read()


@pytest.fixture
def postgres(service, cleanup):
    return Postgres(service, cleanup)


@pytest.fixture(scope="module", autouse=True)
def topics(broker):
    orders = [
        {"id": n, "item": item, "price": n + 0.5, "tags": ["new"], "address": {"city": "Oslo"}}
        for n, item in enumerate("aab", 1)
    ]
    broker.produce(broker.topic(name="orders"), orders)


def test_psql_queries_and_describes(postgres):
    assert postgres.psql("SELECT ';'; SELECT item, sum(price) FROM orders WHERE id = 3 GROUP BY 1") == ";\nb|3.5\n"
    assert "public|orders|table|" in postgres.psql(r"\dt")
    assert re.search(
        r"(?s)^id\|bigint.*address\|json.*_timestamp\|timestamp with time zone", postgres.psql(r"\d orders")
    )


def test_jdbc_lists_tables_and_runs_prepared_statements(postgres):
    words = [
        "java",
        "-XX:TieredStopAtLevel=1",
        "-cp",
        installation.CACHE / "jdbc-42.7.15/*",
        Path(__file__).with_name("JdbcClient.java"),
        f"jdbc:{postgres.url}",
    ]
    catalogs, schemas, tables, columns, *results = subprocess.check_output(words, text=True, timeout=300).splitlines()
    assert "tailwater" in catalogs
    assert (schemas, tables) == ("pg_catalog public", "orders")
    assert re.search(
        "^id int8 item text price float8 tags _text address json _partition int4 _offset int8 _timestamp timestamptz",
        columns,
    )
    assert results == ["2 2.5 3 3.5"] * 7


def test_values_in_text_and_binary_format(postgres):
    connection = postgres.connect()
    values = [
        True,
        -7,
        2**40,
        1.5,
        Decimal("12.345"),
        "it's é",
        b"\0\xff",
        None,
        [1, 2],
        datetime.date(2024, 2, 29),
        datetime.timedelta(hours=2),
    ]
    values += [datetime.datetime(2024, 2, 29, 1, 2, 3, 4, zone) for zone in (None, datetime.UTC)]
    for placeholder, binary in (("%t", False), ("%b", True)):
        row = connection.execute("SELECT " + ", ".join([placeholder] * len(values)), values, binary=binary).fetchone()
        assert list(row) == values
        row = connection.execute(
            "SELECT tags, address, _value->'id', _key, row_number() OVER () FROM orders", binary=binary
        ).fetchone()
        assert row == (["new"], {"city": "Oslo"}, 1, None, 1)


def test_parameters_in_filters_limits_and_table_functions(postgres):
    connection = postgres.connect()
    sql = "SELECT id FROM orders WHERE item = %s AND id < %s AND id = ANY(%s) ORDER BY id DESC LIMIT %s"
    assert connection.execute(sql, ["a", "10", [1, 2, 3], 1]).fetchall() == [(2,)]
    assert connection.execute("SELECT count(*) FROM latest(%s)", ["orders"]).fetchall() == [(0,)]
    assert "offsets=1," in connection.execute("EXPLAIN SELECT id FROM orders WHERE _offset = %s", [1]).fetchall()[-1][1]
    connection.pgconn.prepare(b"untyped", b"SELECT price FROM orders WHERE id = $1")
    described = connection.pgconn.describe_prepared(b"untyped")
    assert [connection.adapters.types[oid].name for oid in (described.param_type(0), described.ftype(0))] == [
        "int8",
        "float8",
    ]


def test_correlated_subquery_is_not_rewritten(postgres):
    sql = "SELECT (SELECT max(id) FROM orders b WHERE b.item = a.item) FROM orders a ORDER BY id"
    assert postgres.connect().execute(sql).fetchall() == [(2,), (2,), (3,)]


def test_prepared_statement_sees_new_records_and_columns(broker, postgres):
    connection, topic = postgres.connect(), broker.topic()
    for count, value in enumerate([{"a": 1}, {"b": 2}], 1):
        broker.produce(topic, [value])
        rows = connection.execute(f"SELECT * FROM {topic}", prepare=True).fetchall()
        assert (len(rows), len(rows[0])) == (count, 6 + count)


def test_error_has_a_position_and_aborts_the_transaction(postgres):
    connection, sql = postgres.connect(autocommit=False), "SELECT 'é';\nSELECT\n prize FROM orders"
    with pytest.raises(errors.UndefinedColumn) as raised:
        connection.execute(sql)
    assert int(raised.value.diag.statement_position) == sql.index("prize") + 1
    with pytest.raises(errors.InFailedSqlTransaction):
        connection.execute("SELECT %s", [1])
    connection.rollback()
    with pytest.raises(errors.ReadOnlySqlTransaction):
        connection.execute("DELETE FROM orders")


def test_settings(broker, postgres):
    connection, topic, warnings = postgres.connect(), broker.topic(), []
    connection.add_notice_handler(lambda notice: warnings.append(notice.message_primary))
    broker.produce(topic, [{"n": 1}] * 300 + ["{broken"] + [{"n": 1}] * 300)
    with pytest.raises(errors.DataError, match="offset 300"):
        connection.execute(f"SELECT sum(n) FROM {topic}")
    connection.execute("SET skip_invalid = on; SET TIME ZONE 'Europe/Oslo'")
    assert connection.execute("SHOW skip_invalid").fetchall() == [("on",)]
    assert connection.execute(f"SELECT sum(n) FROM {topic}").fetchall() == [(600,)]
    assert warnings == ["timezone is always UTC", "invalid records skipped: 1"]
    with pytest.raises(errors.QueryCanceled, match="time limit"):
        postgres.connect(options="-c statement_timeout=100").execute(ENDLESS)


def test_cancel_request_ends_the_query_but_not_the_session(queries, postgres):
    connection = postgres.connect()
    queries.wait_for_metric("queries_running", 0)
    with ThreadPoolExecutor() as pool:
        running = pool.submit(connection.execute, ENDLESS)
        queries.wait_for_metric("queries_running", 1)
        connection.cancel()
        with pytest.raises(errors.QueryCanceled, match="user request"):
            running.result()
    queries.wait_for_metric("queries_running", 0)
    connection.cancel()
    assert connection.execute("SELECT 1").fetchall() == [(1,)]


def test_cancels_when_the_client_leaves(queries, postgres):
    queries.wait_for_metric("queries_running", 0)
    with postgres.send(STARTUP + message(b"Q", ENDLESS.encode() + b"\0")):
        queries.wait_for_metric("queries_running", 1)
    queries.wait_for_metric("queries_running", 0)


def test_rejects_malformed_and_oversized_messages(postgres):
    assert postgres.send(struct.pack(">i", 2**30)).recv(1) == b""
    assert b"invalid message length" in postgres.exchange(b"Q" + struct.pack(">i", 2**30))
    for tag, body in [(b"P", b"\0\0\0\1"), (b"B", b"\0\0\0\0\0\1\x7f\0\0\0"), (b"E", b"\0"), (b"D", b""), (b"?", b"")]:
        assert b"malformed" in postgres.exchange(message(tag, body))
    parse = message(b"P", b"\0SELECT $1\0" + struct.pack(">hi", 1, 1009))
    huge_array = struct.pack(">5i", 1, 0, 25, 2**31 - 1, 1)
    assert b"malformed" in postgres.exchange(
        parse, message(b"B", b"\0\0" + struct.pack(">3hi", 1, 1, 1, 20) + huge_array + b"\0\0")
    )


def test_unfetched_result_is_not_kept_beyond_the_time_limit(queries, postgres):
    opening = [
        message(b"Q", b"SET statement_timeout = 3000\0"),
        message(b"P", b"\0SELECT 1\0\0\0"),
        message(b"B", bytes(8)),
    ]
    assert b"was not fetched" in postgres.send(STARTUP + b"".join(opening)).makefile("rb").read()
    queries.wait_for_metric("queries_running", 0)


def test_limits_statements_portals_and_connections(queries, postgres):
    statements = [message(b"P", b"%d\0BEGIN\0\0\0" % n) for n in range(513)]
    assert b"512 prepared statements" in postgres.exchange(*statements)
    assert b"16 open portals" in postgres.exchange(
        statements[0], *(message(b"B", b"%d\x000\0" % n + bytes(6)) for n in range(17))
    )
    queries.wait_for_metric("postgres_connections", 0)
    peers = [postgres.send(b"") for _ in range(128)]
    queries.wait_for_metric("postgres_connections", 128)
    assert postgres.send(b"").recv(1) == b""
    for peer in peers:
        peer.close()
    queries.wait_for_metric("postgres_connections", 0)
