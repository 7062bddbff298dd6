"""Hostile and oversized SQL: each such query fails alone."""

import contextlib
import http.client
import os
import signal
import socket
from pathlib import Path

import psycopg
import pytest

from system.analytics.queries import ENDLESS, Queries
from system.harness.waiting import wait_until

pytestmark = pytest.mark.brokers("standalone", "kafka")


READ_ONLY = 40011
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
    return (
        f"WITH t0 AS ({first})"
        + "".join(f", t{n + 1} AS ({step.format(f't{n}')})" for n in range(levels))
        + f" SELECT * FROM t{levels}"
    )


@pytest.fixture(scope="module")
def service(new_service):
    return new_service("--analytics-query-memory", "16MiB").start()


@pytest.fixture(scope="module", autouse=True)
def topics(broker):
    broker.produce(broker.topic(name="orders"), [{"item": "apple"}])
    broker.produce(broker.topic(name="wide"), [(str(n), "x" * 200_000) for n in range(100)])


@pytest.fixture(autouse=True)
def service_recovers(queries):
    yield
    queries.wait_for_metric("queries_running", 0)
    assert queries.column("SELECT item FROM orders") == ["apple"]


def workers(service, threads_min=3):
    """Returns the IDs of the service's child processes that have a query. An idle one has only two threads."""
    found = []
    for status in Path("/proc").glob("[0-9]*/status"):
        with contextlib.suppress(OSError):
            if (
                f"PPid:\t{service.process.pid}\n" in (text := status.read_text())
                and int(text.split("Threads:")[1].split()[0]) >= threads_min
            ):
                found.append(int(status.parent.name))
    return found


def test_cannot_write_or_reach_files_or_the_network(broker, service, queries):
    secret, output = broker.work / "secret.csv", broker.work / "output.csv"
    secret.write_text("a\n1\n")
    queries.assert_rejected(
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
    queries.assert_rejected(40401, f"SELECT * FROM '{secret}'", f'SELECT * FROM "{service.url}/health"')
    queries.assert_rejected(40010, f"SELECT * FROM read_csv('{secret}')")
    assert not output.exists()


def test_operators_stay_within_the_memory_limit(queries):
    queries.assert_rejected(
        MEMORY_LIMIT,
        "SELECT _value FROM wide ORDER BY _key",
        "SELECT count(*) FROM latest('wide')",
        "SELECT array_agg(_value) FROM wide",
    )


def test_allocations_outside_the_memory_pool_fail_only_their_query(service, queries):
    other = queries.events(ENDLESS)
    queries.assert_rejected(
        MEMORY_LIMIT,
        "SELECT length(repeat('x', 2000000000))",
        "SELECT unnest(a), unnest(unnest(a)) FROM (SELECT array_repeat(range(100000 + _offset), 1) a FROM orders)",
        f"SELECT CASE WHEN _offset = 0 THEN array_repeat(NULL, 2000000 + _offset) ELSE ARRAY[({listed('{}', 100)})] END FROM orders",
        "SELECT repeat(item, 10000000) FROM orders",
    )
    queries.wait_for_metric("queries_running", 1)
    # The worker of a failed query may still be ending.
    wait_until("one worker is left", lambda: len(workers(service)) == 1)
    os.kill(workers(service)[0], signal.SIGKILL)
    assert "ended unexpectedly" in list(other)[-1]["error"]["message"]


def test_limits_the_memory_of_all_services_together(start_service, cleanup):
    queries = Queries(start_service("--services-memory", "256MiB"), cleanup)
    queries.query("SELECT count(DISTINCT repeat('x', 1000) || value) FROM range(10000000)").rejected(
        50301, "--services-memory"
    )
    assert queries.column("SELECT item FROM orders") == ["apple"]


def test_one_users_statements_and_results_have_a_share_of_the_memory(start_service, cleanup):
    service = start_service("--services-memory", "128MiB")

    def prepare_in_new_session():
        connection = cleanup.enter_context(
            psycopg.connect(f"postgresql://127.0.0.1:{service.postgres_port}", autocommit=True)
        )
        results = (connection.pgconn.prepare(b"s%d" % n, b"SELECT '%s'" % (b"x" * 250_000)) for n in range(16))
        return next(filter(None, (result.error_message for result in results)), b"")

    assert [b"for one user" in prepare_in_new_session() for _ in range(10)] == [False] * 9 + [True]
    Queries(service, cleanup).query("SELECT repeat('x', 1000000)").rejected(MEMORY_LIMIT, "for one user")


def test_worker_is_reused(service, queries):
    def children():
        assert queries.column("SELECT 1") == [1]
        return set(workers(service, threads_min=2))

    # A first query can be long enough to cost its worker the priority.
    wait_until("a query starts no process", lambda: (before := children()) and children() <= before)


def test_rejects_long_and_deep_queries(queries):
    queries.assert_rejected(
        TOO_COMPLEX,
        "SELECT 1" + "+1" * 11000,
        "SELECT " + nested("({})", "1", 5000),
        "SELECT " + "INTERVAL " * 19000 + "1",
    )
    assert queries.column("SELECT _offset" + "+1" * 200 + " FROM orders") == [200]


def test_ends_work_that_never_yields(service, queries):
    for sql in [
        "SELECT " + nested("CAST({})", "1", 40),
        chained("SELECT 1 a", "SELECT * FROM {0} UNION ALL SELECT * FROM {0}", 40),
        "SELECT regexp_count(repeat(_value, 20), '.*y|x') FROM (SELECT _value FROM wide LIMIT 1)",
        "SELECT levenshtein(repeat('x', 1000000), repeat('y', 1000000))",
        "SELECT median(value) OVER (ROWS BETWEEN 100000 PRECEDING AND UNBOUNDED FOLLOWING) FROM range(300000)",
    ]:
        assert queries.query(sql, timeout_ms=700).json["error_code"] in (TIME_LIMIT, MEMORY_LIMIT)
        assert workers(service) == []


def test_query_does_not_outlive_a_killed_service(service, queries):
    queries.open(ENDLESS, events=True)
    status = Path(f"/proc/{workers(service)[0]}/status")

    def has_exited():
        try:
            return "\nState:\tZ" in status.read_text()
        except FileNotFoundError, ProcessLookupError:
            return True

    service.restart()
    wait_until("the query's process has exited", has_exited)


def test_stops_at_the_time_limit(queries):
    queries.assert_rejected(TIME_LIMIT, *ENDLESS_QUERIES, timeout_ms=400)


def test_time_limit_ends_a_query_whose_client_does_not_read(service, queries):
    with queries.open("SELECT repeat('x', 1000) FROM range(100000000000)", timeout_ms=1000):
        wait_until("the query's process is gone", lambda: not workers(service))


def test_does_not_stream_over_http_1_0(service, cleanup):
    connection = cleanup.enter_context(
        socket.create_connection(service.url.removeprefix("http://").split(":"), timeout=60)
    )
    sql = b"SELECT * FROM range(100000)"
    connection.sendall(b"POST /v1/query HTTP/1.0\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n%s" % (len(sql), sql))
    assert b"use HTTP/1.1" in connection.makefile("rb").read()[:1000]


def test_cancels_when_the_client_leaves(service, queries):
    for body in (ENDLESS, f'{{"sql": "{ENDLESS}", "events": true}}'):
        connection = http.client.HTTPConnection(service.url.removeprefix("http://"))
        connection.request("POST", "/v1/query", body)
        queries.wait_for_metric("queries_running", 1)
        connection.close()
        queries.wait_for_metric("queries_running", 0)
