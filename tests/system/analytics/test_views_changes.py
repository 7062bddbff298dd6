"""Views follow drifting types and replaced queries, also through kills, and can write Avro."""

import json
import random
import shutil
import signal
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path

import duckdb
import pytest
from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroDeserializer
from confluent_kafka.serialization import MessageField, SerializationContext

from system.analytics.processors import signal_workers, table
from system.analytics.test_views_differential import canonical

pytestmark = pytest.mark.brokers("standalone")


def replace(views, name, sql, **options):
    return views.request("PUT", f"/{name}", {"name": name, "view": {"sql": sql, **options}})


def lookup(views, name, *keys):
    return views.request("POST", f"/{name}/lookup", {"keys": keys}).ok()["rows"]


def kill_and_lose_cache(service):
    service.kill()
    shutil.rmtree(service.directory / "state")
    service.start()


class Drift:
    """A topic whose field x gains fractions, whose z is null at first, and whose object o gains a field."""

    def __init__(self, broker):
        self.broker = broker
        self.topic = broker.topic(2, {"retention.ms": -1})
        self.random = random.Random(7)
        self.count = 0
        self.oracle = duckdb.connect()
        self.oracle.sql("CREATE TABLE stream (id int, _key text, g text, x double, z int, o struct(n int, m int))")
        self.oracle.sql(
            "CREATE VIEW latest AS FROM stream QUALIFY id = max(id) OVER (PARTITION BY _key) AND g IS NOT NULL"
        )

    def produce(self, stage):
        pick = self.random.choice
        records = []
        for _ in range(40):
            self.count += 1
            key = f"k{pick(range(12))}"
            row = {
                "id": self.count,
                "g": pick(["g0", "g1", "g2"]),
                "x": pick([1, 5, 10, -3] + [10.5, -0.25] * (stage >= 1)),
                "z": pick([None] + [9, 12] * (stage >= 2)),
                "o": {"n": pick(range(3))} | ({"m": pick(range(3))} if stage >= 3 else {}),
            }
            records.append((key, row))
            values = [row["id"], key, row["g"], row["x"], row["z"], {"m": None} | row["o"]]
            self.oracle.execute("INSERT INTO stream VALUES (?, ?, ?, ?, ?, ?)", values)
        self.broker.produce(self.topic, records)

    def ours(self, template):
        return template.format(stream=self.topic, latest=f"latest('{self.topic}')")

    def expected(self, template):
        return canonical(self.oracle.sql(template.format(stream="stream", latest="latest")).fetchall())


def test_drifting_types_equal_batch_results_through_kills(broker, service, views, queries):
    templates = [
        "SELECT g, sum(x), avg(x), min(x), count(DISTINCT x), count(z), sum(z), max(z) FROM {latest} GROUP BY g",
        "SELECT x, count(*) AS n FROM {latest} GROUP BY x",
        "SELECT l.x, r.z, r.o FROM {latest} l JOIN {latest} r ON l.x = r.x AND l.g < r.g",
        "SELECT id, x FROM {latest} ORDER BY x DESC, id LIMIT 3",
        "SELECT id, x, z, o FROM {stream} WHERE x > 2",
        # Division stops rounding, so these views are rebuilt.
        "SELECT g, sum(x / 4) FROM {latest} GROUP BY g",
        "SELECT id, x / 4 AS quarter FROM {stream}",
    ]
    drift = Drift(broker)
    drift.produce(0)
    created = {views.create(sql=drift.ours(template)): template for template in templates}
    names = list(created)
    for index, reader in ((1, "SELECT sum(x * n), max(x) FROM {}"), (6, "SELECT count(*), sum(quarter) FROM {}")):
        created[views.create(sql=reader.format(names[index]))] = reader.format(f"({templates[index]})")
    for name in created:
        views.caught_up(name)

    def kill_workers():
        signal_workers(service, signal.SIGKILL)

    for stage, disturb in ((1, kill_workers), (2, lambda: kill_and_lose_cache(service)), (3, kill_workers)):
        drift.produce(stage)
        disturb()
        drift.produce(stage)
        views.caught_up(names[0])

    for name, template in created.items():
        assert views.caught_up(name)["records_rejected"] == 0
        # A row that was written before o gained m lacks that member in the topic.
        written = [
            [cell | {"m": cell.get("m")} if type(cell) is dict else cell for cell in row] for row in views.rows(name)
        ]
        rows = queries.rows(f"SELECT * FROM {name}")
        assert canonical(rows) == canonical(written) == drift.expected(template), template
    for template in templates:
        assert canonical(queries.rows(drift.ours(template))) == drift.expected(template), template

    counts = dict(drift.oracle.sql("SELECT x, count(*) FROM latest GROUP BY x").fetchall())
    assert [row["n"] for row in lookup(views, names[1], *counts)] == list(counts.values())


def test_types_widen_after_retention_has_deleted_the_input(broker, cli, views, queries):
    topic = broker.topic()
    broker.produce(topic, [{"g": "a", "x": 10, "z": None}, {"g": "b", "x": 5, "z": None}])
    totals = views.create(sql=f"SELECT g, sum(x), avg(x), max(z) FROM {topic} GROUP BY g")
    copies = views.create(sql=f"SELECT * FROM {topic}")
    halves = views.create(sql=f"SELECT sum(x / 2) FROM {topic}")
    for name in (totals, copies, halves):
        views.caught_up(name)

    broker.delete_records(topic, 2)
    broker.produce(topic, [{"g": "a", "x": 10.5, "z": 9, "new": True}])
    assert sorted(views.rows(totals)) == [["a", 20.5, 10.25, 9], ["b", 5, 5, None]]
    assert lookup(views, totals, "b")[0]["sum"] == 5
    views.caught_up(copies)
    assert queries.rows(f"SELECT x, new FROM {copies} ORDER BY x") == [[5, None], [10, None], [10.5, True]]

    # This view's earlier results were rounded, and their records are gone.
    views.wait_for_state(halves, "failed", "--skip-deleted")
    cli.run("views", "resume", halves, "--skip-deleted")
    assert views.rows(halves) == [[5.25]]


def test_replacement_keeps_the_groups_of_an_aggregate(broker, cli, views, queries):
    topic = broker.topic()
    broker.produce(topic, [{"g": g, "n": n} for g, n in (("a", 1), ("b", 5), ("b", 5), ("c", 20))])
    name = views.create(sql=f"SELECT g, sum(n) AS total FROM {topic} GROUP BY g HAVING sum(n) < 15")
    reader = views.create(sql=f"SELECT sum(total) FROM {name}")
    views.caught_up(name)
    broker.delete_records(topic, 4)

    query = f"SELECT g, sum(n) AS total FROM {topic} GROUP BY g HAVING sum(n) > 5"
    cli.run("query", f"CREATE OR REPLACE MATERIALIZED VIEW {name} WITH (lateness = '5 minutes') AS {query}")
    written = [(message.key(), message.value()) for message in broker.consume(name)][:2]
    assert sorted(views.rows(name)) == [["b", 10], ["c", 20]]
    assert [(message.key(), message.value()) for message in broker.consume(name)] == [
        *written,
        (b'{"g":"a"}', None),
        (b'{"g":"c"}', b'{"g":"c","total":20}'),
    ]

    cli.run("views", "alter", name, "--sql", query.replace("AS total", "AS total, -sum(n) AS debt"))
    broker.produce(topic, [{"g": "a", "n": 9}])
    cli.run("views", "status", name, "--wait")
    assert lookup(views, name, "a") == [{"g": "a", "total": 10, "debt": -10}]
    assert views.rows(reader) == queries.rows(f"SELECT -sum(debt) FROM {name}") == [[40]]

    replace(views, name, f"SELECT g, count(*) FROM {topic} GROUP BY g").rejected(40901, reader)
    replace(views, name, f"SELECT g, max(g) AS total FROM {topic} GROUP BY g").rejected(40901, reader)
    replace(views, name, f"SELECT g, sum AS total FROM {reader}, {topic}").rejected(40002, "")


def test_rebuild_switches_to_other_topics_through_kills(broker, service, views, queries):
    old, new = broker.topic(), broker.topic(3)
    broker.produce(old, [{"g": f"old{n}", "n": n} for n in range(5)])
    broker.produce(new, [{"g": f"g{n % 4000}", "n": n} for n in range(20_000)])
    name = views.create(sql=f"SELECT g, max(n) AS top FROM {old} GROUP BY g")
    reader = views.create(sql=f"SELECT count(*), sum(top) FROM {name}")
    assert views.rows(name) and views.rows(reader) == [[5, 10]]

    query = f"SELECT g, min(n) AS top, count(*) AS n FROM {new} GROUP BY g"
    replace(views, name, query).ok()
    kills = 0

    def has_switched(status):
        # Each worker is killed after its first commit that the status shows. The delay before a restart doubles.
        nonlocal kills, last_commit
        if status["state"] == "running" and "rebuild" not in status:
            return True
        if status["last_commit_ms"] != last_commit and kills < 6:
            last_commit, kills = status["last_commit_ms"], kills + 1
            broker.produce(new, [{"g": "g0", "n": -kills}])
            signal_workers(service, signal.SIGKILL)
        return False

    last_commit = None
    views.wait(name, has_switched)
    expected = sorted(queries.rows(query))
    assert kills > 0 and sorted(views.rows(name)) == sorted(queries.rows(f"SELECT * FROM {name}")) == expected
    assert views.rows(reader) == [[4000, sum(top for _, top, _ in expected)]]

    broker.wait("the old topic is released", lambda: views.request("GET", f"/{name}").ok()["spec"]["topic"] == new)
    broker.delete_topic(old)
    broker.produce(new, [{"g": "last", "n": 1}])
    views.caught_up(name)
    assert lookup(views, name, "last", "old1") == [{"g": "last", "top": 1, "n": 1}, None]


def test_failing_replacement_leaves_the_view_working_and_a_good_one_repairs_it(broker, cli, views, queries):
    topic = broker.topic()
    broker.produce(topic, [{"n": 1}, {"n": 5}])
    name = views.create(sql=f"SELECT 10 / n AS ratio FROM {topic}")
    views.caught_up(name)

    replace(views, name, f"SELECT 10 / (n - 5) AS ratio FROM {topic}").ok()
    cli.run("views", "status", name, "--wait", status=1, says="division by zero")
    broker.produce(topic, [{"n": 2}])
    assert views.rows(name) == [[10], [2], [5]]

    broker.produce(topic, [{"n": 0}])
    views.wait_for_state(name, "failed", "by zero")
    file = broker.work / "views.yaml"
    file.write_text(json.dumps({"views": {name: {"sql": f"SELECT 20 / n AS ratio FROM {topic} WHERE n > 1"}}}))
    cli.run("apply", "-f", file)
    assert views.rows(name) == queries.rows(f"SELECT * FROM {name}") == [[4], [10]]


def test_avro_rows_are_read_by_a_deserializer_sql_lookups_and_views(broker, service, cli, views, queries):
    topic = broker.topic()
    broker.produce(topic, [{"g": "a", "x": 10, "o": {"tags": ["t"]}}], timestamp=1_750_000_000_000)
    query = f"SELECT g, sum(x) AS total, max(_timestamp) AS last, max(o.tags) AS tags FROM {topic} GROUP BY g"
    name = views.create(sql=query)
    reader = views.create(sql=f"SELECT sum(total), max(last) FROM {name}")
    cli.run("query", f"CREATE OR REPLACE MATERIALIZED VIEW {name} WITH (format = 'avro') AS {query}")
    deserialize = AvroDeserializer(SchemaRegistryClient({"url": service.registry}))

    def last_row():
        views.caught_up(name)
        return deserialize(broker.consume(name)[-1].value(), SerializationContext(name, MessageField.VALUE))

    last = datetime.fromtimestamp(1_750_000_000, UTC)
    assert last_row() == {"g": "a", "total": Decimal(10), "last": last, "tags": ["t"]}
    broker.produce(topic, [{"g": "b", "x": 0.5}], timestamp=1_750_000_000_000)
    assert last_row() == {"g": "b", "total": 0.5, "last": last, "tags": None}

    assert queries.rows(f"SELECT g, total, tags FROM {name} ORDER BY g") == [["a", 10, ["t"]], ["b", 0.5, None]]
    assert lookup(views, name, "b")[0]["total"] == 0.5
    assert canonical(views.rows(reader)) == canonical([[10.5, last]])
    views.post(sql=f'SELECT x AS "a b" FROM {topic}', format="avro").rejected(40002, "a b")


def worker_directory(service):
    """Returns the directory in /proc of the service's only job."""
    children = Path(f"/proc/{service.process.pid}/task").glob("*/children")
    workers = [Path("/proc", pid) for file in children for pid in file.read_text().split()]
    [job] = [worker for worker in workers if (worker / "comm").read_text().startswith("tailwater-job")]
    return job


@pytest.mark.slow
def test_counting_by_random_keys_writes_little_at_any_size(broker, service, views):
    generator = random.Random(1)
    topic = broker.topic()
    broker.produce(topic, [{"k": "first", "n": 0}])
    name = views.create(sql=f"SELECT k, count(*) FROM {topic} GROUP BY k")

    # The store first writes at about 110,000 keys, and has compacted its tables by 800,000.
    batch = 20_000
    for records in range(batch, 800_001, batch):
        broker.produce(topic, ({"k": generator.randbytes(8).hex(), "n": 1_000_000_000} for _ in range(batch)))
        views.caught_up(name)

        worker = worker_directory(service)
        counters = dict(line.split(": ") for line in (worker / "io").read_text().splitlines())
        written = int(counters["write_bytes"]) / records
        cpu_ticks = sum(map(int, (worker / "stat").read_text().split()[13:15]))
        print(f"{records} keys: {written:.0f} bytes written for each record, {cpu_ticks} CPU ticks in all")
        assert written <= 400
    assert written > 0


def test_drift_does_not_rewrite_the_results_of_a_lookup_join_unasked(broker, cli, views):
    broker.produce(prices := broker.topic(), [("a", {"n": 1})])
    broker.produce(orders := broker.topic(), [{"id": 1, "item": "a"}])
    lookup_join = f"{orders} o JOIN {prices} FOR SYSTEM_TIME AS OF PROCTIME() p ON p._key = o.item"
    views.caught_up(name := views.create(sql=f"SELECT o.id, p.n FROM {lookup_join}"))

    broker.produce(prices, [("a", {"n": 2}), ("b", {"n": "text"})])
    views.wait_for_state(name, "failed", "lookup join")
    assert [json.loads(message.value()) for message in broker.consume(name)] == [{"id": 1, "n": 1}]

    cli.run("views", "resume", name, "--skip-deleted")
    assert views.rows(name) == [[1, 2]]


def test_replacement_keeps_the_format_and_a_ttl_can_be_removed(broker, cli, views):
    broker.produce(topic := broker.topic(), [{"g": "a"}])
    query = f"SELECT g, count(*) FROM {topic} GROUP BY g"
    views.caught_up(name := views.create(sql=query, format="avro", ttl_ms=3_600_000))

    def settings():
        return views.request("GET", f"/{name}").ok()["spec"]["view"]

    cli.run("views", "alter", name, "--ttl", "never")
    assert settings().get("ttl_ms") is None
    cli.run("query", f"CREATE OR REPLACE MATERIALIZED VIEW {name} AS {query} HAVING count(*) > 0")
    assert settings()["format"] == "avro"


@pytest.mark.parametrize(
    ("statement", "says"),
    [
        ("SELECT * FROM TABLE(TUMBLE(TABLE t, DESCRIPTOR(at), INTERVAL '1' MINUTE))", "FROM tumble"),
        ("SELECT * FROM a ASOF LEFT JOIN b ON a.k = b.k AND a.t >= b.t", "is a left join"),
        ("SELECT count(*) FROM t GROUP BY k EMIT CHANGES", "EMIT ON WINDOW CLOSE"),
        ("CREATE SOURCE s (n int)", "already a table"),
        ("CREATE MATERIALIZED VIEW v WITH (latenes = '1 hour') AS SELECT 1", "invalid option `latenes"),
    ],
)
def test_other_spellings_get_advice(cli, statement, says):
    cli.run("query", statement, status=1, says=says)


def test_sums_above_joins_and_sessions_keep_their_state_when_widened(broker, views):
    broker.produce(customers := broker.topic(), [("a", {"n": 1})])
    broker.produce(orders := broker.topic(), [("a", {"x": 1})] * 2)
    names = [
        views.create(sql=sql)
        for sql in (
            f"SELECT sum(o.x) FROM {orders} o JOIN latest('{customers}') c ON c._key = o._key GROUP BY c.n",
            f"SELECT sum(m) FROM (SELECT sum(x) m FROM {orders} GROUP BY _key)",
            f"SELECT sum(x), window_start FROM session({orders}, _timestamp, interval '1 hour') GROUP BY 2",
        )
    ]
    for name in names:
        views.caught_up(name)

    broker.delete_records(orders, 2)
    broker.produce(orders, [("a", {"x": 1.5})])
    assert [[row[0] for row in views.rows(name)] for name in names] == [[3.5]] * 3


def test_subquery_of_a_window_keeps_its_strings_and_lookup_joins(broker, views):
    broker.produce(prices := broker.topic(), [("a", {"n": 1})])
    broker.produce(orders := broker.topic(), [{"item": "a"}])
    lookup_join = f"{orders} o JOIN {prices} FOR SYSTEM_TIME AS OF PROCTIME() p ON p._key = o.item"
    source = f"(SELECT 'a''''b' AS v, p.n, o._timestamp AS ts FROM {lookup_join})"
    name = views.create(sql=f"SELECT v, n FROM tumble({source}, ts, interval '1 second')")
    assert views.rows(name) == [["a''b", 1]]


def test_decimal_arithmetic_and_new_fields_do_not_stop_a_view_without_its_input(broker, views):
    broker.produce(topic := broker.topic(), [{"g": 1, "x": 1}, {"g": 1, "x": 2}, {"g": 2, "x": 1}])
    taxes = views.create(sql=f"SELECT x * 0.5 FROM {topic}")
    totals = views.create(sql=f"SELECT g, sum(x * 1.25), avg(x * 0.5) FROM {topic} GROUP BY g HAVING sum(x * 1.25) < 4")
    ranked = f"SELECT *, row_number() OVER (PARTITION BY g ORDER BY _offset DESC) AS place FROM {topic}"
    newest = views.create(sql=f"SELECT * FROM ({ranked}) WHERE place = 1")
    for name in (taxes, totals, newest):
        views.caught_up(name)

    broker.delete_records(topic, 3)
    broker.produce(topic, [{"g": 1, "x": 0.5}, {"g": 2, "x": 0.5, "extra": True}])
    assert views.rows(taxes) == [[0.5], [1], [0.5], [0.25], [0.25]]
    assert views.rows(totals) == [[2, 1.875, 0.375]]
    assert [row[1] for row in views.rows(newest)] == [0.5, 0.5]
    assert "leaves out the new field extra" in views.caught_up(newest)["warning"]


def test_replacement_keeps_the_windows_that_the_clock_has_closed(broker, cli, views):
    broker.produce(topic := broker.topic(), [{"x": 1, "at": f"2024-01-01T00:00:0{second}Z"} for second in (0, 3)])
    windows = f"FROM tumble({topic}, at, interval '10 seconds') GROUP BY window_start EMIT ON WINDOW CLOSE"
    name = views.create(sql=f"SELECT sum(x) {windows}", lateness_ms=0, idle_timeout_ms=1000)
    views.wait(name, lambda status: status["records_written"] == 1)

    cli.run("views", "alter", name, "--sql", f"SELECT sum(x + 1) {windows}")
    cli.run("views", "status", name, "--wait")
    assert views.rows(name) == [[4]]


def edit_ledger(broker, cli, views, name, *replacements):
    """Makes a view's state look as if another build had written it, by replacing bytes in its CBOR ledger."""
    views.caught_up(name)
    cli.run("views", "pause", name)
    views.wait(name, lambda status: status["state"] == "paused")

    [topic] = [topic for topic in broker.admin.list_topics().topics if topic.startswith(f"_tailwater-state-{name}..")]
    entry = [message for message in broker.consume(topic) if message.key().endswith(b"\0versions")][-1]
    ledger = entry.value()
    for old, new in replacements:
        assert old in ledger
        ledger = ledger.replace(old, new)
    broker.produce(topic, [(entry.key(), ledger)])
    cli.run("views", "resume", name)


# A stored plan with another operator, and one with neither a description nor a matching digest.
OTHER_OPERATOR = [(b"Aggregate 1", b"Aggregato 1")]
ONLY_OTHER_DIGEST = [(b"ioperators", b"iunknown_1"), (b"flayout", b"fdigest")]


@pytest.mark.parametrize("replacements", [OTHER_OPERATOR, ONLY_OTHER_DIGEST])
def test_state_of_another_planner_is_rebuilt_from_the_input(broker, cli, views, replacements):
    broker.produce(topic := broker.topic(), [{"g": "a", "x": 10}, {"g": "b", "x": 5}])
    name = views.create(sql=f"SELECT g, sum(x) FROM {topic} GROUP BY g")
    edit_ledger(broker, cli, views, name, *replacements)

    broker.produce(topic, [{"g": "a", "x": 1}])
    assert sorted(views.rows(name)) == [["a", 11], ["b", 5]]
    assert lookup(views, name, "b")[0]["sum"] == 5
    assert [json.loads(row.value())["g"] for row in broker.consume(name)].count("b") == 1


def test_state_of_another_planner_is_not_rebuilt_unasked_from_part_of_the_input(broker, cli, views):
    broker.produce(topic := broker.topic(), [{"g": "a", "x": 10}, {"g": "b", "x": 5}])
    name = views.create(sql=f"SELECT g, sum(x) FROM {topic} GROUP BY g")
    views.caught_up(name)
    broker.delete_records(topic, 1)
    edit_ledger(broker, cli, views, name, *OTHER_OPERATOR)

    views.wait_for_state(name, "failed", "--skip-deleted")
    assert sorted(table(broker, name)) == [["a", 10], ["b", 5]]

    cli.run("views", "resume", name, "--skip-deleted")
    broker.produce(topic, [{"g": "b", "x": 1}])
    assert views.rows(name) == [["b", 6]]


def test_state_is_kept_if_only_the_planners_spelling_differs(broker, cli, views):
    broker.produce(topic := broker.topic(), [{"g": "a", "x": 10}])
    name = views.create(sql=f"SELECT g, sum(x) FROM {topic} GROUP BY g")
    views.caught_up(name)
    broker.delete_records(topic, 1)
    edit_ledger(broker, cli, views, name, (b"flayout", b"fdigest"), (b"Result 1", b"Filter 1"))

    broker.produce(topic, [{"g": "a", "x": 1}])
    assert views.rows(name) == [["a", 11]]


def test_earlier_skip_deleted_does_not_allow_a_rebuild_for_another_planner(broker, cli, views):
    broker.produce(topic := broker.topic(), [{"g": "a", "x": 10}])
    name = views.create(sql=f"SELECT g, sum(x) FROM {topic} GROUP BY g", ttl_ms=3_600_000)
    for _ in range(2):
        edit_ledger(broker, cli, views, name, *OTHER_OPERATOR)
        views.wait_for_state(name, "failed", "--skip-deleted")
        cli.run("views", "resume", name, "--skip-deleted")
        assert views.rows(name) == [["a", 10]]


def test_rebuild_for_another_planner_keeps_the_closed_windows(broker, cli, views):
    broker.produce(topic := broker.topic(), [{"x": 1, "at": "2024-01-01T00:00:00Z"}])
    windows = f"FROM tumble({topic}, at, interval '10 seconds') GROUP BY window_start EMIT ON WINDOW CLOSE"
    name = views.create(sql=f"SELECT sum(x) {windows}", lateness_ms=0, idle_timeout_ms=3000)
    views.wait(name, lambda status: status["records_written"] == 1)

    edit_ledger(broker, cli, views, name, *OTHER_OPERATOR)
    views.wait_for_state(name, "failed", "--skip-deleted")
    cli.run("views", "resume", name, "--skip-deleted")
    cli.run("views", "status", name, "--wait")
    assert views.rows(name) == [[1]]
