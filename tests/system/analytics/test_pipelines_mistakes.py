"""Common mistakes with pipelines and connectors, and the remedies that their messages name."""
import json
import re
from pathlib import Path

import pytest
from visitor import Visitor, field

from system.analytics.connectors import Connector
from system.analytics.mysql import MySql, MySqlDatabase
from system.analytics.pipelines import database_source, postgres_output, written
from system.harness.web import authority

pytestmark = [pytest.mark.slow, pytest.mark.brokers("standalone", "cluster")]
DOCS = Path(__file__).parents[3] / "docs/pipelines.md"
SELECT = 'select(.value.payload.after.status == "new")'


@pytest.fixture
def copying(database):
    database.sql("CREATE TABLE t (id int PRIMARY KEY, status text, note text, total numeric(4,2)); CREATE TABLE copy (LIKE t INCLUDING INDEXES); INSERT INTO t VALUES (1, 'new')")
    return {"source": database_source(database, "t", decimals="string"), "output": postgres_output(database, "copy", mode="upsert")}


@pytest.mark.parametrize("step, statement, says", [
    (SELECT, "DELETE FROM t", "delete of id=1 .* drop it"),
    (SELECT, "UPDATE t SET status = 'paid'", "update of id=1 .* drop it"),
    (SELECT, "TRUNCATE t", "TRUNCATE of .* drop it"),
    ('.value.payload.after.note = "x"', "DELETE FROM t", "delete of id=1 .* step 2: .* correct the steps"),
])
def test_step_that_loses_a_change_fails_and_the_documented_steps_repair_it(cli, pipelines, database, copying, step, statement, says):
    written(pipelines, name := pipelines.create(**copying, steps=[{"jq": "."}, {"jq": step}]), 1)
    database.sql(statement)
    assert re.search(says, pipelines.wait(name, lambda status: status["state"] == "failed")["error"])
    steps = [{"jq": it} for it in ["select(.value)", *re.findall("- jq: (if .*)", DOCS.read_text())]]
    cli.run("pipelines", "alter", name, "--steps", json.dumps(steps))
    database.sql("INSERT INTO t VALUES (2, 'new', 'private', 1.25), (3, 'paid', '', 0)")
    cli.run("pipelines", "status", name, "--wait")
    assert database.sql("SELECT copy::text FROM copy") == [("(2,new,x,1.25)",)]


def test_buffered_record_is_replaced_by_a_snapshot_and_a_used_table_is_rejected(cli, pipelines, database, copying):
    name = pipelines.create(**copying, steps=[{"jq": ".value.payload.after.extra = 1"}])
    pipelines.wait_for_state(name, "failed", "buffered records keep their form")
    cli.run("pipelines", "alter", name, "--steps", "[]", "--on-error", "skip")
    cli.run("pipelines", "snapshot", name, "--all")
    cli.run("pipelines", "status", name, "--wait")
    assert database.sql("SELECT id FROM copy") == [(1,)]
    cli.run("pipelines", "delete", name)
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
    source.sql("CREATE TABLE t (id int PRIMARY KEY, a time, b time(6)); INSERT INTO t VALUES (1, '09:30', '-100:02:03.000004'); CREATE TABLE child (id int PRIMARY KEY, FOREIGN KEY (id) REFERENCES t (id) ON DELETE CASCADE)")
    visitor = Visitor(authority(service.console))
    form = {"csrf": field(visitor.get("/topics"), "csrf"), "kind": "cdc", "name": source.name, "database": source.url, "tables": source.names("t"), "password_secret": "database"}
    review = visitor.get("/changes/create-job", 200, form)
    assert "<pre>GRANT" in visitor.get("/confirm", 400, {it: field(review, it) for it in ("csrf", "id")})
    server.sql("GRANT ALL ON *.* TO cdc")

    connector = Connector(service.url, cleanup)
    config = {"connector.class": "tailwater.MariaDbSource", "database.hostname": "127.0.0.1", "database.port": server.port, "database.user": "cdc", "database.password": "${secret:database}", "table.include.list": source.names("child")}
    for says, wrong in {"ignore.cascades=true": {}, "not needed": {"database.server.id": 7}, "single quotes": {"database.password": ""}}.items():
        connector.create(config | wrong).rejected(400, says)
    connector.create(config | {"ignore.cascades": True}).ok(201)
    assert "sync_binlog" in connector.wait_for("RUNNING", "RUNNING")["connector"]["trace"]
    assert "sync_binlog" in cli.text("connectors", "list")

    database.sql("CREATE TABLE t (id int, a time, b interval)")
    written(pipelines, pipelines.create(source={"database": {"mysql": source.url, "password_secret": "database", "tables": [source.names("t")]}}, output=postgres_output(database, "t")), 1)
    assert database.sql("SELECT t::text FROM t") == [("(1,09:30:00,-100:02:03.000004)",)]
