"""The statements, lookups, bad input and uses of materialized views."""

import json
import os
import random
import re
import subprocess
from pathlib import Path

import psycopg
import pytest
from openlineage.client import event_v2 as openlineage

from system import ROOT
from system.services.schemas import caller

pytestmark = pytest.mark.brokers("standalone", "kafka")


def test_view_from_postgres_is_a_table_with_lookups_and_tombstones(broker, service, cli, views):
    broker.produce(topic := broker.topic(), [("a", {"city": "Oslo", "n": 1}), ("b", {"city": "Rome", "n": 2})])
    with psycopg.connect(f"postgresql://127.0.0.1:{service.postgres_port}", autocommit=True) as connection:
        for _ in range(2):
            connection.execute(
                f"CREATE MATERIALIZED VIEW IF NOT EXISTS cities WITH (lateness = '5 minutes') AS\nSELECT city, sum(n) FROM latest('{topic}') GROUP BY 1;"
            )
        views.caught_up("cities")
        broker.produce(topic, [("b", {"city": "Oslo", "n": 5}), ("never", None)])
        assert views.values("cities").count(None) == 1
        assert connection.execute("SELECT * FROM cities").fetchall() == [("Oslo", 6)]
        row = json.loads(cli.text("views", "get", "cities", "Oslo"))
        assert views.request("POST", "/cities/lookup", {"keys": ["Rome", ["Oslo"], {"city": "Oslo"}]}).ok()["rows"] == [
            None,
            row,
            {"city": "Oslo", "sum": 6},
        ]
        views.request("GET", "/cities/lookup?key=a&key=b").rejected(40002, "city")
        views.request("POST", "/cities/lookup", {"keys": ["a"] * 1001}).rejected(40002, "1000 keys")
        reader = views.create(sql="SELECT count(*) FROM cities")
        views.request("DELETE", "/cities").rejected(40901, reader)
        connection.execute(
            f"DROP MATERIALIZED VIEW {reader}; DROP MATERIALIZED VIEW cities; DROP MATERIALIZED VIEW IF EXISTS cities"
        )
    broker.wait(
        "the topics are gone", lambda: not any("cities" in it for it in broker.admin.list_topics(timeout=60).topics)
    )


def test_follow_streams_changes_and_creates_nothing(broker, cli, cleanup):
    broker.produce(topic := broker.topic(), [{"g": "a"}])
    topics = set(broker.admin.list_topics(timeout=60).topics)
    process = cli.start("query", "--follow", "--max-rows", 3, f"SELECT g, count(*) FROM {topic} GROUP BY g")
    cleanup.callback(process.kill)
    assert json.loads(process.stdout.readline()) == {"_change": "+", "g": "a", "count": 1}
    broker.produce(topic, [{"g": "a"}])
    assert [list(json.loads(it).values()) for it in process.stdout] == [["-", "a", 1], ["+", "a", 2]]
    assert process.wait() == 0 and set(broker.admin.list_topics(timeout=60).topics) <= topics


def test_rejects_what_it_cannot_maintain(broker, views):
    broker.produce(topic := broker.topic(), [{"n": 1}])
    for sql, says in {
        "SELECT now() FROM T": "now",
        "SELECT random() FROM T": "random",
        "SELECT n FROM T LIMIT 1": "ORDER BY",
        "SELECT 1": "at least one topic",
        "SELECT n FROM T WHERE extract(hour FROM now()) > n": "rises with the clock",
        "SELECT a.n FROM T a, T b": "equality",
        "SELECT sum(n) OVER (ORDER BY n GROUPS 1 PRECEDING) FROM T": "GROUPS",
        "SELECT percentile_disc(2) WITHIN GROUP (ORDER BY n) FROM T": "between 0 and 1",
        "SELECT m FROM T": "field named m",
        "SELECT window_start FROM tumble(T, _timestamp, interval '1 month')": "months",
        "SELECT relname FROM pg_class": "system tables",
        "SELECT window_start FROM hop(T, _timestamp, interval '1 hour', interval '1 minute')": "times the slide",
        "SELECT ewma_score(n, 2) OVER (ORDER BY n) FROM T": "alpha",
        "SELECT window_start FROM tumble(T, n, interval '1 hour')": "to_timestamp",
    }.items():
        views.post(sql=re.sub(r"\bT\b", topic, sql)).rejected(40002, says)
    views.post(name=broker.topic(), sql=f"SELECT n FROM {topic}").rejected(40002, "already exists")


def test_late_records_future_times_and_idle_partitions_are_reported(broker, views):
    topic = broker.topic(2)

    def send(*times):
        broker.produce(topic, [{"at": it} for it in times], partition=0)

    send("2024-01-01T10:00:30Z")
    name = views.create(
        sql=f"SELECT window_start, count(*) FROM tumble({topic}, at, interval '1 minute') GROUP BY 1",
        lateness_ms=60_000,
        idle_timeout_ms=100,
        late_topic="late",
    )
    views.wait(name, lambda it: it.get("idle_partitions") == 2)
    for time in ("2025-06-01T00:00:00Z", "2024-01-01T10:05:00Z"):
        send(time)
        views.caught_up(name)
    send("2024-01-01T10:05:00Z", "2999-01-01T00:00:00Z")
    status = views.caught_up(name)
    assert status["watermark_ms"] == 1_704_103_440_000 and "future" in status["warning"]
    send("2024-01-01T10:04:00Z", "2024-01-01T10:00:40Z", "2024-01-01T10:05:01Z")
    assert [count for _, count in sorted(views.rows(name))] == [1, 1, 3, 1, 1]
    assert views.caught_up(name)["records_late"] == len(broker.consume("late")) == 1


def test_bad_records_and_schema_changes_follow_the_error_policy(broker, cli, views, queries):
    broker.produce(topic := broker.topic(), [{"o": {"n": 1}}])
    name = views.create(sql=f"SELECT count(*), sum(10 / o.n) FROM {topic}")
    broker.produce(
        topic,
        [{"o": {"n": 2, "new": 1}, "other": 1}, {"o": {"n": "half"}}, "text", *[{"o": {"n": n}} for n in (5, 0, 10)]],
    )
    views.wait_for_state(name, "failed", "half")
    queries.query(f"SELECT * FROM {name}").rejected(40910, "has failed")
    cli.run("views", "alter", name, "--dead-letter-topic", "rejected")
    assert views.rows(name) == [[4, 18]]
    assert [dict(it.headers())["tailwater.dlq.offset"] for it in broker.consume("rejected")] == [b"2", b"3", b"5"]


def test_error_in_an_aggregated_row_ends_with_its_cause_and_reaches_other_views(broker, views, queries):
    broker.produce(topic := broker.topic(), [("a", {"n": 1}), ("b", {"n": 0}), {"n": 9}])
    name = views.create(sql=f"SELECT 10 / max(n) AS ratio FROM latest('{topic}')")
    reader = views.create(sql=f"SELECT max(ratio) FROM {name}")
    broker.produce(topic, [("a", None)])
    views.wait_for_state(name, "retrying", "by zero")
    queries.query(f"SELECT * FROM {reader}").rejected(40910, "has failed")
    views.request("GET", f"/{reader}/lookup").rejected(50302, "has failed")
    broker.produce(topic, [("c", {"n": 2})])
    assert "no key" in views.caught_up(name)["warning"] and views.rows(reader) == [[5]]


def test_a_row_is_the_same_beside_nulls_and_a_foreign_one_is_an_error(broker, views, queries):
    broker.produce(topic := broker.topic(), [("z", {"x": 1.5}), ("a", {"x": 2.0})])
    views.caught_up(name := views.create(sql=f"SELECT x FROM latest('{topic}')"))
    broker.produce(topic, [("a", {"x": None})])
    assert sorted(views.rows(name), key=repr) == [[1.5], [None]]
    broker.produce(name, [("stray", {"x": 7})])
    queries.query(f"SELECT * FROM {name}").rejected(42211, "another producer")


def test_avro_table_with_a_map_notices_that_it_may_have_missed_tombstones(broker, service, cli, views):
    topic = broker.topic(configs={"cleanup.policy": "compact", "delete.retention.ms": 0})
    schema = json.dumps(
        {"type": "record", "name": "R", "fields": [{"name": "m", "type": {"type": "map", "values": "int"}}]}
    )
    prefix = b"\0" + caller(service.registry)("POST", f"/subjects/{topic}-value/versions", {"schema": schema}).ok()[
        "id"
    ].to_bytes(4)
    broker.produce(topic, [("k", prefix + b"\2\2a\4\0")])
    assert views.rows(name := views.create(sql=f"SELECT m FROM latest('{topic}')")) == [[{"a": 2}]]
    cli.run("views", "pause", name)
    broker.produce(topic, [("k", None)])
    cli.run("views", "resume", name)
    views.wait_for_state(name, "failed", "missed deletions")


def test_corrupt_or_oversized_state_and_a_lost_state_topic(broker, service, cli, views):
    broker.produce(topic := broker.topic(), [{"n": 1}])
    views.caught_up(name := views.create(sql=f"SELECT sum(n) FROM {topic}"))
    service.flags.append("--analytics-view-state=1KiB")
    service.restart()
    views.wait_for_state(name, "failed", "--analytics-view-state")
    service.flags.pop()
    service.restart()
    for file in (service.directory / "state").glob("*/tables/*"):
        file.write_bytes(b"\x55" * 64 + file.read_bytes()[64:])
    broker.produce(topic, [{"n": 2}])
    cli.run("views", "resume", name)
    assert views.rows(name) == [[3]]
    [state] = [it for it in broker.admin.list_topics(timeout=60).topics if it.startswith(f"_tailwater-state-{name}")]
    broker.lift_protection(state)
    broker.delete_topic(state)
    broker.topic(name=state)
    views.wait_for_state(name, "failed", "created again")


@pytest.mark.slow
def test_full_state_disk(broker, service, views, cleanup):
    (state := service.directory / "state").mkdir(parents=True, exist_ok=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1m", "tmpfs", state], check=True)
    cleanup.callback(subprocess.run, ["umount", "--lazy", state])
    broker.produce(topic := broker.topic(), ({"k": os.urandom(2500).hex()} for _ in range(3000)))
    name = views.create(sql=f"SELECT k, count(*) FROM {topic} GROUP BY k")
    views.wait_for_state(name, "retrying", "No space left")
    subprocess.run(["mount", "-o", "remount,size=200m", state], check=True)
    assert [count for _, count in views.rows(name)] == [1] * len(broker.consume(topic))


def test_crdts_converge_under_any_order_and_duplication(broker, views, queries):
    generator, topic = random.Random(1), broker.topic(3)
    updates = [
        {
            "node": f"n{n % 3}",
            "up": n,
            "down": n // 4,
            "time": n // 6,
            "item": f"i{n % 4}",
            "tag": f"t{n % 8}",
            "gone": n in (8, 9, 12),
        }
        for n in range(14)
    ]
    records = [it | {"copy": copy} for copy in range(20) for it in updates + generator.choices(updates, k=5)]
    generator.shuffle(records)
    broker.produce(topic, records)
    sql = f"SELECT crdt_counter(node, up, down), crdt_register(item, time, node), crdt_set(item, tag, gone) FROM {topic} GROUP BY copy"
    assert views.rows(views.create(sql=sql)) == queries.rows(sql) == [[28, "i1", ["i1", "i2", "i3"]]] * 20


def test_apply_orders_jobs_and_lineage_connects_them(broker, cli):
    broker.produce(broker.topic(name="raw"), [{"n": 1}])
    cli.run("consume", "raw", "--group", "readers", "-n", 1)
    file = broker.work / "jobs.yaml"
    file.write_text(
        json.dumps(
            {
                "sinks": {"archive": {"topic": "copied", "parquet": "archive"}},
                "transforms": {"copy": {"input": "a_total", "outputs": ["copied"], "jq": "."}},
                "views": {"a_total": {"sql": "SELECT sum(n) FROM b_rows"}, "b_rows": {"sql": "SELECT n FROM raw"}},
            }
        )
    )
    cli.run("apply", "-f", file)
    file.write_text(cli.text("apply", "export"))
    cli.run("apply", "-f", file, "--diff")
    assert [it["to_kind"] for it in cli.rows("lineage", "raw")] == [
        "group",
        "view",
        "topic",
        "view",
        "topic",
        "transform",
        "topic",
        "sink",
        "table",
    ]
    events = [json.loads(it) for it in cli.text("lineage", "copied", "--openlineage").splitlines()]
    assert [it["job"] for it in cli.rows("lineage", "copied", "--openlineage")] == [it["job"] for it in events]
    assert len(events) == 4
    for it in events:
        parts = {
            "run": openlineage.Run(**it["run"]),
            "job": openlineage.Job(**it["job"]),
            "eventType": openlineage.RunState(it["eventType"]),
        }
        parts |= {
            "inputs": [openlineage.InputDataset(**one) for one in it["inputs"]],
            "outputs": [openlineage.OutputDataset(**one) for one in it["outputs"]],
        }
        assert it.pop("schemaURL") == openlineage.RunEvent(**it | parts).schemaURL
    file.write_text("{sinks: {}, transforms: {}, views: {}}")
    cli.run("apply", "-f", file, "--prune", status=1, says="--allow-destructive")
    cli.run("apply", "-f", file, "--prune", "--allow-destructive")


@pytest.mark.parametrize("script", sorted((ROOT / "examples/processing").glob("*.sh")), ids=lambda it: it.stem)
def test_example_prints_what_its_comments_say(cli, script):
    environment = cli.environment | {"PATH": f"{Path(os.environ['BROKER_BIN']).parent}:{os.environ['PATH']}"}
    done = subprocess.run([script], env=environment, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout.splitlines()) == (
        0,
        re.findall(r"^#> (.*)", script.read_text(), re.MULTILINE),
    ), done.stdout + done.stderr
