"""Queries that DataFusion or the pushdown could get wrong, compared with DuckDB."""

from collections import Counter

import duckdb
import pytest

pytestmark = pytest.mark.brokers("standalone", "kafka")


VALUES = [None, 1, 2, 2, 3, None, 5, 8]


@pytest.fixture(scope="module", autouse=True)
def topics(broker):
    broker.produce(broker.topic(name="t"), [(str(key), {"n": n}) for key, n in enumerate(VALUES)])
    broker.produce(broker.topic(name="u"), [("0", {"n": 1})])


@pytest.fixture(scope="module")
def oracle():
    with duckdb.connect() as oracle:
        oracle.execute("CREATE TABLE t (_offset bigint, n bigint)").executemany(
            "INSERT INTO t VALUES (?, ?)", list(enumerate(VALUES))
        )
        yield oracle


def assert_matches(queries, oracle, sql):
    assert Counter(map(tuple, queries.rows(sql))) == Counter(oracle.execute(sql).fetchall())


def assert_filters_match(queries, oracle, *conditions):
    for condition in conditions:
        assert_matches(queries, oracle, f"SELECT _offset FROM t WHERE {condition}")


def test_calls_of_a_table_function_are_different_tables(queries):
    assert queries.rows("SELECT (SELECT count(*) FROM latest('t')) a, (SELECT count(*) FROM latest('u')) b") == [[8, 1]]
    assert queries.column(
        "SELECT n FROM t WHERE n IN (SELECT n FROM latest('t')) AND n IN (SELECT n FROM latest('u'))"
    ) == [1]


def test_any_and_all_on_the_same_table(queries, oracle):
    assert_filters_match(
        queries,
        oracle,
        "n > ALL (SELECT n FROM t WHERE _offset = 2)",
        "n < ANY (SELECT n FROM t)",
        "n > ANY (SELECT n FROM t u WHERE u._offset < t._offset)",
    )


def test_in_with_nulls(queries, oracle):
    assert_filters_match(
        queries,
        oracle,
        "n NOT IN (SELECT n FROM t WHERE _offset < 2) OR n = 8",
        "n NOT IN (SELECT n FROM t WHERE _offset = 2)",
        "n NOT IN (SELECT n FROM t WHERE n > 100)",
        "n NOT IN (SELECT n FROM t later WHERE later._offset > t._offset)",
        "n NOT IN (SELECT max(n) FROM t) OR n = 0",
        "n NOT IN (SELECT n FROM t WHERE _offset < 2)",
        "(n IN (SELECT n + 1 FROM t)) IS NULL",
        "n IN (1, 2, 3, 4, 5) AND n NOT IN (1, NULL, 7, 8, 9)",
    )


def test_rejects_subqueries_that_a_join_cannot_replace(queries):
    for condition in ("EXISTS (SELECT count(*) {})", "EXISTS (SELECT 1 {} OFFSET 1)", "n NOT IN (SELECT max(n) {})"):
        queries.query("SELECT n FROM t WHERE " + condition.format("FROM u WHERE u.n = t.n")).rejected(40011)


def test_offset_filters(queries, oracle):
    assert_filters_match(
        queries,
        oracle,
        "_offset > 2.5",
        "_offset <= 9223372036854775807",
        "(_offset > 5 AND _offset < 3) OR _offset = 4",
    )


def test_limit_on_a_sorted_subquery(queries, oracle):
    assert_matches(
        queries, oracle, "WITH sorted AS (SELECT n FROM t ORDER BY n DESC NULLS LAST) SELECT * FROM sorted LIMIT 2"
    )


def test_outer_join_never_loses_its_shared_column(queries, oracle):
    assert_matches(queries, oracle, "SELECT n FROM t LEFT JOIN (SELECT 1 n) a USING (n)")
    assert_matches(queries, oracle, "SELECT * FROM (SELECT n FROM t) t LEFT JOIN (SELECT 2 m, 1 n) a USING (n)")
    for sql in (
        "SELECT n FROM (u NATURAL RIGHT JOIN t)",
        "SELECT n FROM u FULL JOIN t USING (n)",
    ):
        queries.query(sql).rejected(40011)


def test_window_aggregates(queries, oracle):
    assert_matches(
        queries,
        oracle,
        "SELECT sum(n) OVER w, count(*) OVER w, max(n::text) OVER (), avg(n) OVER (ORDER BY _offset DESC) FROM t WINDOW w AS (ORDER BY _offset ROWS BETWEEN 2 PRECEDING AND 1 PRECEDING)",
    )


def test_rejects_clauses_that_would_be_ignored(queries):
    for rest in (
        "t EXCEPT ALL SELECT 1",
        "t INTERSECT ALL SELECT 1",
        "t TABLESAMPLE BERNOULLI (1)",
        "range(3) WITH ORDINALITY",
    ):
        queries.query(f"SELECT 1 FROM {rest}").rejected(40011)
