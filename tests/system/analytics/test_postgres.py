"""The PostgreSQL protocol with psql, psycopg, JDBC and raw sockets."""
import datetime
import socket
import struct
import subprocess
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal
from pathlib import Path

import installation
import psycopg
from psycopg import errors
from sql_case import ENDLESS, SqlCase

STARTUP = struct.pack(">ii", 16, 3 << 16) + b"user\0a\0\0"


def message(tag, body=b""):
    return tag + struct.pack(">i", len(body) + 4) + body


class Postgres(SqlCase):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.url = f"postgresql://127.0.0.1:{cls.service.postgres_port}/tailwater"
        orders = [{"id": n, "item": item, "price": n + 0.5, "tags": ["new"], "address": {"city": "Oslo"}} for n, item in enumerate("aab", 1)]
        cls.produce(cls.topic(name="orders"), orders)

    def connect(self, autocommit=True, **options):
        return self.enterContext(psycopg.connect(self.url, autocommit=autocommit, **options))

    def psql(self, command):
        done = subprocess.run(["psql", "-XAt", self.url, "-c", command], capture_output=True, text=True, timeout=120)
        self.assertEqual((done.returncode, done.stderr), (0, ""))
        return done.stdout

    def send(self, data):
        peer = self.enterContext(socket.create_connection(("127.0.0.1", self.service.postgres_port), timeout=60))
        peer.sendall(data)
        return peer

    def exchange(self, *messages):
        """Returns all that the server sends in a session with these messages."""
        return self.send(STARTUP + b"".join(messages) + message(b"S") + message(b"X")).makefile("rb").read()

    def test_psql_queries_and_describes(self):
        self.assertEqual(self.psql("SELECT ';'; SELECT item, sum(price) FROM orders WHERE id = 3 GROUP BY 1"), ";\nb|3.5\n")
        self.assertIn("public|orders|table|", self.psql(r"\dt"))
        self.assertRegex(self.psql(r"\d orders"), r"(?s)^id\|bigint.*address\|json.*_timestamp\|timestamp with time zone")

    def test_jdbc_lists_tables_and_runs_prepared_statements(self):
        words = ["java", "-XX:TieredStopAtLevel=1", "-cp", installation.CACHE / "jdbc-42.7.15/*", Path(__file__).with_name("JdbcClient.java"), f"jdbc:{self.url}"]
        catalogs, schemas, tables, columns, *results = subprocess.check_output(words, text=True, timeout=300).splitlines()
        self.assertIn("tailwater", catalogs)
        self.assertEqual((schemas, tables), ("pg_catalog public", "orders"))
        self.assertRegex(columns, "^id int8 item text price float8 tags _text address json _partition int4 _offset int8 _timestamp timestamptz")
        self.assertEqual(results, ["2 2.5 3 3.5"] * 7)

    def test_values_in_text_and_binary_format(self):
        connection = self.connect()
        values = [True, -7, 2**40, 1.5, Decimal("12.345"), "it's é", b"\0\xff", None, [1, 2], datetime.date(2024, 2, 29), datetime.timedelta(hours=2)]
        values += [datetime.datetime(2024, 2, 29, 1, 2, 3, 4, zone) for zone in (None, datetime.UTC)]
        for placeholder, binary in (("%t", False), ("%b", True)):
            row = connection.execute("SELECT " + ", ".join([placeholder] * len(values)), values, binary=binary).fetchone()
            self.assertEqual(list(row), values)
            row = connection.execute("SELECT tags, address, _value->'id', _key, row_number() OVER () FROM orders", binary=binary).fetchone()
            self.assertEqual(row, (["new"], {"city": "Oslo"}, 1, None, 1))

    def test_parameters_in_filters_limits_and_table_functions(self):
        connection = self.connect()
        sql = "SELECT id FROM orders WHERE item = %s AND id < %s AND id = ANY(%s) ORDER BY id DESC LIMIT %s"
        self.assertEqual(connection.execute(sql, ["a", "10", [1, 2, 3], 1]).fetchall(), [(2,)])
        self.assertEqual(connection.execute("SELECT count(*) FROM latest(%s)", ["orders"]).fetchall(), [(0,)])
        self.assertIn("offsets=1,", connection.execute("EXPLAIN SELECT id FROM orders WHERE _offset = %s", [1]).fetchall()[-1][1])
        connection.pgconn.prepare(b"untyped", b"SELECT price FROM orders WHERE id = $1")
        described = connection.pgconn.describe_prepared(b"untyped")
        self.assertEqual([connection.adapters.types[oid].name for oid in (described.param_type(0), described.ftype(0))], ["int8", "float8"])

    def test_correlated_subquery_is_not_rewritten(self):
        sql = "SELECT (SELECT max(id) FROM orders b WHERE b.item = a.item) FROM orders a ORDER BY id"
        self.assertEqual(self.connect().execute(sql).fetchall(), [(2,), (2,), (3,)])

    def test_prepared_statement_sees_new_records_and_columns(self):
        connection, topic = self.connect(), self.topic()
        for count, value in enumerate([{"a": 1}, {"b": 2}], 1):
            self.produce(topic, [value])
            rows = connection.execute(f"SELECT * FROM {topic}", prepare=True).fetchall()
            self.assertEqual((len(rows), len(rows[0])), (count, 6 + count))

    def test_error_has_a_position_and_aborts_the_transaction(self):
        connection, sql = self.connect(autocommit=False), "SELECT 'é';\nSELECT\n prize FROM orders"
        with self.assertRaises(errors.UndefinedColumn) as raised:
            connection.execute(sql)
        self.assertEqual(int(raised.exception.diag.statement_position), sql.index("prize") + 1)
        self.assertRaises(errors.InFailedSqlTransaction, connection.execute, "SELECT %s", [1])
        connection.rollback()
        self.assertRaises(errors.ReadOnlySqlTransaction, connection.execute, "DELETE FROM orders")

    def test_settings(self):
        connection, topic, warnings = self.connect(), self.topic(), []
        connection.add_notice_handler(lambda notice: warnings.append(notice.message_primary))
        self.produce(topic, [{"n": 1}] * 300 + ["{broken"] + [{"n": 1}] * 300)
        self.assertRaisesRegex(errors.DataError, "offset 300", connection.execute, f"SELECT sum(n) FROM {topic}")
        connection.execute("SET skip_invalid = on; SET TIME ZONE 'Europe/Oslo'")
        self.assertEqual(connection.execute("SHOW skip_invalid").fetchall(), [("on",)])
        self.assertEqual(connection.execute(f"SELECT sum(n) FROM {topic}").fetchall(), [(600,)])
        self.assertEqual(warnings, ["timezone is always UTC", "invalid records skipped: 1"])
        self.assertRaisesRegex(errors.QueryCanceled, "time limit", self.connect(options="-c statement_timeout=100").execute, ENDLESS)

    def test_cancel_request_ends_the_query_but_not_the_session(self):
        connection = self.connect()
        self.wait_for_metric("queries_running", 0)
        with ThreadPoolExecutor() as pool:
            running = pool.submit(connection.execute, ENDLESS)
            self.wait_for_metric("queries_running", 1)
            connection.cancel()
            self.assertRaisesRegex(errors.QueryCanceled, "user request", running.result)
        self.wait_for_metric("queries_running", 0)
        connection.cancel()
        self.assertEqual(connection.execute("SELECT 1").fetchall(), [(1,)])

    def test_cancels_when_the_client_leaves(self):
        self.wait_for_metric("queries_running", 0)
        with self.send(STARTUP + message(b"Q", ENDLESS.encode() + b"\0")):
            self.wait_for_metric("queries_running", 1)
        self.wait_for_metric("queries_running", 0)

    def test_rejects_malformed_and_oversized_messages(self):
        self.assertEqual(self.send(struct.pack(">i", 2**30)).recv(1), b"")
        self.assertIn(b"invalid message length", self.exchange(b"Q" + struct.pack(">i", 2**30)))
        for tag, body in [(b"P", b"\0\0\0\1"), (b"B", b"\0\0\0\0\0\1\x7f\0\0\0"), (b"E", b"\0"), (b"D", b""), (b"?", b"")]:
            self.assertIn(b"malformed", self.exchange(message(tag, body)))
        parse = message(b"P", b"\0SELECT $1\0" + struct.pack(">hi", 1, 1009))
        huge_array = struct.pack(">5i", 1, 0, 25, 2**31 - 1, 1)
        self.assertIn(b"array is truncated", self.exchange(parse, message(b"B", b"\0\0" + struct.pack(">3hi", 1, 1, 1, 20) + huge_array + b"\0\0")))

    def test_unfetched_result_is_not_kept_beyond_the_time_limit(self):
        opening = [message(b"Q", b"SET statement_timeout = 3000\0"), message(b"P", b"\0SELECT 1\0\0\0"), message(b"B", bytes(8))]
        self.assertIn(b"was not fetched", self.send(STARTUP + b"".join(opening)).makefile("rb").read())
        self.wait_for_metric("queries_running", 0)

    def test_limits_statements_portals_and_connections(self):
        statements = [message(b"P", b"%d\0BEGIN\0\0\0" % n) for n in range(513)]
        self.assertIn(b"512 prepared statements", self.exchange(*statements))
        self.assertIn(b"16 open portals", self.exchange(statements[0], *(message(b"B", b"%d\x000\0" % n + bytes(6)) for n in range(17))))
        self.wait_for_metric("postgres_connections", 0)
        peers = [self.send(b"") for _ in range(128)]
        self.wait_for_metric("postgres_connections", 128)
        self.assertEqual(self.send(b"").recv(1), b"")
        for peer in peers:
            peer.close()
        self.wait_for_metric("postgres_connections", 0)
