"""Joins in materialized views: large updates, waiting for the watermark, late versions, lookups and subqueries."""

import json
import signal
from collections import Counter

import pytest

from system.analytics.processors import signal_workers, table

pytestmark = pytest.mark.brokers("standalone")

ORDER_COUNT = 200_000


def at(clock):
    """Returns a time of day as a timestamp in ISO 8601."""
    return f"2024-01-01T{clock}:00Z"


@pytest.mark.parametrize(
    "columns",
    [pytest.param("c.name, o.id", id="distinct rows", marks=pytest.mark.slow), pytest.param("c.name", id="copies")],
)
def test_large_update_takes_several_commits_and_survives_a_kill(broker, service, cli, views, columns):
    orders = broker.topic()
    countries = broker.topic()
    broker.produce(countries, [("FR", {"name": "France"})])
    broker.produce(orders, ({"id": number, "country": "FR"} for number in range(ORDER_COUNT)))
    name = views.create(sql=f"SELECT {columns} FROM {orders} o LEFT JOIN latest('{countries}') c ON c._key = o.country")

    # The table was read first, so no order has been written with a null and then corrected.
    assert views.caught_up(name)["records_written"] == ORDER_COUNT

    # The rename counts as lag until its last row is committed.
    broker.produce(countries, [("FR", {"name": "Gaul"})])
    partial = views.wait(name, lambda status: status["records_written"] > ORDER_COUNT)
    signal_workers(service, signal.SIGKILL)
    lag = sum(partition["end_offset"] - partition["committed_offset"] for partition in partial["partitions"])
    assert lag == (partial["records_written"] < 3 * ORDER_COUNT)

    cli.text("views", "status", name, "--wait")
    status = views.request("GET", f"/{name}").ok()["status"]
    assert status["records_written"] == 3 * ORDER_COUNT
    assert Counter(row[0] for row in table(broker, name)) == {"Gaul": ORDER_COUNT}


def test_unpaid_orders_are_reported_once_and_only_when_their_time_is_up(broker, views):
    orders = broker.topic()
    payments = broker.topic()
    broker.produce(orders, [{"id": 1, "at": at("10:00")}, {"id": 2, "at": at("10:01")}])
    broker.produce(payments, [{"id": 0, "at": at("10:00")}])
    name = views.create(
        sql=f"""
            SELECT o.id FROM {orders} o LEFT JOIN {payments} p
            ON p.id = o.id AND p.at::timestamptz BETWEEN o.at::timestamptz AND o.at::timestamptz + interval '10 minutes'
            WHERE p.id IS NULL EMIT ON WINDOW CLOSE""",
        lateness_ms=0,
        idle_timeout_ms=2000,
    )
    assert views.values(name) == []

    # The payments then fall silent, which must not hold the alert back.
    broker.produce(payments, [{"id": 1, "at": at("10:05")}])
    views.caught_up(name)
    for number in (3, 4):
        broker.produce(orders, [{"id": number, "at": at("10:15")}])
        views.caught_up(name)
    views.wait(name, lambda status: status["records_written"] > 0)
    assert [json.loads(value) for value in views.values(name)] == [{"id": 2}]


def test_late_price_becomes_the_current_version(broker, views):
    orders = broker.topic()
    prices = broker.topic()

    def send(topic, clock, **fields):
        broker.produce(topic, [{"item": "lamp", "at": at(clock), **fields}])

    send(prices, "01:00", price=10)
    send(orders, "02:00", id=1)
    name = views.create(
        sql=f"""
            SELECT o.id, p.price FROM {orders} o ASOF JOIN {prices} p
            MATCH_CONDITION (o.at::timestamptz >= p.at::timestamptz) ON o.item = p.item""",
        idle_timeout_ms=100,
    )
    for _ in range(2):
        views.caught_up(name)
        send(orders, "06:00", id=2, item="desk")
        send(prices, "06:00", price=99, item="chair")
    views.wait(name, lambda status: status.get("watermark_ms", 0) >= 1_704_085_200_000)  # 05:00

    send(prices, "03:00", price=20)
    send(orders, "23:00", id=3)
    assert sorted(views.rows(name), key=repr) == [[1, 10], [2, None], [2, None], [3, 20]]
    assert views.caught_up(name).get("records_late", 0) == 0


@pytest.mark.parametrize(
    "join",
    [
        "LEFT JOIN latest('{customers}') c",
        "LEFT JOIN {customers} FOR SYSTEM_TIME AS OF PROCTIME() c",
        "ASOF JOIN {customers} c MATCH_CONDITION (o._timestamp >= c._timestamp)",
    ],
)
def test_starting_at_the_latest_offsets_reads_tables_from_their_beginning(broker, views, join):
    orders = broker.topic()
    customers = broker.topic(3)
    broker.produce(customers, [(f"c{number}", {"name": f"name {number}"}) for number in range(3000)])
    broker.produce(orders, [{"id": 1, "customer": "c1"}])

    join = join.format(customers=customers)
    name = views.create(sql=f"SELECT o.id, c.name FROM {orders} o {join} ON c._key = o.customer", start="latest")
    broker.produce(orders, [{"id": 2, "customer": "c2999"}])
    assert [json.loads(value) for value in views.values(name)] == [{"id": 2, "name": "name 2999"}]


def test_lookup_join_uses_the_table_as_it_is_and_never_corrects(broker, views, queries):
    orders = broker.topic()
    customers = broker.topic()
    broker.produce(customers, [("ann", {"city": "Oslo"}), ("ann", {"city": "Rome"})])
    broker.produce(orders, [{"id": 1, "customer": "ann"}, {"id": 2, "customer": "bob"}])
    select = f"SELECT o.id, c.city FROM {orders} o"
    left = f"{select} LEFT JOIN latest('{customers}') FOR SYSTEM_TIME AS OF PROCTIME() c ON c._key = o.customer"
    inner = f"{select} JOIN {customers} FOR SYSTEM_TIME AS OF o.proc_time AS c ON c._key = o.customer AND o.id <> 4"
    names = [views.create(sql=sql) for sql in (left, inner)]
    for name in names:
        views.caught_up(name)

    broker.produce(customers, [("ann", None), ("bob", {"city": "Bern"})])
    broker.produce(orders, [{"id": 3, "customer": "ann"}, {"id": 4, "customer": "bob"}, {"id": 5, "customer": "bob"}])
    assert sorted(views.rows(names[0])) == [[1, "Rome"], [2, None], [3, None], [4, "Bern"], [5, "Bern"]]
    assert sorted(views.rows(names[1])) == [[1, "Rome"], [5, "Bern"]]

    views.request("GET", f"/{names[0]}/flink").rejected(40002, "FOR SYSTEM_TIME AS OF")

    # A one-off query sees the current table.
    assert [list(row) for row in queries.rows(f"{inner} ORDER BY 1")] == [[2, "Bern"], [5, "Bern"]]


@pytest.mark.parametrize("condition", ["", "WHERE r.city = o.city"], ids=["uncorrelated", "correlated"])
def test_subquery_with_several_rows_is_an_error_while_it_has_them(broker, views, condition):
    orders = broker.topic()
    rates = broker.topic()
    broker.produce(orders, [{"id": 1, "city": "Oslo"}])
    broker.produce(rates, [("a", {"city": "Oslo", "rate": 5})])
    name = views.create(sql=f"SELECT o.id, (SELECT r.rate FROM latest('{rates}') r {condition}) FROM {orders} o")
    assert views.rows(name) == [[1, 5]]

    broker.produce(rates, [("b", {"city": "Oslo", "rate": 7})])
    views.wait_for_state(name, "retrying", "more than one row")
    broker.produce(rates, [("a", None)])
    assert views.rows(name) == [[1, 7]]


def test_rejects_joins_that_it_cannot_maintain(broker, views):
    broker.produce(topic := broker.topic(), [("a", {"n": 1})])
    lookup = "FOR SYSTEM_TIME AS OF PROCTIME()"
    for sql, says in {
        f"SELECT a.n FROM latest('{topic}') a JOIN {topic} {lookup} b ON a.n = b.n": "rows can change",
        f"SELECT a.n FROM {topic} a RIGHT JOIN {topic} {lookup} b ON a.n = b.n": "[LEFT] JOIN",
        f"SELECT a.n FROM {topic} {lookup} JOIN b ON true": "[LEFT] JOIN",
        f"SELECT a.n FROM {topic} a JOIN {topic} FOR SYSTEM_TIME AS OF a._timestamp b ON a.n = b.n": "ASOF JOIN",
    }.items():
        views.post(sql=sql).rejected(40002, says)

    both_roles = f"SELECT a.n FROM {topic} a JOIN latest('{topic}') b ON a.n = b.n"
    views.post(sql=both_roles, start="latest").rejected(40002, "both as a stream and as a table")
