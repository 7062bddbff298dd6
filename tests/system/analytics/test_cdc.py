"""Change data capture from a real PostgreSQL: its records, settings and checks."""

import json
from decimal import Decimal

import pytest
from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroDeserializer
from confluent_kafka.serialization import SerializationContext

from system.analytics.captures import LARGE_TEXT, PASSWORD, comparable, marker
from system.analytics.lake import UNCHANGED
from system.analytics.postgres import Postgres, debezium
from system.harness.waiting import wait_until
from system.harness.web import request

pytestmark = pytest.mark.brokers("standalone", "kafka")


def test_follows_rows_columns_and_new_tables(broker, service, database):
    database.sql(
        "CREATE TABLE t (id int PRIMARY KEY, a text, twice int GENERATED ALWAYS AS (id * 2) STORED); INSERT INTO t VALUES (1, 'x')"
    )
    database.sql(
        'CREATE TABLE "P q" (id int PRIMARY KEY) PARTITION BY RANGE (id); CREATE TABLE low PARTITION OF "P q" FOR VALUES FROM (0) TO (9); INSERT INTO low VALUES (1)'
    )
    database.capture("public.t")
    database.sql(
        "ALTER TABLE t ADD b int; UPDATE t SET a = 'y'; ALTER TABLE t DROP a; UPDATE t SET id = 2, b = 5; ALTER TABLE t ALTER b SET NOT NULL; TRUNCATE t"
    )
    database.command("alter", "--tables", "public.t,public.P q")
    assert database.changes("t") == [
        ("r", {"id": 1, "a": "x"}),
        ("u", {"id": 1, "a": "y", "b": None}),
        ("d", {"id": 1, "b": 0}),
        ("c", {"id": 2, "b": 5}),
        ("t", None),
    ]
    database.sql('CREATE TABLE high PARTITION OF "P q" DEFAULT; UPDATE "P q" SET id = 10; TRUNCATE low')
    assert database.operations("P_q") == "rdc[r]" and database.changes("P_q")[-1] == ("r", {"id": 10})
    assert "generated columns of public.t are not captured: twice" in database.warnings()
    assert "read again" not in database.command("status")
    assert b"Retained log" in request("GET", f"{service.console}/cdc?name={database.name}").body
    database.cli.run("cdc", "delete", database.name, says="--execute")
    assert database.sql(slots := "SELECT slot_name FROM pg_replication_slots WHERE database = current_database()")
    database.command("delete", "-y")
    assert database.sql(slots) == []
    database.post("public.t").rejected(40002, "has been written to")
    assert (
        PASSWORD.encode()
        not in b"".join(it.value() or b"" for it in broker.consume("_tailwater_jobs")) + service.log.read_bytes()
    )


def test_avro_is_read_by_a_stock_client_and_evolves(service, database):
    database.create_types()
    database.capture("public.types", "--encoding", "avro")
    database.sql(
        f"ALTER TABLE types ADD größe int NOT NULL DEFAULT 3, DROP xml; UPDATE types SET text = {LARGE_TEXT} WHERE id = 1; UPDATE types SET integer = 1 WHERE id = 1"
    )
    decode = AvroDeserializer(SchemaRegistryClient({"url": service.registry}))
    records = [
        [
            decode(part, SerializationContext(it.topic(), name))
            for name, part in (("key", it.key()), ("value", it.value()))
        ]
        for it in database.messages("types")
        if it.value()
    ]
    key, value = records[4]
    expected = {
        "numeric_10_2_": Decimal("-1.28"),
        "int__": [1, None, -3],
        "date": 20512,
        "bytea": b"\0\xff\x80",
        "text": UNCHANGED,
        "gr_u00f6_u00dfe": 3,
    }
    assert (key, value["op"], {name: value["after"][name] for name in expected}) == ({"id": 1}, "u", expected)
    database.sql("ALTER TABLE types ALTER integer TYPE text")
    database.wait_for_pause("changed incompatibly")


def test_creation_prints_the_statements_that_fix_the_database(cli, database):
    with Postgres() as database.server, database.server.connect() as admin:
        admin.execute(
            f"CREATE ROLE cdc LOGIN PASSWORD '{PASSWORD}'; CREATE SCHEMA s; CREATE TABLE s.t AS SELECT 1 n; ALTER TABLE s.t ENABLE ROW LEVEL SECURITY"
        )
        database.url = f"postgres://cdc@127.0.0.1:{database.server.port}/postgres"
        create = [
            "cdc",
            "create",
            database.name,
            "--postgres",
            database.url,
            "--password-secret",
            "database",
            "--tables",
            "s.t",
            "--wait",
        ]
        statements = cli.text(*create, status=1, says="is not ready").splitlines()
        assert len(statements) == 7
        for statement in statements:
            admin.execute(statement)
        database.server.restart("fast")
        cli.run(*create, says="max_slot_wal_keep_size is unlimited")
        assert database.wait(bool)["records_written"] == 1
    cli.run("cdc", "delete", database.name, "-y", status=1, says="--keep-slot")
    database.command("alter", "--keep-slot")
    database.command("delete", "-y")


def test_verifies_tls_and_is_managed_by_apply(broker, service, cli, database):
    database.sql("CREATE TABLE t (id int PRIMARY KEY)")
    (service.secrets / "ca").write_text(database.server.certificate.read_text())
    named = database.url.replace("127.0.0.1", "localhost")
    database.post("public.t", ca_secret="ca").rejected(40002, "TLS failed")
    database.post("public.t", postgres=f"{named}?sslmode=verify-full").rejected(40002, "TLS failed")
    database.post("public.t", password_secret="ca").rejected(40002, "password authentication failed")
    database.post("public.t", postgres=named.replace("@", ":secret@")).rejected(40002, "--password-secret")
    database.post("public.T").rejected(40002, 'no table "public.T"')
    file, settings = (
        broker.work / "cdc.yaml",
        {"postgres": named, "password_secret": "database", "ca_secret": "ca", "tables": ["public.t"]},
    )
    file.write_text(
        json.dumps(
            {
                "sinks": {"archive": {"topic": database.topic("t"), "parquet": "archive"}},
                "cdc": {database.name: settings},
            }
        )
    )
    cli.run("apply", "-f", file)
    file.write_text(cli.text("apply", "export"))
    database.catch_up()
    database.command("pause")
    database.command("snapshot", "--all")
    cli.run("apply", "-f", file, "--diff")
    file.write_text(json.dumps({"cdc": {database.name: settings | {"on_error": "skip"}}}))
    cli.run("apply", "-f", file)
    database.command("resume")
    assert database.operations("t") == "~[~]"
    assert database.sql(
        "SELECT bool_and(ssl) FROM pg_stat_ssl JOIN pg_stat_activity USING (pid) WHERE usename = 'cdc' AND datname = current_database()"
    ) == [(True,)]
    assert [it["from_kind"] for it in cli.rows("lineage", database.topic("t"))] == ["cdc", "topic", "sink"]
    cli.run("sinks", "delete", "archive", "-y")


@pytest.mark.slow
def test_records_equal_debeziums(broker, database):
    database.create_types()
    database.sql(
        "CREATE TABLE keyed (a int, b text, n numeric(4,1) NOT NULL, at timestamptz NOT NULL, large text, PRIMARY KEY (b, a))"
    )
    database.sql(
        "CREATE TABLE whole (LIKE keyed INCLUDING ALL); CREATE TABLE bag (LIKE keyed); ALTER TABLE whole REPLICA IDENTITY FULL; ALTER TABLE bag REPLICA IDENTITY FULL"
    )
    topics = {it: broker.topic(name=f"oracle.public.{it}") for it in ("types", "keyed", "whole", "bag")}
    database.capture(",".join(f"public.{it}" for it in topics))
    with debezium(broker, database.server, database.name, "oracle"):
        wait_until("Debezium has its snapshot", lambda: len(broker.consume(topics["types"])) == 3, 300)
        database.insert_types()
        for it in ("keyed", "whole", "bag"):
            database.sql(
                f"INSERT INTO {it} VALUES (1, 'b', 1, now(), {LARGE_TEXT}); UPDATE {it} SET n = 2; ALTER TABLE {it} ADD c int; UPDATE {it} SET a = 2; DELETE FROM {it}; TRUNCATE {it}"
            )
        wait_until(
            "Debezium has all changes",
            lambda: any(b'"op":"t"' in (it.value() or b"") for it in broker.consume(topics["bag"])),
            120,
        )
    for table, topic in topics.items():
        events = [message for message in database.messages(table) if not marker(message)]
        for ours, theirs in zip(events, broker.consume(topic), strict=True):
            assert comparable(ours, database.name) == comparable(theirs, "oracle")
