"""The sources, steps and outputs of pipelines, and their recovery."""

import json
import re
import shutil
import signal
import threading

import pytest

from system.analytics.captures import LARGE_TEXT, TYPES
from system.analytics.lake import Delta, Lake
from system.analytics.pipelines import WebServer, alter, database_source, new_output, postgres_output, written
from system.analytics.processors import signal_workers, suspended
from system.harness.installation import CACHE

OUTPUTS = ["topic", "kafka", "lake", "postgres", "webhook"]
SOURCES = ["generator", "http", "file", "topics", "database"]
PAIRS = [
    pytest.param(source, output, marks=() if (source, output) in zip(SOURCES, OUTPUTS) else pytest.mark.slow)
    for source in SOURCES
    for output in OUTPUTS
]


@pytest.fixture
def lake(service, cleanup):
    return Lake(service, None, cleanup)


@pytest.mark.parametrize("source, output", PAIRS)
def test_each_source_combines_with_each_output(broker, pipelines, database, lake, cleanup, tmp_path, source, output):
    steps = [{"jq": "select(.value != 1)"}, {"jq": ".value = {n: (.value * 10 + (0, 1))}"}]
    if source == "generator":
        settings = {"value": "{{i}}", "count": 3, "rate": 100}
    elif source == "http":
        pages = {"/hook?after=": b'{"items": [0, 1], "next": "a&b"}', "/hook?after=a%26b": b'{"items": [2]}'}
        settings = {
            "url": WebServer(cleanup, lambda it: (200, pages[it.path])).url + "?after={cursor}",
            "cursor": "/next",
            "interval_ms": 100,
        }
        steps.insert(0, {"jq": ".value = .value.items[]"})
    elif source == "file":
        (tmp_path / "a.log").write_text("0\r\n1\n2\n3")
        settings = {"path": f"{tmp_path}/*.log"}
    elif source == "topics":
        broker.produce(*(settings := [broker.topic()]), ["0", "1", "2"])
    else:
        database.sql("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (0), (1), (2)")
        settings = database_source(database, "t")["database"]
        steps.insert(0, {"jq": ".value |= .payload.after.id"})
    target, read = new_output(output, database, lake, cleanup)
    written(pipelines, name := pipelines.create(source={source: settings}, steps=steps, output=target), 4)
    pipelines.request("DELETE", f"/{name}").ok(204)
    assert read() == [0, 1, 20, 21]
    assert not database.sql("SELECT 1 FROM pg_replication_slots")
    broker.wait(
        "its topics are deleted",
        lambda: not any(f"{name}.." in it for it in broker.admin.list_topics(timeout=60).topics),
    )


@pytest.mark.slow
def test_apply_export_and_commands_with_a_module(broker, cli, tmp_path):
    shutil.copy(CACHE / "guests/guest.wasm", tmp_path)
    (tmp_path / "in.log").write_text("hello\n")
    (file := tmp_path / "pipelines.yaml").write_text("""
pipelines:
  lines:
    source: {file: {path: in.log}}
    steps:
      - jq: .key = "log"
      - wasm: guest.wasm
      - jq: .value |= ascii_upcase
    output: {topic: shouted}
""")
    cli.run("apply", "-f", file)
    cli.run("apply", "-f", file, "--diff")
    assert [it.value() for it in broker.wait("the line arrives", lambda: broker.consume("shouted"))] == [b"HELLO"]
    file.write_text(cli.text("apply", "export"))
    cli.run("apply", "-f", file, "--diff")
    assert "hello" in cli.text("pipelines", "logs", "lines")
    assert any("hello" in row["message"] for row in cli.rows("pipelines", "logs", "lines"))
    assert "in.log" in cli.text("lineage", "shouted")
    cli.run("pipelines", "pause", "lines")
    cli.run("pipelines", "alter", "lines", "--on-error", "skip")
    cli.run("pipelines", "alter", "lines", "--source", "topics: [shouted]", status=1, says="cannot change the source")
    assert "paused" in cli.text("pipelines", "list")
    cli.run("pipelines", "delete", "lines", "-y")
    cli.run(
        "pipelines",
        "create",
        "loop",
        "--source",
        "topics: [shouted]",
        "--output",
        "topic: shouted",
        status=1,
        says="cycle",
    )


@pytest.mark.parametrize("encoding", ["json", pytest.param("avro", marks=pytest.mark.slow)])
def test_upserted_table_equals_its_source(cli, pipelines, database, encoding):
    database.create_types()
    database.sql("CREATE TABLE copy (LIKE types INCLUDING INDEXES)")
    for column in TYPES if encoding == "avro" else ():
        if column != (field := re.sub(r"\W", "_", column)):
            database.sql(f'ALTER TABLE copy RENAME "{column}" TO {field}')
    as_text = [
        f"public.types.{it}"
        for it in (
            "timetz",
            "timestamp",
            "timestamp(3)",
            "interval",
            "bit(1)",
            "bit(10)",
            "varbit(20)",
            "point",
            "hstore",
            "money",
        )
    ]
    name = pipelines.create(
        source=database_source(database, "types", text_columns=as_text, encoding=encoding),
        output=postgres_output(database, "copy", mode="upsert"),
    )
    for statement in [
        "SELECT",
        f"UPDATE types SET text = {LARGE_TEXT} WHERE id = 1; UPDATE types SET integer = 5; UPDATE types SET id = 9 WHERE id = 2; DELETE FROM types WHERE id = 3",
        None,
        "TRUNCATE types",
    ]:
        if statement:
            database.sql(statement)
        else:
            database.sql("UPDATE copy SET id = -id")
            cli.run("pipelines", "snapshot", name, "--all")
        cli.run("pipelines", "status", name, "--wait")
        assert database.sql("SELECT copy::text FROM copy ORDER BY id") == database.sql(
            "SELECT types::text FROM types ORDER BY id"
        )


@pytest.mark.slow
def test_change_that_stops_a_step_is_not_lost(cli, pipelines, database, lake):
    database.sql("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1)")
    table = Delta(lake)
    name = pipelines.create(
        source=database_source(database, "t"),
        steps=[{"jq": 'if .key.payload.id == 3 then error("three") end'}],
        output={"lake": {**table.settings(), "mode": "merge", "commit_interval_ms": 100}},
    )
    written(pipelines, name, 1)
    database.sql("INSERT INTO t VALUES (2), (3), (4); DELETE FROM t WHERE id = 1")
    pipelines.wait_for_state(name, "failed", "three")
    cli.run("pipelines", "alter", name, "--steps", "[]")
    cli.run("pipelines", "status", name, "--wait")
    assert table.select("id") == [(2,), (3,), (4,)]


def test_postgres_rejects_only_the_rows_at_fault(broker, pipelines, database):
    database.sql(
        "CREATE TABLE t (id int PRIMARY KEY, found varchar(20) UNIQUE DEFERRABLE INITIALLY DEFERRED, at interval, data jsonb)"
    )
    topic, dead, hostile = broker.topic(), broker.topic(), "'); $$ \\'--"
    bad = [{"found": "x" * 21}, {"found": hostile}, {"found": "\0"}, {"extra": 1}, {"at": 5}, {"id": "x"}, "no JSON"]
    broker.produce(
        topic,
        [
            {"id": 1, "found": "a"},
            {"id": 1, "found": hostile},
            {"id": 2},
            *(("5", it) for it in bad),
            ("2", None),
            ("3", {"data": "7"}),
        ],
    )
    name = pipelines.create(source={"topics": [topic]}, output=postgres_output(database, "t", mode="upsert"))
    pipelines.wait_for_state(name, "failed", "too long")
    assert database.sql("SELECT id FROM t ORDER BY id") == [(1,), (2,)]
    alter(pipelines, name, on_error="dead-letter", dead_letter_topic=dead)
    assert written(pipelines, name, 5)["records_rejected"] == len(broker.consume(dead)) == len(bad)
    database.sql("REVOKE INSERT ON t FROM cdc")
    broker.produce(topic, [{"id": 4}])
    pipelines.wait_for_state(name, "retrying", "permission denied")
    database.sql("GRANT INSERT ON t TO cdc")
    written(pipelines, name, 6)
    assert database.sql("SELECT id, found, data FROM t ORDER BY id") == [
        (1, hostile, None),
        (3, None, "7"),
        (4, None, None),
    ]


def test_webhook_that_hangs_or_fails_loses_nothing_and_repeats_only_that_request(broker, pipelines, cleanup):
    released, statuses = threading.Event(), [503, 302]
    cleanup.callback(released.set)

    def respond(request):
        if request.body == b"hang":
            released.wait()
        return 422 if request.body == b"bad" else statuses.pop(0) if request.body == b"flaky" and statuses else 200, b""

    server, topic = WebServer(cleanup, respond), broker.topic()
    broker.produce(topic, ["first", "hang", "bad", "flaky", ("a b", None)])
    name = pipelines.create(
        source={"topics": [topic]}, output={"webhook": {"url": server.url, "timeout_ms": 2000}}, on_error="skip"
    )
    pipelines.wait(name, lambda status: status["records_written"] == 1 and "timeout" in (status["error"] or ""))
    seen = len(server.requests)
    released.set()
    assert written(pipelines, name, 4)["records_rejected"] == 1
    assert server.accepted() == [b"first", b"hang", b"flaky", b""]
    assert not [it for it in server.requests[seen:] if it.body == b"first" or it.path != "/hook"]
    assert [server.requests[-1].headers[f"Tailwater-{it}"] for it in ("Key", "Tombstone")] == ["a%20b", "true"]


@pytest.mark.slow
def test_full_buffer_stops_the_source_until_the_output_is_back(broker, cli, pipelines, cleanup):
    server = WebServer(cleanup, lambda _: (429, b""))
    name = pipelines.create(
        source={"generator": {"value": "{{i}}", "rate": 1000, "count": 100}},
        steps=[{"jq": '.key = .value | .value = "x" * 200000'}],
        output={"webhook": {"url": server.url}},
        buffer_bytes=1 << 20,
    )
    [buffer] = pipelines.wait(name, lambda status: "buffer is full" in (status["warning"] or ""))["partitions"]
    assert len(broker.consume(buffer["topic"])) < 100
    server.respond = lambda _: (200, b"")
    written(pipelines, name, 100)
    assert [int(it.headers["Tailwater-Key"]) for it in server.requests if it.status == 200] == list(range(100))
    broker.lift_protection(buffer["topic"])
    cli.run("topics", "alter", buffer["topic"], "--config", "retention.ms=1000000", "-y")
    pipelines.wait_for_state(name, "failed", "would lose undelivered records")


@pytest.mark.parametrize("kind", ["topic", "kafka"])
def test_oversized_record_follows_the_error_policy(broker, pipelines, kind):
    source, target = broker.topic(), broker.topic(configs={"max.message.bytes": "2000"})
    broker.produce(source, ["a", str(list(range(5000))), "b"])
    name = pipelines.create(
        source={"topics": [source]},
        output={kind: target if kind == "topic" else {"bootstrap": broker.bootstrap, "topic": target}},
        on_error="skip",
    )
    assert written(pipelines, name, 2)["records_rejected"] == 1
    assert [it.value() for it in broker.consume(target)] == [b"a", b"b"]


def test_failed_source_is_reported_and_the_buffer_is_still_delivered(pipelines, cleanup):
    responses = iter([(500, b"error"), (200, b"page"), (200, bytes(9 << 20))])
    source, target = WebServer(cleanup, lambda _: next(responses)), WebServer(cleanup, lambda _: (429, b""))
    name = pipelines.create(
        source={"http": {"url": source.url, "interval_ms": 100}}, output={"webhook": {"url": target.url}}
    )
    pipelines.wait_for_state(name, "failed", "the response exceeds")
    target.respond = lambda _: (200, b"")
    pipelines.wait(name, lambda status: status["records_written"])
    assert target.accepted() == [b"page"]


@pytest.mark.slow
def test_each_output_keeps_its_guarantee_through_kills_and_a_suspended_instance(
    broker, service, start_service, pipelines, database, lake, cleanup, tmp_path
):
    (file := tmp_path / "numbers").touch()
    outputs, numbers = {kind: new_output(kind, database, lake, cleanup) for kind in OUTPUTS}, []
    names = [
        pipelines.create(source={"file": {"path": str(file)}}, output=settings) for settings, _ in outputs.values()
    ]

    def append_and_wait(instance):
        before = len(numbers)
        numbers.extend(range(before, before + 500))
        with file.open("a") as lines:
            lines.writelines(json.dumps({"n": n}) + "\n" for n in numbers[before:])
        instance.wait_for_job("pipelines", names[0], lambda job: job["status"]["records_written"] > before)

    for fault in 2 * [
        service.restart,
        lambda: signal_workers(service, signal.SIGKILL),
        lambda: database.server.restart("immediate"),
        broker.restart,
    ]:
        append_and_wait(service)
        fault()
    append_and_wait(service)
    other = start_service()
    append_and_wait(service)
    with suspended(service):
        append_and_wait(other)
        for name in names:
            other.wait_for_job(
                "pipelines", name, lambda job: job["instance"] == other.url and job["status"]["state"] == "running"
            )
    append_and_wait(service)
    for kind, (_, read) in outputs.items():
        broker.wait(f"{kind} has the last record", lambda read=read: numbers[-1] in read())
        assert (list(dict.fromkeys(read())) if kind == "kafka" else read()) == numbers, kind
