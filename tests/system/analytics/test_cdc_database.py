"""Capturing a whole database: patterns, topics that appear later, hidden columns, and the way over from Debezium."""

import hashlib
import json
import os
import random
import subprocess
import sys

import pytest
from confluent_kafka.admin import ConfigResource

from system import ROOT
from system.analytics.captures import LARGE_TEXT, comparable
from system.analytics.connectors import Connector
from system.analytics.postgres import debezium
from system.harness.cli import BINARY
from system.harness.stores import SeaweedFs
from system.harness.waiting import wait_until

pytestmark = pytest.mark.brokers("standalone")

MARKER = "__tailwater.marker"


def topics(broker, database):
    prefix = f"{database.name}."
    return {
        name.removeprefix(prefix) for name in broker.admin.list_topics(timeout=60).topics if name.startswith(prefix)
    }


def wait_for_topic(broker, database, table):
    wait_until(f"{table} has a topic", lambda: table in topics(broker, database))


def wait_for_warning(database, says):
    database.wait(lambda status: says in "\n".join(status.get("source", {}).get("warnings", [])))


def consume(database, table):
    """Returns a table's messages without waiting for the job, which fails while any table is paused."""
    return database.service.broker.consume(database.topic(table))


def rows(database, table):
    values = (json.loads(message.value()) for message in consume(database, table) if message.value())
    return [value.get("payload", value)["after"] for value in values]


def markers(database, table):
    headers = (dict(message.headers() or []) for message in consume(database, table))
    return [json.loads(header[MARKER])["type"] for header in headers if MARKER in header]


def all_bytes(database, table):
    """Returns the keys, values and headers of a table's topic as one text."""
    return repr([(message.key(), message.value(), message.headers()) for message in consume(database, table)])


def connector_config(database, **properties):
    return {
        "connector.class": "tailwater.PostgresSource",
        "database.hostname": "127.0.0.1",
        "database.port": database.server.port,
        "database.user": "cdc",
        "database.password": "${secret:database}",
        "database.dbname": database.name,
        "topic.prefix": database.name,
        **properties,
    }


def test_pattern_selects_tables_that_are_created_later(broker, cli, database):
    database.sql(
        "CREATE TABLE a (id int PRIMARY KEY); INSERT INTO a VALUES (1); CREATE TABLE a_tmp (LIKE a INCLUDING ALL)"
    )
    database.capture("public.*", "--exclude-tables", "/.*_TMP/", "--topic-config", "retention.ms=12345678")

    database.sql(
        "CREATE TABLE b (id int PRIMARY KEY); INSERT INTO b VALUES (2); CREATE TABLE b_tmp (LIKE a INCLUDING ALL)"
    )
    wait_for_topic(broker, database, "public.b")
    wait_until("b has its row", lambda: [row for _, row in database.changes("b")] == [{"id": 2}])
    assert topics(broker, database) == {"public.a", "public.b"}
    [configs] = broker.admin.describe_configs([ConfigResource("topic", database.topic("b"))]).values()
    assert configs.result()["retention.ms"].value == "12345678"
    assert database.name in cli.text("lineage", database.topic("b")).replace(database.topic("b"), "")

    database.command("snapshot", "--all")
    for table in "ab":
        wait_until(f"{table} is reloaded", lambda table=table: "reload-end" in markers(database, table))


def test_unusable_topic_pauses_only_its_table(broker, database):
    database.sql('CREATE TABLE "a b" (id int PRIMARY KEY); INSERT INTO "a b" VALUES (1)')
    database.capture("public.*")
    broker.produce(broker.topic(name=database.topic("used")), [b"{}"])

    database.sql("CREATE TABLE a_b (id int PRIMARY KEY); CREATE TABLE used (id int PRIMARY KEY)")
    wait_for_warning(database, "is that of public.a b")
    wait_for_warning(database, "has been written to")

    # The first table keeps the topic, whatever the order in which a new worker opens them.
    database.command("snapshot", "public.used")
    database.sql('INSERT INTO a_b VALUES (7); INSERT INTO "a b" VALUES (2)')
    wait_until("the table is reloaded", lambda: "reload-end" in markers(database, "used"))
    wait_until("the first table continues", lambda: rows(database, "a_b") == [{"id": 1}, {"id": 2}])
    assert database.wait(bool)["source"]["paused_tables"] == 1


def test_new_job_refuses_a_used_topic_that_its_pattern_selects(broker, database):
    database.sql("CREATE TABLE t (id int PRIMARY KEY)")
    broker.produce(broker.topic(name=database.topic("t")), [b"{}"])
    database.post("public.*").rejected(40002, "has been written to")
    database.post("/(/").rejected(40002, "unclosed group")
    database.post("public.u", topic_configs=["retention.ms=soon"]).rejected(40002, "retention.ms")
    database.post("public.u", exclude_columns=["u.a"]).rejected(40002, "no captured table")
    database.post("public.u", mask_columns=["*.a=hash:missing"]).rejected(40002, "secret missing")


@pytest.mark.parametrize("tables", ["public.t", "public.*"])
def test_deleted_topic_is_filled_again(broker, database, tables):
    database.sql("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1)")
    database.capture(tables)

    broker.admin.delete_topics([database.topic("t")])[database.topic("t")].result()
    database.wait(lambda status: "was deleted and created again" in (status["warning"] or ""))
    assert database.changes("t") == [("r", {"id": 1})]


def test_topics_are_compressed_and_take_large_rows(broker, cli, database):
    row_count = 20_000
    database.sql(
        f"CREATE TABLE t (id int PRIMARY KEY, v text); INSERT INTO t SELECT i, i FROM generate_series(1, {row_count}) i"
    )
    database.sql("CREATE TABLE large (id int PRIMARY KEY, v text)")
    database.capture("public.*")

    record_bytes = sum(len(message.key() or b"") + len(message.value() or b"") for message in database.messages("t"))
    log_bytes = cli.rows("topics", "describe", database.topic("t"))[0]["size_bytes"]
    print(f"{record_bytes / row_count:.0f} bytes per record, and {log_bytes / row_count:.0f} in the log")
    assert 0 < log_bytes < record_bytes / 20

    large = random.randbytes(5 << 20).hex()
    database.sql("INSERT INTO large VALUES (1, %s)", [large])
    assert database.changes("large") == [("c", {"id": 1, "v": large})]


def test_hidden_values_never_reach_a_topic(service, database):
    (service.secrets / "salt").write_text("pepper")
    database.sql("CREATE TABLE t (email text PRIMARY KEY, pin int, note text, score numeric, large text)")
    database.sql(
        f"ALTER TABLE t REPLICA IDENTITY FULL; INSERT INTO t VALUES ('secret1', 4711, 'absecret', 'NaN', {LARGE_TEXT})"
    )
    masks = "public.t.email=hash:salt,*.pin=stars:3,*.note=truncate:2,*.added=stars:1"
    database.capture("public.t", "--exclude-columns", "public.t.score,*.large,*.token", "--mask-columns", masks)

    database.sql("ALTER TABLE t ADD token text DEFAULT 'secret2', ADD added text DEFAULT 'secret3'")
    database.sql("UPDATE t SET email = 'secret4'; DELETE FROM t")
    database.sql("INSERT INTO t (email, large) VALUES ('secret5', repeat('secret', 4000000))")

    changes = database.changes("t")
    assert changes[0] == ("r", {"email": hashlib.sha256(b"peppersecret1").hexdigest(), "pin": "***", "note": "ab"})
    assert [operation for operation, _ in changes][-4:] == list("dcdc")
    assert not [text for text in ("secret", "token", "score") if text in all_bytes(database, "t")]
    assert database.wait(bool)["source"]["paused_tables"] == 0


@pytest.mark.parametrize(
    "then", ["", "ALTER TABLE t ADD email text;", "ALTER TABLE t ADD email uuid DEFAULT gen_random_uuid();"]
)
def test_renamed_column_does_not_escape_from_its_rule(database, then):
    database.sql("CREATE TABLE t (id int PRIMARY KEY, email text); INSERT INTO t VALUES (1, 'secret')")
    database.capture("public.t", "--mask-columns", "public.t.email=stars:1")

    database.sql(f"ALTER TABLE t RENAME email TO address; {then} INSERT INTO t VALUES (2, 'secret')")
    wait_for_warning(database, "may have the values of public.t.email")
    database.command("snapshot", "--all")
    database.cli.run("cdc", "status", database.name, "--wait", status=1, says="paused")
    wait_for_warning(database, "may have the values of public.t.email")

    database.command("alter", "--mask-columns", "public.t.address=stars:2")
    wait_until(
        "the table has caught up", lambda: [row.get("address") for row in rows(database, "t")][-2:] == ["**"] * 2
    )
    assert "secret" not in all_bytes(database, "t")


def test_renamed_table_does_not_escape_from_its_rule(database):
    database.sql("CREATE TABLE t (id int PRIMARY KEY, email text, v int); INSERT INTO t VALUES (1, 'secret')")
    database.capture("public.*", "--exclude-columns", "public.t.email")

    database.sql("ALTER TABLE t RENAME TO u; ALTER TABLE u DROP v")
    wait_for_warning(database, "may have the values of public.t.email")
    assert "secret" not in all_bytes(database, "u")

    database.command("snapshot", "public.u")
    database.cli.run("cdc", "status", database.name, "--wait", status=1, says="--expose-columns")
    assert "secret" not in all_bytes(database, "u")

    database.command("alter", "--expose-columns", "public.u.email")
    wait_until("the user's decision applies", lambda: rows(database, "u") == [{"id": 1, "email": "secret"}])


def test_mask_ignores_case_and_pauses_where_it_cannot_apply(database):
    database.sql("""CREATE TABLE t (id int PRIMARY KEY, "Email" text); INSERT INTO t VALUES (1, 'secret')""")
    database.capture("public.t", "--mask-columns", "*.email=stars:1,*.pin=truncate:2")
    assert rows(database, "t") == [{"id": 1, "Email": "*"}]

    database.sql("ALTER TABLE t ADD pin bigint; UPDATE t SET pin = 47114711")
    database.wait_for_pause("column pin has neither text nor bytes")
    assert "47114711" not in all_bytes(database, "t")


def test_mistyped_names_and_an_unreadable_table_are_reported(database):
    database.capture("public.*", "--exclude-columns", "*.pasword,*.token")
    wait_for_warning(database, "no table matches --tables yet")
    database.cli.run("cdc", "snapshot", database.name, "public.order", status=1, says="has no table")

    database.sql(
        "CREATE TABLE t (id int PRIMARY KEY, token text); INSERT INTO t VALUES (1); REVOKE SELECT ON t FROM cdc"
    )
    database.wait_for_pause("GRANT SELECT ON public.t")
    database.sql("GRANT SELECT ON t TO cdc")

    assert database.changes("t") == [("r", {"id": 1})]
    assert "no column matches *.pasword" in database.warnings() and "*.token" not in database.warnings()


def test_new_rule_replaces_the_rows_and_a_mistyped_one_pauses(database):
    database.sql("CREATE TABLE t (id int PRIMARY KEY, v text); INSERT INTO t VALUES (1, 'x')")
    database.sql("CREATE TABLE u (LIKE t INCLUDING ALL); INSERT INTO u VALUES (1, 'secret')")
    database.post("public.*", exclude_columns=["public.u.w"]).ok(201)
    wait_for_warning(database, "its column w, which does not exist")
    wait_until("t has its snapshot", lambda: rows(database, "t"))

    database.command("alter", "--exclude-columns", "*.v")
    wait_until("t is reloaded", lambda: "reload-end" in markers(database, "t"))
    assert database.changes("t") == [("r", {"id": 1, "v": "x"}), ("r", {"id": 1})]
    assert database.changes("u") == [("r", {"id": 1})]


def test_chosen_key_needs_the_old_values(database):
    database.sql("CREATE TABLE t (id int PRIMARY KEY, code text); INSERT INTO t VALUES (1, 'a')")
    database.post("public.t", key_columns=["public.t.code"], encoding="schemaless-json").ok(201)
    wait_for_warning(database, "REPLICA IDENTITY FULL")

    database.sql("ALTER TABLE t REPLICA IDENTITY FULL")
    wait_until("t has its snapshot", lambda: rows(database, "t"))
    database.sql("UPDATE t SET code = 'b'")
    keys = [json.loads(message.key())["code"] for message in database.messages("t") if message.key()]
    assert keys == list("aaab")


def test_connector_takes_a_production_configuration(broker, service, database, cleanup):
    database.sql("CREATE SCHEMA audit; CREATE TABLE audit.log (id int PRIMARY KEY)")
    database.sql("CREATE TABLE items (id int PRIMARY KEY, at timestamp, card text, old text)")
    database.sql("INSERT INTO items VALUES (1, '1970-01-01 00:00:01.234567', '4111', 'x')")
    properties = {
        "schema.exclude.list": "audit",
        "table.include.list": r".*\.(items|log){1,2}",
        "column.exclude.list": r"public\.items\.OLD",
        "column.mask.with.2.chars": "public.items.card",
        "slot.name": database.name,
        "publication.name": "dbz_publication",
        "publication.autocreate.mode": "filtered",
        "time.precision.mode": "connect",
        "skipped.operations": "u,t",
        "heartbeat.interval.ms": 10000,
        "max.batch.size": 2048,
        "topic.creation.default.partitions": 1,
        "topic.creation.default.replication.factor": -1,
        "key.converter.schemas.enable": False,
        "value.converter.schemas.enable": False,
        "transforms": "unwrap,route",
        "transforms.unwrap.type": "io.debezium.transforms.ExtractNewRecordState",
        "transforms.unwrap.drop.tombstones": False,
        "transforms.unwrap.delete.handling.mode": "rewrite",
        "transforms.unwrap.add.fields": "op,table",
        "transforms.route.type": "org.apache.kafka.connect.transforms.RegexRouter",
        "transforms.route.regex": r"([^.]+)\.([^.]+)\.([^.]+)",
        "transforms.route.replacement": "$1.$3_v1",
    }
    Connector(service.url, cleanup).create(connector_config(database, **properties)).ok(201)
    database.command("status", "--wait")
    database.sql("UPDATE items SET card = '5'; DELETE FROM items; TRUNCATE items")
    database.command("status", "--wait")

    values = [
        message.value() and json.loads(message.value()) for message in broker.consume(f"{database.name}.items_v1")
    ]
    assert values == [
        {"id": 1, "at": 1234, "card": "**", "__deleted": "false", "__op": "r", "__table": "items"},
        {"id": 1, "at": None, "card": None, "__deleted": "true", "__op": "d", "__table": "items"},
        None,
    ]
    assert topics(broker, database) == {"items_v1"}
    assert database.sql("SELECT slot_name FROM pg_replication_slots WHERE database = current_database()") == [
        (database.name,)
    ]
    assert database.sql("SELECT pubname, tablename FROM pg_publication_tables") == [("dbz_publication", "items")]


def test_connector_continues_an_existing_slot_and_its_topics(broker, service, database, cleanup):
    database.sql("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1)")
    database.sql("CREATE PUBLICATION everything FOR ALL TABLES", role="postgres")
    database.sql("SELECT pg_create_logical_replication_slot(%s, 'pgoutput')", [database.name])
    broker.produce(broker.topic(name=database.topic("t")), [b'{"op": "r", "after": {"id": 1}}'])
    database.sql("INSERT INTO t VALUES (2)")

    connector = Connector(service.url, cleanup)
    config = connector_config(database, **{"slot.name": database.name, "publication.name": "everything"})
    connector.create(config).rejected(400, "snapshot.mode=no_data")
    connector.create({**config, "snapshot.mode": "no_data"}).ok(201)
    database.sql("INSERT INTO t VALUES (3)")

    assert database.changes("t") == [("r", {"id": 1}), ("c", {"id": 2}), ("c", {"id": 3})]
    assert len(database.messages("t")) == 3
    assert connector("GET", "/topics").ok()[connector.name]["topics"] == [database.topic("t")]


@pytest.mark.slow
def test_takes_over_from_debezium_with_the_same_records(broker, service, database, cleanup):
    """Debezium writes the first half of each topic, and a connector with the same properties writes the second."""
    (service.secrets / "salt").write_text("pepper")
    columns = (
        "id int PRIMARY KEY, code text NOT NULL, d date, t time, at timestamp, a text, b text, c text, e text, x text"
    )
    for table in ("plain", "shard1", "shard2"):
        database.sql(f"CREATE TABLE {table} ({columns}); ALTER TABLE {table} REPLICA IDENTITY FULL")
    database.sql("CREATE TABLE ready (id int PRIMARY KEY); INSERT INTO ready VALUES (1)")
    for table in ("plain", "shards", "ready"):
        broker.topic(name=database.topic(table))
    properties = {
        "slot.name": database.name,
        "publication.name": "dbz_publication",
        "time.precision.mode": "connect",
        "message.key.columns": "public.plain:code,id",
        "column.exclude.list": r".*\.x",
        "column.mask.with.3.chars": r".*\.a",
        "column.truncate.to.2.chars": r".*\.b",
        "column.mask.hash.SHA-256.with.salt.pepper": r".*\.c",
        "column.mask.hash.v2.SHA-256.with.salt.pepper": r".*\.e",
        "transforms": "route,unwrap",
        "transforms.route.type": "io.debezium.transforms.ByLogicalTableRouter",
        "transforms.route.topic.regex": "(.*)shard.",
        "transforms.route.topic.replacement": "$1shards",
        "transforms.unwrap.type": "io.debezium.transforms.ExtractNewRecordState",
        "transforms.unwrap.delete.tombstone.handling.mode": "rewrite-with-tombstone",
        "transforms.unwrap.add.fields": "op,table,source.db:database",
        "transforms.unwrap.add.headers": "op",
    }

    def change_rows():
        for table in ("plain", "shard1", "shard2"):
            database.sql(
                f"INSERT INTO {table} VALUES (1, 'k', '2026-01-02', '03:04:05.678', '2026-01-02 03:04:05.678912', 'äbcd', 'äbcd', 'äbcd', 'äbcd', 'x')"
            )
            database.sql(f"UPDATE {table} SET b = NULL; DELETE FROM {table}")

    with debezium(broker, database.server, database.name, database.name, connector=properties) as process:
        wait_until("Debezium has its snapshot", lambda: broker.consume(database.topic("ready")), 400)
        change_rows()
        wait_until("Debezium has all changes", lambda: len(broker.consume(database.topic("shards"))) == 8, 120)
        process.terminate()
        process.wait(120)

    change_rows()
    ours = {name.replace("pepper", "${secret:salt}"): value for name, value in properties.items()}
    Connector(service.url, cleanup).create(connector_config(database, **ours, **{"snapshot.mode": "no_data"})).ok(201)

    assert len(database.messages("ready")) == 1
    for table, count in {"plain": 4, "shards": 8}.items():
        messages = database.messages(table)
        # Debezium confirms a position inside its last transaction, so the slot sends that one again.
        repeated = len(messages) - 2 * count
        assert 0 <= repeated <= count
        for theirs, continued in zip(
            messages[count - repeated : count] + messages[:count], messages[count:], strict=True
        ):
            assert continued.key() == theirs.key()
            assert comparable(continued, database.name)[0] == comparable(theirs, database.name)[0]
            # Debezium adds the header to a delete twice.
            assert continued.headers() == [("__op", dict(theirs.headers())["__op"])]


@pytest.mark.slow
def test_example(tmp_path):
    check = """
import os
from pyiceberg.catalog.rest import RestCatalog

catalog = RestCatalog("example", uri=os.environ["CATALOG_URL"], **{"s3.endpoint": os.environ["AWS_ENDPOINT_URL"]})
customers, orders, refunds = (
    catalog.load_table(f"shop.public_{name}").scan().to_arrow().to_pylist() for name in ("customers", "orders", "refunds")
)
assert "password" not in customers[0] and len(customers[0]["email"]) == 64, customers[0]
assert [order["paid"] for order in orders] == [False] * 990
assert len(refunds) == 1
"""
    (tmp_path / "tailwater").symlink_to(BINARY)
    (tmp_path / "weed").symlink_to(SeaweedFs.install())
    address = "127." + ".".join(str(random.randrange(1, 255)) for _ in range(3))
    environment = {**os.environ, "PATH": f"{tmp_path}:{os.environ['PATH']}", "ADDRESS": address}
    subprocess.run([ROOT / "examples/cdc/run", sys.executable, "-c", check], env=environment, check=True)
