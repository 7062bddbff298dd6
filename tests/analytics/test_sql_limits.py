"""Hostile and oversized SQL: each such query fails alone."""
import http.client

from sql_case import ENDLESS, SqlCase

READ_ONLY = UNSUPPORTED = 40011
TOO_COMPLEX, MEMORY_LIMIT, TIME_LIMIT = 40012, 42212, 50401
ENDLESS_QUERIES = [
    ENDLESS,
    "SELECT sum(a.value * b.value) FROM range(1000000) a, range(1000000) b",
    "SELECT * FROM range(1000000) a JOIN range(1000000) b ON a.value + b.value < 0",
    "WITH RECURSIVE r AS (SELECT 1 n UNION ALL SELECT n FROM r) SELECT count(*) FROM r",
]


def nested(template, innermost, levels):
    for _ in range(levels):
        innermost = template.format(innermost)
    return innermost


def listed(template, count, separator=", "):
    return separator.join(template.format(n) for n in range(count))


def chained(first, step, levels):
    """Returns a query in which each common table expression reads the one before it."""
    return f"WITH t0 AS ({first})" + "".join(f", t{n + 1} AS ({step.format(f't{n}')})" for n in range(levels)) + f" SELECT * FROM t{levels}"


class Limits(SqlCase):
    service_flags = ("--analytics-query-memory", "16MiB")

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.produce(cls.topic(name="orders"), [{"item": "apple"}])
        cls.produce(cls.topic(name="wide"), [(str(n), "x" * 200_000) for n in range(100)])

    def tearDown(self):
        self.wait_for_metric("queries_running", 0)
        self.assertEqual(self.column("SELECT item FROM orders"), ["apple"])

    def assert_rejected(self, code, *queries, **options):
        for sql in queries:
            with self.subTest(sql[:120]):
                self.query(sql, **options).rejected(code)

    def test_cannot_write_or_reach_files_or_the_network(self):
        secret, output = self.work / "secret.csv", self.work / "output.csv"
        secret.write_text("a\n1\n")
        self.assert_rejected(
            READ_ONLY,
            f"COPY (SELECT 1) TO '{output}'",
            f"EXPLAIN ANALYZE COPY (SELECT 1) TO '{output}'",
            f"CREATE EXTERNAL TABLE t (a int) STORED AS TEXTFILE LOCATION '{secret}'",
            "SELECT 1 INTO t",
            "EXPLAIN ANALYZE SELECT 1 INTO t",
            "INSERT INTO orders (item) VALUES ('x')",
            "WITH t AS (SELECT 1) DELETE FROM orders",
            "DROP TABLE orders",
            "SET datafusion.runtime.memory_limit = '1000G'",
        )
        self.assert_rejected(40401, f"SELECT * FROM '{secret}'", f'SELECT * FROM "{self.service.url}/health"')
        self.assert_rejected(40010, f"SELECT * FROM read_csv('{secret}')")
        self.assertFalse(output.exists())

    def test_operators_stay_within_the_memory_limit(self):
        self.assert_rejected(
            MEMORY_LIMIT,
            "SELECT _value FROM wide ORDER BY _key",
            "SELECT count(*) FROM latest('wide')",
            "SELECT array_agg(_value) FROM wide",
            "SELECT max(_value || value) FROM (SELECT _value FROM wide LIMIT 1), range(100000)",
            "SELECT (SELECT _value FROM wide LIMIT 1) FROM range(100000)",
            "SELECT _value, unnest(range(_offset + 100000)) FROM wide WHERE _offset = 0",
            "SELECT min(v) OVER () FROM (SELECT _value v FROM wide WHERE _offset = 0 UNION ALL SELECT 'y' FROM range(100000))",
            "SELECT unnest(a), unnest(unnest(a)) FROM (SELECT ARRAY[range(100000 + _offset)] a FROM orders)",
            "SELECT max(repeat('x', 15000)) OVER () FROM range(400000)",
            f"SELECT {listed('max(substr(_value, {}))', 100)} FROM wide",
            "SELECT sum(value) OVER () FROM range(100000000000)",
            "SELECT " + ", ".join(f"substr(_value, {n})" for n in range(1, 200)) + " FROM wide",
        )

    def test_functions_stay_within_the_memory_limit(self):
        text = "repeat('x', 500000)"
        calls = [
            "repeat('x', 2000000000)",
            "lpad(item, 2000000000)",
            "rpad(item, 2000000000, 'ab')",
            "range(100000000000)",
            "generate_series(timestamp '2000-01-01', timestamp '2100-01-01', interval '1 millisecond')",
            "range('2000-01-01'::timestamp(0), '2100-01-01'::timestamp(0), interval '1 second')",
            f"array_resize(ARRAY[({listed('_offset', 100)})], 100000)",
            "array_has_all(range(100000), range(100000))",
            "list_repeat(item, 100000000000)",
            "array_resize(ARRAY[1], 100000000000)",
            f"replace({text}, 'x', {text})",
            f"regexp_replace({text}, '', {text}, 'g')",
            f"array_to_string(range(100000), {text})",
            f"levenshtein({text}, {text})",
            nested("encode({}::bytea, 'hex')", "repeat(item, 100000)", 15),
        ]
        self.assert_rejected(MEMORY_LIMIT, *(f"SELECT {call} FROM orders" for call in calls), f"SELECT {text} FROM range(100000)")
        self.assert_rejected(MEMORY_LIMIT, *(chained("SELECT _value a FROM wide", f"SELECT {twice} a FROM {{}}", 14) for twice in ("a || a", "ARRAY[a, a]")))
        self.assert_rejected(UNSUPPORTED, "SELECT NULL::bigint[2000000000]", "SELECT array_agg(value) OVER () FROM range(100000)")
        self.assert_rejected(40010, "SELECT arrow_cast(NULL, 'FixedSizeBinary(2000000000)')")
        self.assertEqual(self.rows("SELECT repeat(item, 2), lpad(item, 6, '-'), range(2) || ARRAY[7] FROM orders"), [["appleapple", "-apple", [0, 1, 7]]])
        self.assertEqual(self.rows("SELECT item, max(_offset) m FROM orders GROUP BY item ORDER BY m DESC LIMIT 100000000000"), [["apple", 0]])

    def test_rejects_deep_and_exponential_queries(self):
        self.assert_rejected(
            TOO_COMPLEX,
            "SELECT 1" + "+1" * 9900,
            "SELECT 1" + "+1" * 11000,
            "SELECT " + nested("({})", "1", 5000),
            "SELECT 1" + " UNION SELECT 1" * 6000,
            "SELECT NULL::int" + "[]" * 9900,
            "SELECT NULL::" + nested("ARRAY<{} >", "int", 6000),
            "SELECT " + "INTERVAL " * 19000 + "1",
            "SELECT * FROM range(" + nested("coalesce({}, 1)", "random()", 30) + ")",
            chained("SELECT item a FROM orders", "SELECT (a, a) a FROM {}", 40),
            "SELECT " + nested("(SELECT {})", "1", 20),
            "SELECT " + nested("CAST({})", "1", 40),
            "SELECT " + nested("coalesce({}, item)", "item", 20) + " FROM orders",
            "SELECT (item = 'a')" + " BETWEEN false AND true" * 60 + " FROM orders",
            "SELECT 1 FROM orders GROUP BY CUBE(" + ", ".join(f"_offset + {n}" for n in range(40)) + ")",
            "SELECT approx_percentile_cont(_offset, 0.5, 100000000000) FROM orders",
            " UNION ALL ".join(["SELECT item FROM orders"] * 100),
            chained("SELECT 1 a", "SELECT * FROM {0} UNION ALL SELECT * FROM {0}", 40),
            chained("SELECT _offset a FROM orders", "SELECT a + a a FROM {}", 40) + " WHERE a > 0",
        )
        self.assertEqual(self.column("SELECT _offset" + "+1" * 200 + " FROM orders"), [200])

    def test_limits_what_the_planner_copies(self):
        text = "x" * 100_000
        self.assert_rejected(
            TOO_COMPLEX,
            f"SELECT 1 FROM (SELECT repeat('x', 2000000) a, item FROM orders) WHERE item IN ({listed('a', 1000)})",
            f"SELECT item || '{text}' FROM orders GROUP BY {listed('1', 1000)}",
            f"SELECT item || '{text}' a FROM orders GROUP BY 1 HAVING 'x' IN ({listed('a', 1000)})",
            f"SELECT {listed('rank() OVER w c{}', 500)} FROM orders WINDOW w AS (ORDER BY item || '{text}')",
            f"SELECT {listed('*', 1000)} FROM orders",
            f"SELECT * FROM orders {text}",
            f"SELECT named_struct('{text}', item) FROM orders",
            f"SELECT CASE {listed('WHEN _offset = {} THEN true', 500, ' ')} END FROM orders",
            "SELECT " + nested("(floor({}::int::double) = 1)", "_offset", 20) + " FROM orders",
            "SELECT _value" + "->'a'" * 40 + " FROM orders",
            "SELECT string_agg(item, repeat('x', 15000) ORDER BY item) FROM orders",
        )
        self.assert_rejected(MEMORY_LIMIT, f"SELECT repeat('x', 2000000) a FROM orders GROUP BY item HAVING item IN ({listed('a', 1000)})")
        self.assert_rejected(UNSUPPORTED, "EXPLAIN VERBOSE SELECT 1", r"SELECT 'a' ~ ('\w{100}' || value) FROM range(1024)")

    def test_interrupts_windows_and_semi_joins(self):
        self.assert_rejected(
            TIME_LIMIT,
            "SELECT median(value) OVER (ROWS BETWEEN 100000 PRECEDING AND UNBOUNDED FOLLOWING) FROM range(300000)",
            "SELECT count(*) FROM range(200000) WHERE value % 2 IN (SELECT value % 2 FROM range(100000000))",
            timeout_ms=1000,
        )

    def test_stops_at_the_time_limit(self):
        self.assert_rejected(TIME_LIMIT, *ENDLESS_QUERIES, timeout_ms=400)

    def test_time_limit_ends_a_query_whose_client_does_not_read(self):
        self.open_query("SELECT repeat('x', 1000) FROM range(100000000000)", timeout_ms=1000)

    def test_cancels_when_the_client_leaves(self):
        for body in (ENDLESS, f'{{"sql": "{ENDLESS}", "events": true}}'):
            connection = http.client.HTTPConnection(self.service.url.removeprefix("http://"))
            connection.request("POST", "/v1/query", body)
            self.wait_for_metric("queries_running", 1)
            connection.close()
            self.wait_for_metric("queries_running", 0)
