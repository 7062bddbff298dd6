"""Views that together use every stateful operator and every strategy of an aggregate.

The stored inputs are empty, so no build can reach the continued results by reading them again.
"""

import contextlib
import datetime
import json
import shutil
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from system.analytics.processors import Processors
from system.released.brokers import Broker, messages, produce, start_analytics, when_running
from system.released.clock import START_S
from system.released.release import ROOT

INPUTS = ("orders", "payments", "customers", "rates")
# No partition becomes idle, so only records move a watermark.
EVENT_TIME = {"lateness_ms": 60_000, "idle_timeout_ms": 86_400_000}
AGGREGATES = """count(*) AS n, sum(price) AS total, sum(weight) AS weight, avg(price) AS mean,
    sum(CAST(weight AS decimal(10, 2))) AS exact, round(stddev(weight), 6) AS deviation, var_pop(weight) AS variance,
    min(price) AS least, max(customer) AS greatest, bool_or(is_paid) AS any_paid,
    first_value(price ORDER BY id) AS first, last_value(at ORDER BY id) AS last,
    median(weight) AS median, percentile_disc(0.9) WITHIN GROUP (ORDER BY price) AS p90,
    count(DISTINCT customer) AS customers, count(*) FILTER (WHERE is_paid) AS paid,
    array_agg(id ORDER BY id) AS ids, string_agg(customer, ',' ORDER BY id) AS names, bit_xor(id) AS bits"""
# DataFusion's own accumulators have the state of these, in a stream.
SUMMARIES = """approx_distinct(customer) AS customers, approx_percentile_cont(0.5) WITHIN GROUP (ORDER BY weight) AS p50,
    round(corr(price, weight), 6) AS correlation, round(covar_pop(price, weight), 6) AS covariance,
    round(regr_slope(price, weight), 6) AS slope, crdt_counter(customer, id, 0) AS counter,
    crdt_register(price, id, customer) AS register, crdt_set(customer, CAST(id AS text), false) AS members"""
VIEWS = {
    "totals": {"sql": f"SELECT item, {AGGREGATES} FROM orders GROUP BY item"},
    "summaries": {"sql": f"SELECT item, {SUMMARIES} FROM orders GROUP BY item"},
    # The rows of `latest` can be deleted.
    "regions": {
        "sql": """SELECT region, grouping(region) AS is_total, count(*) AS n, min(credit) AS least,
            median(credit) AS median, bit_or(credit) AS bits FROM latest('customers') GROUP BY ROLLUP (region)"""
    },
    "pairs": {
        "sql": "SELECT DISTINCT item, customer FROM orders UNION ALL SELECT * FROM (VALUES ('none', 'nobody'))",
        "ttl_ms": 30 * 86_400_000,
    },
    "leaders": {
        "sql": """SELECT * FROM (SELECT item, id, row_number() OVER (PARTITION BY item ORDER BY price DESC, id) AS place
            FROM orders) WHERE place <= 2"""
    },
    "joined": {"sql": "SELECT o.id, c.region FROM orders o FULL JOIN latest('customers') c ON c._key = o.customer"},
    "looked_up": {
        "sql": """SELECT o.id, c.region FROM orders o
            LEFT JOIN customers FOR SYSTEM_TIME AS OF PROCTIME() c ON c._key = o.customer"""
    },
    "converted": {
        "sql": """SELECT o.id, o.at, r.rate FROM (SELECT id, item, CAST(at AS timestamp) AS at FROM orders) o
            ASOF JOIN (SELECT item, rate, CAST(at AS timestamp) AS at FROM rates) r
            MATCH_CONDITION (o.at >= r.at) ON r.item = o.item""",
        **EVENT_TIME,
    },
    "unpaid": {
        "sql": """SELECT o.id FROM orders o LEFT JOIN payments p ON p.id = o.id AND CAST(p.at AS timestamp)
            BETWEEN CAST(o.at AS timestamp) AND CAST(o.at AS timestamp) + interval '3 minutes'
            WHERE p.id IS NULL EMIT ON WINDOW CLOSE""",
        **EVENT_TIME,
    },
    "above_average": {
        "sql": """SELECT id FROM orders
            WHERE price > (SELECT avg(price) FROM orders) AND id NOT IN (SELECT id FROM payments)"""
    },
    "tumbling": {
        "sql": """SELECT window_start, count(*) AS n, sum(price) AS total FROM tumble(orders, at, interval '5 minutes')
            GROUP BY window_start EMIT ON WINDOW CLOSE""",
        **EVENT_TIME,
    },
    "hopping": {
        "sql": """SELECT window_end, count(*) AS n, sum(price) AS total
            FROM hop(orders, at, interval '5 minutes', interval '15 minutes') GROUP BY window_end""",
        **EVENT_TIME,
    },
    "sessions": {
        "sql": """SELECT customer, window_start, window_end, count(*) AS n
            FROM session(orders, at, interval '4 minutes', customer) GROUP BY customer, window_start, window_end""",
        **EVENT_TIME,
    },
    "running": {
        "sql": """SELECT id, sum(price) OVER (w ROWS 3 PRECEDING) AS recent, lag(price) OVER w AS previous,
            rank() OVER w AS place, round(ewma_score(price, 0.5) OVER w, 6) AS score
            FROM orders WINDOW w AS (PARTITION BY item ORDER BY CAST(at AS timestamp))""",
        **EVENT_TIME,
    },
    "recent": {
        "sql": """SELECT item, count(*) AS n FROM orders
            WHERE CAST(at AS timestamp) > now() - interval '7 days' GROUP BY item"""
    },
    # One group divides by zero until it gets further orders.
    "failing": {
        "sql": "SELECT item, 1000 / (count(*) - 4) AS share FROM orders GROUP BY item",
        "on_error": "skip",
    },
    "in_avro": {
        "sql": "SELECT customer, CAST(sum(price) AS bigint) AS total FROM orders GROUP BY customer",
        "format": "avro",
    },
    "overall": {"sql": "SELECT sum(n) AS n, max(total) AS best FROM totals"},
}
LOOKUPS = ("totals/lookup?key=lamp", "in_avro/lookup?key=ann")


def at(minute):
    """Returns an event time on the day before the scenario."""
    return datetime.datetime.fromtimestamp(START_S - 86_400 + 60 * minute, datetime.UTC).isoformat()


def write_inputs(views, ids, customers):
    """Writes the tables, and then an order for each minute in `ids`."""
    broker = views.service.broker
    produce(broker, "customers", list(customers.items()))
    produce(broker, "rates", [{"item": "lamp", "rate": ids[0] + 1, "at": at(ids[0] + 2)}])
    # The lookup join must have read its table, because its results depend on the order of arrival.
    if views.request("GET", "/looked_up").status != 404:
        views.caught_up("looked_up")

    orders = [
        {
            "id": number,
            "item": "desk" if number % 3 == 0 else "lamp",
            "customer": "ann" if number % 2 else "bob" if number % 6 else "cy",
            "price": number * 37 % 101 + 1,
            "weight": number % 7 + 0.25,
            "is_paid": number % 4 == 1,
            "at": at(number),
        }
        for number in ids
    ]
    produce(broker, "orders", orders)
    produce(broker, "payments", [{"id": number - 1, "at": at(number)} for number in ids if number % 4 == 0])


def read_view(views, name):
    status = views.caught_up(name)
    latest = {message.key(): message.value() for message in messages(views.service.broker, name)}
    values = filter(None, latest.values())
    rows = [value.hex() if name == "in_avro" else list(json.loads(value).values()) for value in values]
    return {
        "rows": sorted(rows, key=json.dumps),
        "counts": [status.get(key, 0) for key in ("records_late", "records_rejected", "failed_rows")],
    }


def read(views, names):
    """Returns the rows of each view, and the lookups that the state answers."""
    with ThreadPoolExecutor(6) as pool:
        found = dict(zip(names, pool.map(lambda name: read_view(views, name), names)))
    lookups = [when_running(views.service.broker, partial(views.request, "GET", f"/{path}")) for path in LOOKUPS]
    return found | {"lookups": [lookup["rows"] for lookup in lookups]}


def start(release):
    service = start_analytics(release.deploy(Broker).start(), "--analytics-suspend-after", "never")
    # The views stay when the scenario ends.
    return Processors("view", service, contextlib.ExitStack())


def write(release):
    views = start(release)
    broker = views.service.broker
    for topic in INPUTS:
        broker.topic(name=topic)
    customers = {"ann": {"region": "north", "credit": 5}, "bob": {"region": "north", "credit": 8}}
    write_inputs(views, range(5), customers | {"dan": {"region": "south", "credit": 2}})
    for name, settings in (VIEWS | {"leaders": {"sql": "SELECT item, id, 1 AS place FROM orders"}}).items():
        views.create(name=name, **settings)
    for name in VIEWS:
        views.caught_up(name)

    # A view whose query was replaced has its state under other keys.
    views.request("PUT", "/leaders", views.request("GET", "/leaders").ok()["spec"] | {"view": VIEWS["leaders"]}).ok()
    views.wait("leaders", lambda _: len(views.rows("leaders")) == 4)

    # A view writes its local store once an hour. The last records are then only in its state topic.
    release.clock.set(release.clock.now_s() + 3700)
    write_inputs(views, range(5, 9), {"eve": {"region": "south", "credit": 3}})
    read(views, VIEWS)
    write_inputs(views, range(9, 12), {"fay": {"region": "west", "credit": 4}})
    release.eventually("stored", lambda: read(views, VIEWS))

    for topic in INPUTS:
        broker.delete_records(topic, -1)
    release.eventually("stored", lambda: read(views, VIEWS))
    release.notes["views"] = list(VIEWS)
    views.service.kill()


@pytest.mark.parametrize("source", ["local_store", "state_topics"])
def test_views_continue(release, source):
    release.open("views", write)
    if source == "state_topics":
        shutil.rmtree(ROOT / "analytics/state")
    views, stored = start(release), release.notes["views"]
    release.eventually("stored", lambda: read(views, stored))

    write_inputs(views, range(12, 24), {"ann": {"region": "south", "credit": 9}, "dan": None})
    found = release.eventually("continued", lambda: read(views, stored))
    assert found["overall"]["rows"][0][0] == 24
    assert not [name for name in stored if views.caught_up(name).get("rebuild")]

    # The stored timers remove the orders of the first ten minutes from `recent`.
    release.clock.set(START_S + 6 * 86_400 + 570)
    views.wait("recent", lambda _: sum(n for _, n in views.rows("recent")) <= 14)
