"""Built-in connectors, through the REST API, the command line and `apply`."""

import json
from concurrent.futures import ThreadPoolExecutor

import duckdb
import pytest

from system.analytics.connectors import Connector, parquet_sink
from system.analytics.jobs import UNDECODABLE, orders
from system.harness.deployment import unique

CAPTURE = {
    "connector.class": "tailwater.PostgresSource",
    "database.hostname": "127.0.0.1",
    "database.user": "cdc",
    "database.dbname": "shop",
    "table.include.list": r"public\.t",
}


@pytest.fixture
def connector(service, cleanup):
    return Connector(service.url, cleanup)


def test_sink_fails_is_repaired_and_keeps_its_requested_state(broker, cli, connector):
    topic, name = broker.topic(), connector.name
    broker.produce(topic, [*orders(2), UNDECODABLE, *orders(2, 4)])
    config = parquet_sink(broker, topic)
    assert connector.create(config, initial_state="stopped").ok(201)["tasks"] == []
    cli.run("connectors", "alter", name, "compression=gzip")
    connector.wait_for("STOPPED")
    assert cli.rows("sinks", "status", name)[0]["state"] == "paused"
    cli.run("sinks", "resume", name)
    connector.wait_for("RUNNING", "FAILED")
    [row] = cli.rows("connectors", "list")
    assert row["state"] == "failed" and "offset 2" in row["error"]
    assert "task 0: failed" in cli.text("connectors", "status", name)
    cli.run("sinks", "alter", name, "--on-error", "skip", status=1, says="tailwater connectors alter")
    cli.run("connectors", "alter", name, "topics=other", status=1, says="cannot change the topics")
    cli.run("connectors", "alter", name, "errors.tolerance=all", "compression=")
    connector.wait_for_offset(5)
    assert connector("GET", "/config").ok() == {**config, "name": name, "errors.tolerance": "all"}
    assert duckdb.sql(f"SELECT list(id ORDER BY id) FROM '{config['location']}/**/*.parquet'").fetchall() == [
        ([0, 1, 2, 3],)
    ]
    connector("DELETE", "/offsets").rejected(400, "cannot be changed")
    cli.run("connectors", "delete", name, says="--execute")
    cli.run("connectors", "delete", name, "-y")
    assert cli.rows("sinks", "list") == []


def test_capture_takes_debeziums_properties(broker, cli, database, connector):
    database.sql("CREATE TABLE t (id int PRIMARY KEY, price numeric); INSERT INTO t VALUES (1, 2.5)")
    config = {
        **CAPTURE,
        "database.port": database.server.port,
        "database.dbname": database.name,
        "database.password": "${secret:database}",
        "topic.prefix": database.name,
        "plugin.name": "pgoutput",
        "tasks.max": 1,
        "decimal.handling.mode": "string",
        "key.converter.schemas.enable": False,
        "value.converter.schemas.enable": False,
    }
    (file := broker.work / "connector.json").write_text(json.dumps({"name": connector.name, "config": config}))
    cli.run("connectors", "create", connector.name, "-f", file)
    assert [json.loads(it.value())["after"] for it in database.messages("t")] == [{"id": 1, "price": "2.5"}]
    assert connector("GET", "/offsets").ok()["offsets"][0]["offset"]["lsn"] > 0
    database.command("snapshot", "--all")
    assert connector("GET", "/topics").ok() == {connector.name: {"topics": [database.topic("t")]}}
    connector("PATCH", "/config", {"topic.prefix": "other"}).rejected(400, "cannot change the topic.prefix")
    connector("DELETE").ok(204)
    assert database.sql("SELECT * FROM pg_replication_slots") == []


@pytest.mark.parametrize(
    "key, value",
    [
        ("database.password", "hunter2"),
        ("database.pasword", "hunter2"),
        ("transforms", "unwrap"),
        ("transforms.unwrap.type", "io.debezium.transforms.ExtractNewRecordState"),
        ("table.include.list", "public.(?!tmp).*"),
        ("snapshot.mode", "always"),
        ("skipped.operations", "r"),
        ("message.key.columns", "id"),
        ("column.mask.hash.SHA-256.with.salt.inline", "public.t.a"),
        ("column.mask.with.many.chars", "public.t.a"),
        ("schema.history.internal.producer.ssl.key.password", "hunter2"),
        ("heartbeat.action.query", "SELECT 1"),
        ("database.user", None),
        ("database.user", "${env:USER}"),
        ("database.hostname", "db/x?sslmode=disable"),
        ("key.converter", "io.confluent.connect.avro.AvroConverter"),
        ("database.dbname", "postgres://u:hunter2@db/shop"),
    ],
)
def test_property_that_cannot_be_honoured_is_an_error(service, connector, key, value):
    config = {**CAPTURE, "name": connector.name, key: value}
    (created := connector.create(config)).rejected(400, f"{key}: ")
    validated = service.request("PUT", "/connector-plugins/PostgresSource/config/validate", config)
    assert [it["value"]["name"] for it in validated.ok()["configs"] if it["value"]["errors"]] == [key]
    assert b"hunter2" not in created.body + validated.body


def test_every_property_of_every_class_has_an_effect(service, cli, connector):
    inert = {"name", "connector.class", "tasks.max", "exactly.once.support", "http.url.secret", "transforms"}
    # This one has no further effect beside `errors.tolerance=all`.
    inert.add("event.processing.failure.handling.mode")
    special = {"message.key.columns": ["t:a", "t:b"], "skipped.operations": ["c", "d"]}
    samples = {
        "STRING": ["a", "b"],
        "LIST": ["a", "b"],
        "LONG": ["1", "2"],
        "BOOLEAN": ["true", "false"],
        "PASSWORD": ["${secret:a}", "${secret:b}"],
    }
    for name in (it["class"] for it in cli.rows("connectors", "classes")):
        described = service.request("PUT", f"/connector-plugins/{name}/config/validate", {}).ok()["configs"]
        values = {
            it["value"]["name"]: special.get(it["value"]["name"])
            or it["value"]["recommended_values"]
            or samples[it["definition"]["type"]]
            for it in described
            if it["value"]["name"] not in inert
        }
        config = {**{key: it[0] for key, it in values.items()}, "connector.class": name, "errors.tolerance": "all"}
        job = {**connector("POST", "/diff", config).ok()["job"], "connector": None}
        for key, other in ((key, it) for key, choices in values.items() for it in choices[:2] if it != config[key]):
            changed = connector("POST", "/diff", {**config, key: other})
            assert changed.status == 400 or {**changed.ok()["job"], "connector": None} != job, (name, key)


def test_classes_show_their_defaults(cli):
    defaults = [it["default"] for it in cli.rows("connectors", "classes", "tailwater.DeltaSink")]
    assert {"append", "60000", "zstd", None} <= set(defaults)


def test_file_and_url_reach_a_table_through_pipelines(broker, service, database, cleanup):
    topic, file = broker.topic(), broker.work / "lines.jsonl"
    file.write_text('{"status": "read"}\n')
    database.sql("CREATE TABLE t (status text PRIMARY KEY)")
    for name, config in {
        "FileSource": {"topic": topic, "file": str(file)},
        "HttpSource": {"topic": topic, "http.url": f"{service.url}/health"},
        "PostgresSink": {
            "topics": topic,
            "connection.url": database.url,
            "connection.password": "${secret:database}",
            "table": "public.t",
            "mode": "upsert",
        },
    }.items():
        (last := Connector(service.url, cleanup)).create({"connector.class": f"tailwater.{name}", **config}).ok(201)
    broker.wait("both rows arrive", lambda: database.sql("SELECT * FROM t ORDER BY 1") == [("ok",), ("read",)])
    assert last("GET", "/topics").ok()[last.name]["topics"] == [topic]
    last("GET", "/offsets").rejected(501)


def test_mysql_properties_become_a_url(connector):
    config = {
        **CAPTURE,
        "connector.class": "tailwater.MySqlSource",
        "database.dbname": None,
        "database.hostname": "::1",
        "database.user": "a@b",
        "database.ssl.mode": "verify_identity",
    }
    assert connector("POST", "/diff", config).ok()["job"]["cdc"]["mysql"] == "mysql://a%40b@[::1]?sslmode=verify-full"


def test_requests_are_checked(broker, service, connector, jobs):
    config = parquet_sink(broker, broker.topic())
    connector.create({"connector.class": "io.debezium.connector.mongodb.MongoDbConnector"}).rejected(
        400, "--connect-url"
    )
    connector.create({**config, "exclude": "x" * 20_000}).rejected(400, "limited to")
    connector.create({**config, "exclude": "x" * 2**20}).rejected(413)
    connector.create({**config, "topics": "missing"}).rejected(400, "missing")
    service.request("PUT", f"/connectors/{jobs.create(jobs.sink_spec(config['topics']))}/config", config).rejected(
        409, "is not the job of connector"
    )
    service.request("POST", "/v1/sinks", connector("POST", "/diff", config).ok()["job"]).rejected(40002, "/connectors")


def test_concurrent_requests_neither_share_a_name_nor_undo_each_other(broker, connector):
    configs = [
        parquet_sink(broker, broker.topic()),
        {"connector.class": "tailwater.GeneratorSource", "topic": unique("made"), "value.template": "1"},
    ]
    patches = [{"tasks.max": "2"}, {"errors.tolerance": "all"}]
    with ThreadPoolExecutor() as pool:
        assert sorted(it.status for it in pool.map(connector.create, configs)) == [201, 409]
        statuses = list(pool.map(lambda it: connector("PATCH", "/config", it).status, patches))
    assert statuses == [200 if it.items() <= connector("GET", "/config").ok().items() else 409 for it in patches]


def test_apply_orders_connectors_and_leaves_their_jobs_to_them(broker, service, cli, cleanup):
    topic, copy, file = unique("made"), broker.topic(), broker.work / "cluster.yaml"
    sink, copier, _ = (Connector(service.url, cleanup, it) for it in "abc")

    def apply(sections, *flags, **expected):
        file.write_text(sections if isinstance(sections, str) else json.dumps(sections))
        return cli.text("apply", "-f", file, *flags, **expected)

    entries = {
        "a": parquet_sink(broker, topic),
        "b": {
            "connector.class": "tailwater.KafkaSink",
            "topics": topic,
            "target.cluster.bootstrap.servers": broker.bootstrap,
            "target.topic": copy,
            "jq": ".value.n += 1",
        },
        "c": {"connector.class": "tailwater.GeneratorSource", "topic": topic, "value.template": '{"n": 1}', "count": 1},
    }
    rival = {"sinks": {"a": {"topic": topic, "parquet": "table"}}}
    apply({"connectors": entries, **rival}, status=1, says="another entry also defines sink a")
    apply({"connectors": entries}, says="applied 3 changes")
    sink.wait_for_offset(2)
    broker.wait("the record is copied", lambda: [json.loads(it.value()) for it in broker.consume(copy)] == [{"n": 2}])
    assert copier("GET").ok()["type"] == "sink"
    exported = cli.text("apply", "export")
    assert "\nconnectors:" in exported and "\nsinks:" not in exported
    assert apply(exported + "sinks: {}\npipelines: {}\n", "--diff", "--prune") == ""
    assert topic not in apply(
        {"topics": {}, "connectors": entries}, "--diff", "--prune", "--allow-destructive", status=4
    )
    apply(rival, status=1, says="belongs to connector a")
    assert apply({"connectors": {"c": {**entries["c"], "tasks.max": 2}}}) == "~ connector c\n    tasks.max: 2\n"
    apply({"connectors": {"a": {**entries["a"], "colour": "red"}}}, status=1, says="colour: not supported")
    apply({"connectors": {}}, "--prune", status=1, says="--allow-destructive")
    apply({"connectors": {}}, "--prune", "--allow-destructive", says="applied 3 changes")


def test_service_in_the_environment_must_belong_to_the_selected_cluster(broker, service, cli, deploy):
    (file := broker.work / "index.yaml").write_text(f"indexes: {{i: {{topic: {broker.topic()}}}}}")
    with deploy("other", type(broker)) as other:
        other.start().cli.environment["TAILWATER_ANALYTICS_URL"] = service.url
        for words in (
            ["indexes", "create", "i", "--topic", broker.topic()],
            ["apply", "-f", file],
            ["query", "SELECT 1"],
        ):
            other.cli.run(*words, status=2, says="TAILWATER_ANALYTICS_URL.*another cluster")
    assert cli.rows("indexes", "list") == []
