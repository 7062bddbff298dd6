"""Generated views over generated changes equal the results of DuckDB, of batch SQL and of Flink. VIEW_SEED varies the test."""

import json
import os
import random
import re
import shutil
import signal
import subprocess
from datetime import datetime
from decimal import Decimal
from pathlib import Path

import duckdb
import pytest

from system.analytics.processors import signal_workers, suspended, table

pytestmark = pytest.mark.brokers("standalone", "kafka")

FLINK = Path(__file__).with_name("flink") / "run"
SEED = int(os.environ.get("VIEW_SEED", "1"))
# Each placeholder has the choices of its name. A pair has our SQL and DuckDB's.
CHOICES = {
    "source": ["{a}", "latest('{a}')", "latest('{b}')", "(SELECT * FROM latest('{b}') WHERE {test})"],
    "test": ["n > 2", "g <> 'g1' OR x < 3", "x IS NOT NULL", "n BETWEEN 1 AND 7"],
    "aggregate": [
        "count(*)",
        "count(x)",
        "sum(n)",
        "sum(x)",
        "avg(n)",
        "avg(x)",
        "min(n)",
        "max(x)",
        "max(g)",
        "count(DISTINCT n)",
        "sum(DISTINCT n)",
        "median(x)",
        "percentile_cont(0.9) WITHIN GROUP (ORDER BY x)",
        "percentile_disc(0.25) WITHIN GROUP (ORDER BY n)",
        "stddev(n)",
        "var_pop(x)",
        "bool_or(n > 7)",
        "sum(n) FILTER (WHERE {test})",
        ("last_value(n ORDER BY id)", "last(n ORDER BY id)"),
        "string_agg(g, '' ORDER BY id)",
    ],
    "framed": ["sum(n)", "avg(x)", "count(x)", "min(n)", "max(x)", "median(x)", "count(*) FILTER (WHERE {test})"],
    "frame": [
        "ORDER BY _timestamp",
        "ORDER BY _timestamp RANGE BETWEEN interval '20 seconds' PRECEDING AND interval '30 seconds' FOLLOWING",
        "ORDER BY _timestamp, id ROWS BETWEEN 4 PRECEDING AND 1 FOLLOWING",
        "ORDER BY id DESC NULLS FIRST RANGE BETWEEN 30 PRECEDING AND CURRENT ROW",
    ],
    "positional": [
        "lead(n, 2)",
        "lag(x, 3, 0)",
        "first_value(n)",
        "nth_value(x, 3)",
        "row_number()",
        "ntile(3)",
    ],
    "sets": ["ROLLUP (g, n)", "CUBE (g, n)", "GROUPING SETS ((g), (n), ())"],
    "join": ["JOIN", "LEFT JOIN", "RIGHT JOIN", "FULL JOIN"],
    "order": ["n DESC NULLS FIRST, id", "x, id DESC NULLS FIRST"],
    "not": ["", "NOT"],
    "tumble": [
        (
            "tumble({a}, _timestamp, interval '1 minute')",
            "(SELECT *, time_bucket(interval 1 minute, _timestamp) window_start FROM {a})",
        )
    ],
    "hop": [
        (
            "hop({b}, _timestamp, interval '1 minute', interval '3 minutes')",
            "(SELECT *, time_bucket(interval 1 minute, _timestamp) - i * interval 1 minute window_start FROM {b}, range(3) r(i))",
        )
    ],
    "session": [
        (
            "session({a}, _timestamp, interval '30 seconds', g)",
            """(
        SELECT *, min(_timestamp) OVER w window_start, max(_timestamp) OVER w + interval 30 second window_end FROM (
            SELECT *, count(*) FILTER (gap > interval 30 second) OVER (PARTITION BY g ORDER BY _timestamp) s
            FROM (SELECT *, _timestamp - lag(_timestamp) OVER (PARTITION BY g ORDER BY _timestamp) gap FROM {a}))
        WINDOW w AS (PARTITION BY g, s))""",
        )
    ],
    "as_of": [
        (
            "ASOF JOIN {b} r MATCH_CONDITION (l._timestamp >= r._timestamp) ON",
            "ASOF LEFT JOIN {b} r ON l._timestamp >= r._timestamp AND",
        )
    ],
}
TEMPLATES = [
    "SELECT g, n + 1, x FROM {source} WHERE {test}",
    "SELECT {aggregate}, {aggregate}, {aggregate} FROM {source}",
    "SELECT g, {aggregate}, {aggregate}, {aggregate}, {aggregate} FROM latest('{a}') GROUP BY g HAVING count(*) > 1",
    "SELECT g, window_start, {aggregate}, {aggregate}, {aggregate} FROM {tumble} GROUP BY g, window_start",
    "SELECT window_start, {aggregate} FROM {hop} WHERE {test} GROUP BY window_start",
    "SELECT g, window_start, window_end, {aggregate} FROM {session} GROUP BY g, window_start, window_end",
    "SELECT id, window_start, window_end FROM {session} WHERE {test}",
    "SELECT g, id, place FROM (SELECT *, row_number() OVER (PARTITION BY g ORDER BY {order}) place FROM {source}) WHERE place <= 3",
    "SELECT id, n FROM {source} WHERE id > 0 ORDER BY {order} LIMIT 4 OFFSET 1",
    "SELECT l.g, l.n, r._key FROM {source} l {join} latest('{b}') r ON l.g = r.g AND l.n < r.n",
    "SELECT l._key, count(r.id), max(r.x) FROM latest('{a}') l {join} {source} r ON l._key = r._key GROUP BY 1",
    "SELECT l.id, r.id FROM {a} l {join} {b} r ON l.g = r.g AND r._timestamp BETWEEN l._timestamp - interval '10 seconds' AND l._timestamp + interval '40 seconds'",
    "SELECT l.id, r.id, r.x FROM {a} l {as_of} l._key = r._key",
    "SELECT id FROM {source} l WHERE {not} EXISTS (SELECT 1 FROM latest('{b}') r WHERE r.n = l.n AND r.g = l.g)",
    "SELECT g, n FROM {source} UNION SELECT g, lag(n) OVER (PARTITION BY g ORDER BY _timestamp) FROM {source}",
    "SELECT id FROM {source} WHERE n {not} IN (SELECT n FROM latest('{b}') WHERE g = 'g0' AND {test})",
    "SELECT l.id FROM {source} l WHERE l.x > 50 OR l.n {not} IN (SELECT r.n FROM latest('{b}') r WHERE r.g = l.g)",
    "SELECT id, n - (SELECT max(n) FROM {source}) FROM {source} WHERE x < (SELECT avg(x) FROM {source})",
    "SELECT l.id, (SELECT r.n FROM latest('{b}') r WHERE r._key = l._key) FROM {source} l WHERE l.n > (SELECT count(*) FROM latest('{a}') r WHERE r.g = l.g)",
]
# These have windows, constants, grouping sets and the clock.
TEMPLATES += [
    "SELECT id, sum(n) OVER w, {framed} OVER w FROM {a} WINDOW w AS (PARTITION BY g ORDER BY _timestamp RANGE interval '1 minute' PRECEDING)",
    "SELECT id, {framed} OVER (PARTITION BY g {frame}), {framed} OVER (PARTITION BY n {frame}) FROM {source}",
    "SELECT id, {positional} OVER w, {positional} OVER w, rank() OVER v, dense_rank() OVER v FROM {source} WINDOW w AS (PARTITION BY g ORDER BY _timestamp, id), v AS (ORDER BY n)",
    "SELECT g, n, grouping(g, n), {aggregate}, percentile_cont(0.3) WITHIN GROUP (ORDER BY x DESC) FROM {source} GROUP BY {sets}",
    "SELECT * FROM (SELECT g, id FROM {source}) l LEFT JOIN (VALUES ('one', 'g1'), ('two', 'g2')) v(label, g) USING (g)",
    "SELECT g, {aggregate} FROM {source} WHERE _timestamp + (n - 4) * interval '36500 days' < now() AND _timestamp > current_date - interval '9000 days' GROUP BY g",
]


def canonical(rows):
    def cell(value):
        value = datetime.fromisoformat(value) if isinstance(value, str) and re.match(r"\d{4}-", value) else value
        value = value.timestamp() if isinstance(value, datetime) else value
        # The offset keeps exact fractions away from where they are rounded.
        return round(float(value) + 1.234e-7, 5) if isinstance(value, int | float | Decimal) else value

    return sorted(([cell(it) for it in row] for row in rows), key=repr)


class Workload:
    """Two topics with updates, tombstones and nulls, whose times are out of order by up to a minute."""

    def __init__(self, broker):
        self.random, self.oracle, self.count, self.producer = (
            random.Random(SEED),
            duckdb.connect(),
            0,
            broker.producer(),
        )
        self.topics = {
            name: broker.topic(partitions, {"retention.ms": -1}) for name, partitions in (("a", 3), ("b", 1))
        }
        self.oracle.sql(
            "CREATE MACRO latest(t) AS TABLE FROM query_table(t) QUALIFY sequence = max(sequence) OVER (PARTITION BY _key) AND id IS NOT NULL"
        )
        for topic in self.topics.values():
            self.oracle.sql(
                f"CREATE TABLE {topic} (sequence int, _key text, _timestamp timestamptz, id int, g text, n int, x double)"
            )

    def produce(self, count):
        pick = self.random.choice
        for _ in range(count):
            self.count += 1
            topic, key, time = (
                pick(list(self.topics.values())),
                f"k{pick(range(20))}",
                1_750_000_000_000 + (3 * self.count + pick(range(60))) * 1000 + self.count % 997,
            )
            row = {
                "id": self.count,
                "g": pick(["g0", "g1", "g2", None]),
                "n": pick([*range(9), None]),
                "x": pick([0.25, 2.0, -7.75, 100.5, None]),
            }
            is_deleted = self.random.random() < 0.15
            self.producer.produce(topic, None if is_deleted else json.dumps(row), key, timestamp=time)
            self.oracle.execute(
                f"INSERT INTO {topic} VALUES (?, ?, make_timestamptz(?), ?, ?, ?, ?)",
                [self.count, key, time * 1000, *([None] * 4 if is_deleted else row.values())],
            )
        assert self.producer.flush(60) == 0

    def expand(self, template):
        """Returns our SQL and DuckDB's."""
        pair = template, template
        while found := re.search(r"{(\w{2,})}", pair[0]):
            choice = self.random.choice(CHOICES[found[1]])
            pair = [
                sql.replace(found[0], part, 1)
                for sql, part in zip(pair, choice if isinstance(choice, tuple) else [choice] * 2)
            ]
        return [sql.format(**self.topics) for sql in pair]

    def expected(self, sql):
        return canonical(self.oracle.sql(sql).fetchall())


def test_views_equal_batch_results_through_failures(broker, service, start_service, views, queries):
    workload = Workload(broker)
    workload.produce(80)
    # The watermarks drop state, but no record is late.
    created = {
        views.create(sql=ours, lateness_ms=65_000, idle_timeout_ms=3_600_000): (ours, theirs)
        for ours, theirs in map(workload.expand, TEMPLATES)
    }
    name, (_, theirs) = list(created.items())[3]
    stacked = "SELECT g, count(*), max(window_start) FROM {} GROUP BY g"
    created[views.create(sql=stacked.format(name))] = (stacked.format(name), stacked.format(f"({theirs})"))

    def check():
        for name, (ours, theirs) in created.items():
            assert canonical(views.rows(name)) == workload.expected(theirs), ours

    def lose_state():
        service.kill()
        shutil.rmtree(service.directory / "state")
        service.start()

    def instances():
        return {job["instance"] for job in views.request("GET", "").ok() if job["status"]["state"] == "running"}

    # A watermark needs two steps in one process, which the failures below may not allow.
    check()
    workload.produce(120)
    for disturb in (lambda: signal_workers(service, signal.SIGKILL), lose_state):
        check()
        workload.produce(80)
        disturb()
    other = start_service()
    broker.wait("both instances run views", lambda: len(instances()) == 2)
    workload.produce(80)
    check()
    assert [
        it.request("POST", f"/v1/views/{list(created)[-1]}/lookup", {"keys": ["g0"]}).ok()["rows"][0]["g"]
        for it in (service, other)
    ] == ["g0"] * 2
    workload.produce(40)
    with suspended(other):
        workload.produce(40)
        check()
    workload.produce(80)
    check()
    assert sum("watermark_ms" in views.caught_up(name) for name in created) >= 5
    for name, (ours, theirs) in created.items():
        assert (
            canonical(queries.rows(ours))
            == canonical(queries.rows(f"SELECT * FROM {name}"))
            == workload.expected(theirs)
        ), ours


@pytest.mark.slow
def test_flink_computes_the_same_from_the_export(broker, cli, views):
    workload = Workload(broker)
    workload.produce(300)
    templates = [
        TEMPLATES[index].replace("{source}", "latest('{a}')").replace("{aggregate}", "count(*), avg(n), max(x)")
        for index in (0, 3, 4, 5, 7, 10, 11, 12)
    ]
    broker.produce(timed := broker.topic(), [json.dumps({"at": f"2026-01-01T00:{it:02}:30Z"}) for it in range(9)])
    templates += [
        "SELECT count(*) FROM {a}",
        "SELECT id FROM latest('{a}') WHERE n > (SELECT avg(n) FROM latest('{b}'))",
        "SELECT id FROM latest('{a}') WHERE n NOT IN (SELECT n FROM latest('{b}') WHERE n > 5)",
        "SELECT id, sum(n) OVER (PARTITION BY g ORDER BY _timestamp RANGE BETWEEN interval '1 minute' PRECEDING AND CURRENT ROW) FROM {a}",
        "SELECT g, n, grouping(g, n), count(*) FROM latest('{a}') GROUP BY ROLLUP (1, n)",
        "SELECT id, label FROM {a} l JOIN (VALUES ('g1', 'one'), ('g2', 'second')) v(g, label) ON l.g = v.g",
        f"SELECT window_start, count(*) FROM tumble({timed}, at, interval '2 minutes') GROUP BY 1",
    ]
    names = [views.create(sql=workload.expand(it)[0]) for it in templates]
    for name in names:
        broker.topic(name=f"{name}_flink", configs={"retention.ms": -1})
        (broker.work / name).write_text(cli.text("views", "export", name, "--flink"))
    subprocess.run([FLINK, *names], cwd=broker.work, check=True)
    for name in names:
        if (messages := broker.consume(f"{name}_flink"))[0].key():
            rows = table(broker, f"{name}_flink")
        else:
            rows = []
            for change in (json.loads(it.value()) for it in messages):
                if change.get("op") == "d":
                    rows.remove(list(change["before"].values()))
                else:
                    rows.append(list(change.get("after", change).values()))
        assert canonical(rows) == canonical(views.rows(name)), (broker.work / name).read_text()
    broker.produce(timed, [None])
    assert (
        "a record has no event time"
        in subprocess.run([FLINK, names[-1]], cwd=broker.work, capture_output=True, text=True).stderr
    )
