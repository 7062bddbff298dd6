"""Filters on the clock in a running view, and the SQL that the export to Flink rejects."""

import re
import signal
import time

import pytest

from system.analytics.processors import signal_workers, table

pytestmark = pytest.mark.brokers("standalone", "kafka")


def test_rows_enter_and_leave_with_the_clock_without_input(broker, service, views):
    topic = broker.topic()
    broker.produce(topic, [{"name": "always", "starts": 0, "ends": 10**10}, {"name": "over", "starts": 0, "ends": 1}])
    name = views.create(
        sql=f"SELECT name FROM {topic} WHERE now() BETWEEN to_timestamp(starts) AND to_timestamp(ends)"
        " AND ends > extract(epoch FROM current_timestamp) - 60"
    )
    assert views.rows(name) == [["always"]]

    soon = int(time.time()) + 15
    broker.produce(
        topic, [{"name": "leaves", "starts": 0, "ends": soon}, {"name": "enters", "starts": soon, "ends": 10**10}]
    )
    views.caught_up(name)
    signal_workers(service, signal.SIGKILL)
    broker.wait("the clock has changed the view", lambda: sorted(table(broker, name)) == [["always"], ["enters"]])


def test_export_rejects_what_flink_would_compute_differently(broker, cli, views):
    broker.produce(topic := broker.topic(), [{"n": 1}])
    for sql, says in {
        "SELECT sum(n) OVER (ORDER BY n) FROM T": "another order",
        "SELECT sum(n) OVER (ORDER BY _timestamp ROWS BETWEEN 1 PRECEDING AND 1 FOLLOWING) FROM T": "a frame",
        "SELECT sum(n) OVER (ORDER BY _timestamp) FROM latest('T')": "one topic",
        "SELECT row_number() OVER (ORDER BY n) FROM T": "row_number",
        "SELECT n FROM T WHERE _timestamp > now() - interval '1 hour'": "now",
        "SELECT percentile_disc(0.5) WITHIN GROUP (ORDER BY n) FROM T": "percentile_disc",
        "SELECT power(1.1, n) FROM T": "power",
    }.items():
        name = views.create(sql=re.sub(r"\bT\b", topic, sql))
        cli.run("views", "export", name, "--flink", status=1, says=says)
        views.request("DELETE", f"/{name}")
