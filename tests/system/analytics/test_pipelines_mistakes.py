"""Common mistakes with pipelines and connectors, and the remedies that their messages name."""

import json
import re
from pathlib import Path

import pytest
from confluent_kafka.admin import NewPartitions

from system.analytics.captures import marker
from system.analytics.connectors import Connector
from system.analytics.lake import change
from system.analytics.mysql import MySql, MySqlDatabase
from system.analytics.pipelines import database_source, postgres_output, written
from system.harness.visitor import Visitor, field
from system.harness.web import authority

pytestmark = [pytest.mark.slow, pytest.mark.brokers("standalone", "cluster")]
DOCS = Path(__file__).parents[3] / "docs/pipelines.md"
SELECT = 'select(.value.payload.after.status == "new")'


@pytest.fixture
def copying(database):
    database.sql(
        "CREATE TABLE t (id int PRIMARY KEY, status text, note text, total numeric(4,2), day date DEFAULT '2026-01-02'); CREATE TABLE copy (LIKE t INCLUDING INDEXES); INSERT INTO t VALUES (1, 'new')"
    )
    return {
        "source": database_source(database, "t", decimals="string"),
        "output": postgres_output(database, "copy", mode="upsert"),
    }


@pytest.mark.parametrize(
    "step, statement, says",
    [
        (SELECT, "DELETE FROM t", "delete of id=1 .* drop it"),
        (SELECT, "UPDATE t SET status = 'paid'", "update of id=1 .* drop it"),
        ('.value //= {status: "gone"}', "DELETE FROM t", "delete of id=1 .* into a row"),
        ('if .value.payload.op == "d" then .key = 9 end', "DELETE FROM t", "delete of id=1 .* only from `.key`"),
        (SELECT, "TRUNCATE t", "TRUNCATE of .* drop it"),
        (
            "if .value.payload.after.note then .key = .value.payload.after.note end",
            "UPDATE t SET note = '7', status = 'paid'",
            "update of id=1 .* only from `.key`",
        ),
        ('.value.payload.after.note = "x"', "DELETE FROM t", "delete of id=1 .* step 2: .* correct the steps"),
    ],
)
def test_step_that_loses_a_change_fails_and_the_documented_steps_repair_it(
    cli, pipelines, database, copying, step, statement, says
):
    written(pipelines, name := pipelines.create(**copying, steps=[{"jq": "."}, {"jq": step}]), 1)
    database.sql(statement)
    assert re.search(says, pipelines.wait(name, lambda status: status["state"] == "failed")["error"])
    steps = [{"jq": it} for it in ["select(.value)", *re.findall("- jq: (if .*)", DOCS.read_text())]]
    cli.run("pipelines", "alter", name, "--steps", json.dumps(steps))
    database.sql("INSERT INTO t VALUES (2, 'new', 'private', 1.25), (3, 'paid', '', 0)")
    cli.run("pipelines", "status", name, "--wait")
    assert database.sql("SELECT copy::text FROM copy") == [("(2,new,x,1.25,2026-01-02)",)]


@pytest.mark.parametrize(
    "jq, records, outcome",
    [
        ("select(.value)", [("1", {"v": 1}), ("1", None)], "keep deleted rows"),
        (".value |= {v}", [("1", {"v": 1}), ("1", None)], "keep deleted rows"),
        ("select(.value.after)", [change("c", id=1), change("d", id=1)], "keep deleted rows"),
        ("select(.key)", [change("t")], "keep deleted rows"),
        ("select(.value.v != 2)", [("1", {"v": 1}), ("1", {"v": 2})], "keep outdated rows"),
        (".key = .value.v", [("1", {"v": 5})], "only from `.key`"),
        (".key = (.value.id // 0)", [("1", {"id": 1}), ("1", None)], "only from `.key`"),
        (".key = .offset", [("1", {"v": 5})], "only from `.key`"),
        ("select(.timestamp > 1000) | .key = (.timestamp / 86400000 | floor)", [("1", {"v": 5})], "only from `.key`"),
        ("select(.timestamp > 1000) | .key += 10", [("1", {"v": 1})], [(11,)]),
        ("., (.value = {v: 0})", [("1", None)], "keep deleted rows"),
        ("del(.key)", [("1", {"id": 5})], "only from `.key`"),
        (".key += (10, 20)", [("1", {"v": 1}), ("2", {"v": 2}), ("1", None)], [(12,), (22,)]),
        ('select(.value.op != "d")', [change("c", id=1), change("c", id=2), change("d", id=1)], [(2,)]),
        ("select(.value.v > 1) | .key = .value.v", [{"v": 1}, {"v": 2}], [(2,)]),
    ],
)
def test_steps_leave_no_stale_row_of_a_topic(broker, cli, pipelines, database, jq, records, outcome):
    database.sql("CREATE TABLE t (id int PRIMARY KEY, v int)")
    broker.produce(topic := broker.topic(), records)
    name = pipelines.create(
        source={"topics": [topic]}, steps=[{"jq": jq}], output=postgres_output(database, "t", mode="upsert")
    )
    if isinstance(outcome, str):
        pipelines.wait_for_state(name, "failed", outcome)
        cli.run("pipelines", "alter", name, "--allow-stale-rows")
    cli.run("pipelines", "status", name, "--wait")
    if isinstance(outcome, list):
        assert database.sql("SELECT id FROM t ORDER BY id") == outcome


def test_truncate_among_partitions_is_rejected(broker, pipelines, copying):
    broker.produce(topic := broker.topic(2), [change("t")], partition=0)
    pipelines.wait_for_state(pipelines.create(**copying | {"source": {"topics": [topic]}}), "failed", "no order")


def test_added_partition_is_remembered_after_a_restart(broker, pipelines, copying):
    name = pipelines.create(**copying | {"source": {"topics": [topic := broker.topic()]}})
    broker.admin.create_partitions([NewPartitions(topic, 2)])[topic].result()
    broker.produce(topic, [change("c", id=1)], partition=1)
    written(pipelines, name, 1)
    pipelines.request("POST", f"/{name}/pause").ok()
    broker.produce(topic, [change("t")], partition=0)
    pipelines.request("POST", f"/{name}/resume").ok()
    pipelines.wait_for_state(name, "failed", "no order")


@pytest.mark.parametrize("mode, value", [("upsert", 7), ("insert", None)])
def test_added_column_repeats_rows_only_for_an_output_that_replaces_them(
    cli, pipelines, database, copying, mode, value
):
    written(
        pipelines, name := pipelines.create(**copying | {"output": postgres_output(database, "copy", mode=mode)}), 1
    )
    database.sql("ALTER TABLE copy ADD n int; ALTER TABLE t ADD n int DEFAULT 7")
    assert ("pipelines snapshot" in cli.text("pipelines", "status", name, "--wait")) == (value is None)
    assert database.sql("SELECT id, n FROM copy") == [(1, value)]


@pytest.mark.parametrize("steps", [[], [{"jq": "del(.key) | .value |= .payload.after"}]])
def test_added_column_is_announced_in_a_topic_only_without_steps(broker, cli, pipelines, database, copying, steps):
    written(
        pipelines,
        name := pipelines.create(source=copying["source"], steps=steps, output={"topic": (topic := broker.topic())}),
        1,
    )
    database.sql("ALTER TABLE t ADD n int DEFAULT 7")
    assert ("pipelines snapshot" in cli.text("pipelines", "status", name, "--wait")) == bool(steps)
    messages = broker.consume(topic)
    assert len([message for message in messages if message.value()]) == 1
    assert marker(messages[-1]) == (None if steps else {"type": "columns", "filled": ["n"]})


def test_apply_knows_that_an_unreachable_database_has_changed_nothing(cli, tmp_path):
    for section, settings in [
        ("cdc", {"postgres": "postgres://u@127.0.0.1:1/d", "tables": ["s.t"]}),
        ("cdc", {"mysql": "mysql://u@127.0.0.1:1", "tables": ["s.t"]}),
    ]:
        (file := tmp_path / "jobs.yaml").write_text(json.dumps({section: {"unreachable": settings}}))
        cli.run("apply", "-f", file, status=1, says="failed: create")


def test_buffered_record_is_replaced_by_a_snapshot_and_a_used_table_is_rejected(cli, pipelines, database, copying):
    name = pipelines.create(**copying, steps=[{"jq": ".value.payload.after.extra = 1"}])
    pipelines.wait_for_state(name, "failed", "buffered records keep their form")
    cli.run("pipelines", "alter", name, "--steps", "[]", "--on-error", "skip")
    cli.run("pipelines", "snapshot", name, "--all")
    cli.run("pipelines", "status", name, "--wait")
    assert database.sql("SELECT id FROM copy") == [(1,)]
    cli.run("pipelines", "delete", name, "-y")
    pipelines.post(**copying).rejected(40002, "TRUNCATE")


def test_first_example_applies_and_wrong_settings_are_reported(broker, cli, pipelines, tmp_path):
    (file := tmp_path / "pipelines.yaml").write_text(re.search("```yaml(.*?)```", DOCS.read_text(), re.S)[1])
    cli.run("apply", "-f", file)
    valid = {"source": {"file": {"path": f"{tmp_path}/mistyped"}}, "output": {"topic": broker.topic()}}
    for status, says, settings in [
        (1, "is a directory", {"source": {"file": {"path": str(tmp_path)}}}),
        (1, "failed: create", {"source": {"file": {"path": f"{tmp_path}/missing/a"}}}),
        (1, "failed: create", {"output": {"kafka": {"bootstrap": broker.bootstrap, "topic": "missing"}}}),
        (2, "mask.wasm: No such file", {"steps": [{"wasm": "mask.wasm"}]}),
        (2, "in `source`", {"source": {"topics": "orders"}}),
    ]:
        file.write_text(json.dumps({"pipelines": {"wrong": valid | settings}}))
        cli.run("apply", "-f", file, status=status, says=says)
    pipelines.wait(pipelines.create(**valid), lambda status: status["warning"])
    cli.run("pipelines", "list", says="matches mistyped")


def test_mariadb_in_the_console_a_connector_and_a_pipeline(service, cli, pipelines, database, cleanup):
    server = cleanup.enter_context(MySql("mariadb", binlog_format="ROW", binlog_row_metadata="FULL", sync_binlog=0))
    source = MySqlDatabase(server, service, cli, cleanup)
    source.sql(
        "CREATE TABLE t (id int PRIMARY KEY, a time, b time(6)); INSERT INTO t VALUES (1, '09:30', '-100:02:03.000004'); CREATE TABLE child (id int PRIMARY KEY, FOREIGN KEY (id) REFERENCES t (id) ON DELETE CASCADE)"
    )
    visitor = Visitor(authority(service.console))
    form = {
        "csrf": field(visitor.get("/topics"), "csrf"),
        "kind": "cdc",
        "name": source.name,
        "database": source.url,
        "tables": source.names("t"),
        "password_secret": "database",
    }
    review = visitor.get("/changes/create-job", 200, form)
    assert "<pre>GRANT" in visitor.get("/confirm", 400, {it: field(review, it) for it in ("csrf", "id")})
    server.sql("GRANT ALL ON *.* TO cdc")

    connector = Connector(service.url, cleanup)
    config = {
        "connector.class": "tailwater.MariaDbSource",
        "database.hostname": "127.0.0.1",
        "database.port": server.port,
        "database.user": "cdc",
        "database.password": "${secret:database}",
        "table.include.list": source.names("child"),
    }
    for says, wrong in {
        "ignore.cascades=true": {},
        "not needed": {"database.server.id": 7},
        "single quotes": {"database.password": ""},
    }.items():
        connector.create(config | wrong).rejected(400, says)
    connector.create(config | {"ignore.cascades": True}).ok(201)
    assert "sync_binlog" in connector.wait_for("RUNNING", "RUNNING")["connector"]["trace"]
    assert "sync_binlog" in cli.text("connectors", "list")

    database.sql("CREATE TABLE t (id int, a time, b interval)")
    written(
        pipelines,
        pipelines.create(
            source={"database": {"mysql": source.url, "password_secret": "database", "tables": [source.names("t")]}},
            output=postgres_output(database, "t"),
        ),
        1,
    )
    assert database.sql("SELECT t::text FROM t") == [("(1,09:30:00,-100:02:03.000004)",)]
