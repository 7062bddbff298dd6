"""Windows that close, late records, and state that stays bounded."""

import json
import os
import random
import shutil
import signal
from datetime import UTC, datetime

import duckdb
import psycopg
import pytest

from system.analytics.processors import signal_workers
from system.analytics.test_views_differential import canonical

pytestmark = pytest.mark.brokers("standalone", "kafka")

SEED = int(os.environ.get("VIEW_SEED", "1"))
START = 1_704_067_200
DAY = 86_400
NEVER_IDLE_MS = 3_600_000


@pytest.fixture(scope="module")
def broker(unstarted_broker):
    return unstarted_broker.configure({"log.retention.check.interval.ms": 200}).start()


def at(seconds):
    """Returns the time that is `seconds` after the start of 2024."""
    return datetime.fromtimestamp(START + seconds, UTC).isoformat().replace("+00:00", "Z")


def lookup(views, name, *keys):
    return views.request("POST", f"/{name}/lookup", {"keys": keys}).ok()["rows"]


def state_keys(broker, name):
    """Returns the keys that compaction leaves in a view's state topic."""
    [topic] = [topic for topic in broker.admin.list_topics(timeout=60).topics if f"{name}.." in topic]
    latest = {message.key(): message.value() for message in broker.consume(topic)}
    return [key for key, value in latest.items() if value is not None]


def test_alert_is_written_once_and_silence_closes_the_last_window(broker, views, queries):
    topic = broker.topic()
    broker.produce(topic, [{"at": at(0)}])
    sql = f"""SELECT window_start, count(*) FROM tumble({topic}, at, interval '5 seconds')
        GROUP BY 1 HAVING count(*) < 3 EMIT ON WINDOW CLOSE"""
    name = views.create(sql=sql, lateness_ms=0, idle_timeout_ms=NEVER_IDLE_MS)

    # Each healthy window passes through counts of 1 and 2.
    for second in (1, 2, 5, 6, 7, 10, 15):
        broker.produce(topic, [{"at": at(second)}])
        views.caught_up(name)
    assert [json.loads(value) for value in views.values(name)] == [{"window_start": at(10), "count": 1}]
    assert lookup(views, name, at(10), at(5)) == [{"window_start": at(10), "count": 1}, None]

    idle = views.create(sql=sql, lateness_ms=0, idle_timeout_ms=100)
    views.wait(idle, lambda status: status["records_written"] == 2)
    assert views.rows(idle) == [[at(10), 1], [at(15), 1]]
    queries.query(sql).rejected(40011, "only end a materialized view")


def test_explain_and_creation_name_unbounded_state(broker, service, cli, views):
    broker.produce(topic := broker.topic(), [{"item": "lamp", "at": at(0)}])
    totals = f"SELECT item, count(*) FROM {topic} GROUP BY item"
    sessions = f"""SELECT item, window_start, window_end, count(*) FROM session({topic}, at, interval '1 minute', item)
        GROUP BY item, window_start, window_end"""

    with psycopg.connect(f"postgresql://127.0.0.1:{service.postgres_port}", autocommit=True) as connection:

        def explain(statement):
            return "\n".join(line for (line,) in connection.execute(f"EXPLAIN {statement}", prepare=True))

        assert "a group for each item, unbounded" in explain(f"CREATE MATERIALIZED VIEW v AS {totals}")
        assert "until the ttl ends" in explain(f"CREATE MATERIALIZED VIEW v WITH (ttl = '1 day') AS {totals}")
        after_join = f"""SELECT window_start, count(*) FROM tumble((SELECT a._timestamp AS t FROM {topic} a JOIN {topic} b
            ON a.item = b.item AND b._timestamp BETWEEN a._timestamp AND a._timestamp + interval '1 minute'),
            t, interval '1 hour') GROUP BY 1"""
        hopping = (
            f"SELECT window_end, count(*) FROM hop({topic}, at, interval '2 seconds', interval '10 seconds') GROUP BY 1"
        )
        assert "unbounded" not in explain(f"CREATE MATERIALIZED VIEW v AS {after_join}")
        assert "SlicedAggregate" in explain(f"CREATE MATERIALIZED VIEW v AS {hopping}")
        for statement in (f"CREATE MATERIALIZED VIEW v AS {sessions}", f"{sessions} EMIT ON WINDOW CLOSE"):
            assert "watermark on at" in explain(statement) and "unbounded" not in explain(statement)

        notices = []
        connection.add_notice_handler(lambda notice: notices.append(notice.message_primary))
        connection.execute(f"CREATE MATERIALIZED VIEW totals AS {totals}")
        assert len(notices) == 1 and "totals has unbounded state" in notices[0]
        assert "each item" in views.caught_up("totals")["unbounded_state"][0]
        cli.run("views", "status", "totals", says="unbounded state")
        connection.execute("DROP MATERIALIZED VIEW totals")

    views.post(sql=f"{totals} EMIT ON WINDOW CLOSE").rejected(40002, "could change")
    views.post(sql=totals, retention_ms=60_000).rejected(40002, "still current")


def test_state_after_a_month_is_that_after_a_day(broker, views):
    topic = broker.topic()

    def produce(days):
        # Each hour has keys of its own.
        hours = range(24 * days.start, 24 * days.stop)
        broker.produce(topic, [{"k": 2 * hour + key, "at": at(3600 * hour + key)} for hour in hours for key in (0, 1)])

    produce(range(1))
    names = [
        views.create(sql=sql, lateness_ms=2 * 3600 * 1000, idle_timeout_ms=NEVER_IDLE_MS)
        for sql in (
            f"SELECT k, window_start, count(*) FROM tumble({topic}, at, interval '1 hour') GROUP BY 1, 2",
            f"SELECT window_end, count(*) FROM hop({topic}, at, interval '1 hour', interval '3 hours') GROUP BY k, 1",
            f"""SELECT k, window_start, window_end FROM session({topic}, at, interval '1 minute', k)
                GROUP BY k, window_start, window_end""",
        )
    ]

    def state_size(name):
        views.caught_up(name)
        return len(state_keys(broker, name))

    after_a_day = [state_size(name) for name in names]
    produce(range(1, 30))
    assert [state_size(name) for name in names] == after_a_day
    assert max(after_a_day) < 100

    # The closed windows are still in the view, and can be looked up.
    assert [len(views.rows(name)) for name in names] == [1440, 3 * 1440, 1440]
    found = lookup(views, names[0], [0, at(0)], [5, at(0)], [1439, at(719 * 3600)])
    assert [row and row["count"] for row in found] == [1, None, 1]


def test_ttl_deletes_idle_groups_and_retention_deletes_old_rows(broker, views, queries):
    broker.produce(topic := broker.topic(), [{"k": 1, "at": at(0)}])

    name = views.create(sql=f"SELECT k, count(*) FROM {topic} GROUP BY k", ttl_ms=1000)
    assert "unbounded_state" not in views.wait(name, lambda status: status["records_written"] == 2)
    assert views.values(name) == [b'{"k":1,"count":1}', None]

    sql = f"SELECT window_start, count(*) FROM tumble({topic}, at, interval '1 second') GROUP BY 1"
    name = views.create(sql=sql, retention_ms=1000)
    assert views.caught_up(name)["records_written"] == 1
    broker.wait("the row is deleted", lambda: queries.rows(f"SELECT * FROM {name}") == [])


# DuckDB's table has a column `watermark`, with the watermark at which each record arrives.
TUMBLE = """(SELECT * FROM (SELECT *, time_bucket(interval 1 minute, ts) + interval 1 minute window_end FROM events)
    WHERE window_end > watermark)"""
HOP = """(SELECT * FROM (SELECT *, time_bucket(interval 1 minute, ts) + i * interval 1 minute window_end
    FROM events, range(1, 4) r(i)) WHERE window_end > watermark)"""
SESSION = """(SELECT *, min(ts) OVER w window_start, max(ts) OVER w + interval 20 second window_end FROM (
    SELECT *, count(*) FILTER (gap > interval 20 second) OVER (PARTITION BY g ORDER BY ts) s
    FROM (SELECT *, ts - lag(ts) OVER (PARTITION BY g ORDER BY ts, id) gap FROM events WHERE ts >= watermark))
    WINDOW w AS (PARTITION BY g, s))"""
# The last column of each query is the end of a row's window.
WINDOWED = [
    "SELECT g, sum(n), count(DISTINCT n), window_end FROM {tumble} GROUP BY g, window_end",
    "SELECT g, count(*), max(n), window_end FROM {hop} GROUP BY g, window_end",
    "SELECT g, window_start, count(*), window_end FROM {session} GROUP BY g, window_start, window_end",
    """SELECT id, window_end FROM (SELECT *, row_number() OVER (PARTITION BY window_end ORDER BY n, id) AS place
        FROM {hop}) WHERE place <= 2""",
]


def test_late_rows_and_closed_windows_equal_batch_results_through_failures(broker, service, views):
    lateness = 30
    topic = broker.topic()
    generator = random.Random(SEED)
    oracle = duckdb.connect()
    oracle.sql("CREATE TABLE events (id int, g int, n int, ts timestamptz, watermark timestamptz)")
    times = []

    def watermark():
        return max(times, default=-DAY) - lateness

    def produce():
        """Sends stragglers, whose watermark is known because they come first, and then punctual records."""
        arrival = watermark()
        batch = [arrival - generator.randrange(240) for _ in range(8 if times else 0)]
        batch += [4 * (len(times) + index) - generator.randrange(lateness) for index in range(40)]

        rows = []
        for time in batch:
            rows.append({"id": len(times), "g": generator.randrange(3), "n": generator.randrange(9), "ts": at(time)})
            oracle.execute("INSERT INTO events VALUES (?, ?, ?, ?, ?)", [*rows[-1].values(), at(arrival)])
            times.append(time)
        broker.produce(topic, rows)

    def create(sql, **options):
        return views.create(sql=sql, lateness_ms=1000 * lateness, idle_timeout_ms=NEVER_IDLE_MS, **options)

    produce()
    ours = {
        "tumble": f"tumble({topic}, ts, interval '1 minute')",
        "hop": f"hop({topic}, ts, interval '1 minute', interval '3 minutes')",
        "session": f"session({topic}, ts, interval '20 seconds', g)",
    }
    updating = [create(sql.format(**ours)) for sql in WINDOWED]
    final = [create(sql.format(**ours) + " EMIT ON WINDOW CLOSE", late_topic=broker.topic()) for sql in WINDOWED]
    cascaded = create(f"""SELECT sum(sum), window_end FROM tumble({final[0]}, window_end, interval '3 minutes')
        GROUP BY window_end EMIT ON WINDOW CLOSE""")

    def check():
        for sql, updating_name, final_name in zip(WINDOWED, updating, final, strict=True):
            expected = canonical(oracle.sql(sql.format(tumble=TUMBLE, hop=HOP, session=SESSION)).fetchall())
            assert canonical(views.rows(updating_name)) == expected, sql

            # A record at the very end of a session would still extend it.
            closed_until = START + watermark() - ("session" in sql)
            written = [list(json.loads(value).values()) for value in views.values(final_name)]
            assert canonical(written) == [row for row in expected if round(row[-1]) <= closed_until], sql

    def lose_state():
        service.kill()
        shutil.rmtree(service.directory / "state")
        service.start()

    for disturb in (lambda: signal_workers(service, signal.SIGKILL), lose_state, lambda: None):
        check()
        produce()
        disturb()
    check()

    [(punctual,)] = oracle.sql(f"SELECT count(DISTINCT id) FROM {HOP}").fetchall()
    assert views.caught_up(final[1])["records_late"] == len(times) - punctual > 0

    # The view of a view has each window that a later row of its input has closed.
    totals = {}
    for _, total, _, end in canonical(views.rows(final[0])):
        window_end = (round(end) // 180 + 1) * 180
        totals[window_end] = totals.get(window_end, 0) + round(total)
    del totals[max(totals)]
    assert canonical(views.rows(cascaded)) == canonical((total, end) for end, total in totals.items())
