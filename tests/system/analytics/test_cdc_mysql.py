"""Change data capture from a real MySQL and MariaDB. CDC_SEED varies the workload."""

import json
import os
import random
import re
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from system.analytics.captures import comparable
from system.analytics.mysql import TYPES, MySql, MySqlDatabase, prepare, summary
from system.analytics.pipelines import written
from system.analytics.postgres import debezium
from system.analytics.processors import signal_workers
from system.harness.waiting import wait_until

pytestmark = pytest.mark.brokers("standalone")


@pytest.fixture(scope="module")
def service(new_service, lakehouse):
    service = new_service()
    service.environment |= lakehouse.client_environment()
    return service.start()


@pytest.fixture(scope="module", params=["mysql", "mariadb"])
def server(request):
    with MySql.ready(request.param) as server:
        yield server


@pytest.fixture
def database(server, service, cli, cleanup):
    return MySqlDatabase(server, service, cli, cleanup)


def test_log_and_snapshot_give_the_same_values_over_tls(server, service, database):
    own = {
        "mysql": {"vector(2)": ("STRING_TO_VECTOR('[1.5,2]')",) * 2},
        "mariadb": {
            "uuid": ("'123e4567-e89b-12d3-a456-426655440000'", "'a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11'"),
            "inet6": ("'2001:db8::'", "'2001:db8:0:1:2:3:4:5'"),
            "inet4": ("'10.0.0.0'",) * 2,
        },
    }
    types = (
        own[server.flavor]
        | TYPES
        | {
            "time(2)": ("'-00:00:01.25'", "'-00:00:00.01'"),
            "time(3)": ("'-838:59:58.999'", "'1:2:3.4'"),
            "timestamp(4) null": ("'2026-01-02 03:04:05.1'", 0),
            "set('','a')": (3, 1),
            "year": (0, 2000),
            "float": (1.2345678, 16777215),
            "float(7,2)": (1.23, -5),
            "double(9,2)": (0.07, 1),
            "enum('é','a,b') charset latin1": ("'é'", "'invalid'"),
            "char(2) charset utf16": ("'😀'", "''"),
            "bigint unsigned": (2**64 - 1, 0),
            "date": ("'2026-00-05'", "'0000-00-00'"),
            "json": (
                "JSON_ARRAY(0.10, -7, 1e100, 1e15, DATE '2026-01-02', 12345678901234567890.5)",
                "JSON_OBJECT('a', REPEAT('x', 70000))",
            ),
        }
    )
    database.create_types(types)
    database.sql(
        "SET sql_mode = ''; ALTER TABLE types ADD twice bigint AS (`int` * 2), ADD "
        + ("INDEX ((`smallint` + 1))" if server.flavor == "mysql" else "UNIQUE (`text`, `int`, `time`)")
    )
    (service.secrets / "ca").write_text(server.certificate.read_text())
    database.post(database.names("types"), ca_secret="ca").rejected(40002, "TLS failed")
    database.post(database.names("types"), password_secret="ca").rejected(
        40002, "needs TLS" if server.flavor == "mysql" else "Access denied"
    )
    database.post(database.names("types"), password_secret=None).rejected(40002, "Access denied")
    database.url = database.url.replace("127.0.0.1", "localhost")
    database.capture(
        "types",
        "--ca-secret",
        "ca",
        "--text-columns",
        database.names("types.bigint unsigned,types.date"),
        "--verify-interval",
        "1s",
    )
    database.sql("DELETE FROM types")
    rows = [row | {"json": json.loads(row["json"] or "0")} for _, row in database.changes("types")]
    assert rows[:3] == rows[3:] and not database.compared()["diverged_tables"]
    assert len({json.dumps(json.loads(it.value())["schema"]) for it in database.messages("types") if it.value()}) == 1
    expected = {
        "time(2)": -1_250_000,
        "float": 1.2345678,
        "timestamp(4) null": "2026-01-02T01:04:05.1000Z",
        "varchar(9) charset latin1": "é€",
        "bigint unsigned": str(2**64 - 1),
        "twice": -(2**32),
    }
    assert {it: rows[0][it] for it in expected} == expected


def test_follows_columns_partitions_and_new_tables(database):
    database.sql("CREATE TABLE t (id int PRIMARY KEY, a varchar(5)); INSERT INTO t VALUES (1, 'x')")
    database.sql(
        "CREATE TABLE p (id int NOT NULL UNIQUE) PARTITION BY RANGE (id) (PARTITION low VALUES LESS THAN (9), PARTITION high VALUES LESS THAN MAXVALUE); INSERT INTO p VALUES (1), (2)"
    )
    database.capture("t")
    database.command("pause")
    database.sql(
        "ALTER TABLE t ADD b int, MODIFY a text; UPDATE t SET a = 'y'; FLUSH LOGS; ALTER TABLE t DROP a; UPDATE t SET id = 2, b = 5; TRUNCATE t"
    )
    source = database.wait(bool)["source"]
    assert source["retained_bytes"] > source["unread_bytes"] > 500
    database.command("alter", "--tables", database.names("t,p"), "--auto-snapshot")
    database.command("resume")
    assert database.changes("t") == [
        ("r", {"id": 1, "a": "x"}),
        ("u", {"id": 1, "a": "y", "b": None}),
        ("d", {"id": 1, "b": None}),
        ("c", {"id": 2, "b": 5}),
        ("t", None),
    ]
    database.sql(
        "UPDATE p SET id = 10 WHERE id = 2; ALTER TABLE p DROP PARTITION low; INSERT INTO t VALUES (3, 3); ALTER TABLE t ADD c int DEFAULT 7"
    )
    assert summary(database, "p") == "r1 r2 d2 c10 t r10"
    assert database.changes("t")[5:] == [("c", {"id": 3, "b": 3}), ("r", {"id": 3, "b": 3, "c": 7})]


def test_continues_inside_a_snapshot_and_a_compressed_transaction(server, database):
    database.sql(
        "CREATE TABLE t (id int PRIMARY KEY, s longtext, day date NOT NULL DEFAULT '2026-01-01'); SET sql_mode = ''; INSERT INTO t (id, day) VALUES (1, DEFAULT), (2, 0)"
    )
    database.post(database.names("t")).ok(201)
    database.wait_for_failure("id=2: column day has the value 0000-00-00")
    database.sql("DELETE FROM t WHERE id = 1")
    database.command("alter", "--text-columns", database.names("t.day"))
    assert summary(database) == "r1 d1 r2" and "deleted with sql_log_bin=0" in database.warnings()
    database.command("alter", "--verify-interval", "1s")
    assert not database.compared()["diverged_tables"] and "interrupted" not in database.warnings()
    assert "interrupted" in database.wait(bool)["warning"]
    compress = (
        "SET binlog_transaction_compression = 1"
        if server.flavor == "mysql"
        else "SET GLOBAL log_bin_compress = 1, GLOBAL log_bin_compress_min_len = 10"
    )
    database.sql(
        f"{compress}; INSERT INTO t (id, s) VALUES (3, ''), (4, REPEAT('x', 2000000)), (5, ''); UPDATE t SET s = 'x' WHERE id = 5; TRUNCATE TABLE t"
    )
    database.wait_for_failure("max.message.bytes")
    server.restart()
    database.command("alter", "--on-error", "skip")
    assert summary(database) == "r1 d1 r2 c3 c5 u5 t"


@pytest.mark.slow
@pytest.mark.parametrize(
    "statements, expected",
    [
        (
            "XA START 'x'; INSERT INTO t VALUES (2); XA END 'x'; XA PREPARE 'x'; XA COMMIT 'x'; XA START 'y'; DELETE FROM t WHERE id = 1; XA END 'y'; XA COMMIT 'y' ONE PHASE",
            "r1 c2 d1",
        ),
        ("XA START 'x'; INSERT INTO t VALUES (2); XA END 'x'; XA PREPARE 'x'; XA ROLLBACK 'x'", "r1"),
        ("BEGIN; INSERT INTO t VALUES (2); SAVEPOINT s; INSERT INTO t VALUES (3); ROLLBACK TO s; COMMIT", "r1 c2"),
        ("CREATE TABLE new (id int PRIMARY KEY) SELECT 2 id; RENAME TABLE t TO old, new TO t", "r1 t r2"),
        (
            "SET GLOBAL binlog_checksum = NONE; INSERT INTO t VALUES (2); SET GLOBAL binlog_checksum = CRC32; INSERT INTO t VALUES (3)",
            "r1 c2 c3",
        ),
        ("SET binlog_format = STATEMENT; CREATE TEMPORARY TABLE t (id int); TRUNCATE t", "r1 t r1"),
        (
            "CREATE TEMPORARY TABLE u (id int); INSERT INTO u VALUES (2); INSERT INTO t SELECT id FROM u; TRUNCATE t",
            "r1 c2 t",
        ),
    ],
    ids=["xa", "xa-rollback", "savepoint", "swap", "checksum", "temporary", "beside-temporary"],
)
def test_topic_ends_equal_to_the_table(database, statements, expected):
    database.sql("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1)")
    database.capture("t", "--auto-snapshot", "--verify-interval", "1s")
    database.sql(statements)
    assert not database.compared()["diverged_tables"] and summary(database) == expected


@pytest.mark.slow
@pytest.mark.parametrize(
    "accident, says",
    [
        ("FLUSH LOGS", "has been purged"),
        ("SET binlog_row_image = MINIMAL; UPDATE t SET n = 2", "binlog_row_image"),
        ("SET binlog_format = STATEMENT; UPDATE t SET n = 2", "binlog_format"),
        (
            "SET GLOBAL binlog_row_metadata = MINIMAL; UPDATE t SET n = 2; SET GLOBAL binlog_row_metadata = FULL",
            "binlog_row_metadata",
        ),
        ("ALTER TABLE t CHANGE id ID int; UPDATE t SET n = 2; ALTER TABLE t CHANGE ID id int", "key of table"),
        ("DROP TABLE t; CREATE TABLE t (id int PRIMARY KEY) SELECT 1 id", "dropped"),
        ("ALTER TABLE t DROP PRIMARY KEY, ADD PRIMARY KEY (n)", "key of table"),
    ],
    ids=lambda it: it.split()[-1],
)
def test_gap_stops_it_until_a_new_snapshot(database, accident, says):
    database.sql("CREATE TABLE t (id int PRIMARY KEY, n int)")
    database.capture("t", "--auto-snapshot")
    database.command("pause")
    wait_until("the log is not being read", lambda: "Binlog Dump" not in str(database.sql("SHOW PROCESSLIST")))
    database.sql(f"INSERT INTO t VALUES (1, 1); {accident}")
    if "purged" in says:
        wait_until(
            "one file is left",
            lambda: len(database.sql("PURGE BINARY LOGS BEFORE '2037-01-01'; SHOW BINARY LOGS")) == 1,
        )
    database.command("resume")
    database.wait_for_failure(says)
    database.command("snapshot", "--all")
    assert summary(database).endswith("t r1")


@pytest.mark.slow
@pytest.mark.parametrize("flavor", ["mysql", "mariadb"])
def test_creation_prints_the_statements_that_fix_the_server(service, cli, cleanup, flavor):
    with MySql(flavor, loose_gtid_mode="OFF", loose_innodb_native_foreign_keys="ON") as server:
        database = MySqlDatabase(server, service, cli, cleanup)
        database.sql(
            "CREATE TABLE u (id int PRIMARY KEY); CREATE TABLE t (id int PRIMARY KEY, FOREIGN KEY (id) REFERENCES u (id) ON DELETE CASCADE)"
        )
        create = [
            "cdc",
            "create",
            database.name,
            "--mysql",
            database.url,
            "--password-secret",
            "database",
            "--tables",
            database.names("t"),
            "--wait",
        ]
        for statement in cli.text(*create, status=1, says="is not ready").splitlines():
            server.sql(statement.split(";")[0])
        if flavor == "mysql":
            assert "LOCK TABLES" in str(server.sql("SHOW GRANTS FOR cdc"))
            assert "GRANT RELOAD" in cli.text(*create, "--global-lock", status=1, says="is not ready")
        cli.run(*create, status=1, says="--ignore-cascades")
        cli.run(*create, "--ignore-cascades")
        database.sql("INSERT INTO u VALUES (1); INSERT INTO t VALUES (1)")
        assert summary(database) == "c1"
        database.sql("ALTER TABLE t ADD n int DEFAULT 7")
        assert summary(database) == "c1 r1"
        database.command("pause")
        wait_until("the log is not being read", lambda: "Binlog Dump" not in str(database.sql("SHOW PROCESSLIST")))
        database.sql(
            f"RESET {'BINARY LOGS AND GTIDS' if flavor == 'mysql' else 'MASTER'}; CREATE TABLE padding SELECT REPEAT('x', 100000) s"
        )
        database.command("resume")
        database.wait_for_failure("has been reset")


@pytest.mark.slow
def test_continues_on_a_promoted_replica(service, cli, cleanup):
    with MySql.ready("mysql") as primary, MySql.ready("mysql") as replica:
        database = MySqlDatabase(primary, service, cli, cleanup)
        database.sql(
            "CREATE TABLE t (id int PRIMARY KEY, up int, FOREIGN KEY (up) REFERENCES t (id) ON DELETE CASCADE); FLUSH LOGS"
        )
        database.capture("t")
        database.sql("SET gtid_next = 'AUTOMATIC:tag'; INSERT INTO t VALUES (1, NULL)")
        prepare(database, "x", "INSERT INTO t VALUES (3, NULL)")
        assert summary(database) == "c1"
        database.command("alter", "--mysql", f"mysql://cdc@127.0.0.1:{primary.port}?sslmode=require")
        database.command("pause")
        [(executed,)] = database.sql("INSERT INTO t VALUES (2, 1); SELECT @@global.gtid_executed")
        replica.sql(
            f"CHANGE REPLICATION SOURCE TO SOURCE_HOST = '127.0.0.1', SOURCE_PORT = {primary.port}, SOURCE_USER = 'root', SOURCE_AUTO_POSITION = 1; START REPLICA"
        )
        assert replica.sql(f"SELECT WAIT_FOR_EXECUTED_GTID_SET('{executed}', 60)") == [(0,)]
        primary.kill()
        replica.sql("DELETE FROM t WHERE id = 1; XA COMMIT 'x'", database.name)
        database.command("alter", "--mysql", f"mysql://cdc@127.0.0.1:{replica.port}")
        database.command("resume")
        assert sorted(summary(database).split()) == ["c1", "c2", "c3", "d1", "d2"]


@pytest.mark.slow
def test_lake_tables_equal_the_database_after_kills(broker, server, service, database, lake):
    pick, kills = random.Random(int(os.environ.get("CDC_SEED", "1"))), 20
    insert = "INSERT INTO t (price, day, note) VALUES " + ",".join(
        f"({it} / 7, CURRENT_DATE + INTERVAL {it} DAY, REPEAT('é', {it}))" for it in range(20)
    )
    database.sql(
        "CREATE TABLE t (id bigint AUTO_INCREMENT PRIMARY KEY, price decimal(10,2), day date, note text, mark int); CREATE TABLE log (id int AUTO_INCREMENT PRIMARY KEY)"
        + f"; {insert}" * 100
    )
    database.capture("log", "--encoding", "json" if server.flavor == "mysql" else "avro", "--verify-interval", "1s")
    database.command("alter", "--tables", database.names("log,t"))
    tables = lake.create(database.topic("t"), lake.mutable_formats(), mode="merge", commit_interval_ms=1000)
    faults = [service.restart, lambda: signal_workers(service, signal.SIGKILL), server.restart, broker.restart]
    for kill in range(kills):
        before = database.wait(lambda status: status["state"] == "running")["records_written"]
        if kill % 5 == 4:
            database.sql(f"ALTER TABLE t DROP mark, ADD mark int DEFAULT {kill}")
        faults[kill % len(faults)]()
        for _ in range(10):
            some = f"WHERE abs(id) % 40 = {pick.randrange(40)}"
            statements = pick.choices(
                [
                    insert,
                    insert,
                    f"UPDATE t SET price = price + 1 {some}",
                    f"UPDATE IGNORE t SET id = -id {some}",
                    f"DELETE FROM t {some}",
                ],
                k=3,
            )
            database.sql("; ".join(["BEGIN", *statements, "INSERT INTO log VALUES ()" + ",()" * 29, "COMMIT"]))
        database.wait(lambda status: status["records_written"] > before)
    keys = [it.key() for it in database.messages("log")]
    assert len(keys) == len(set(keys)) == 300 * kills and not database.compared()["diverged_tables"]
    for table in lake.caught_up(tables):
        assert table.select("id", "price", "day", "note", "mark") == database.sql("SELECT * FROM t ORDER BY id")


@pytest.mark.slow
def test_records_equal_debeziums(broker, server, database):
    database.create_types()
    database.sql(
        "CREATE TABLE keyed (a int, b varchar(9), n decimal(4,1) NOT NULL, PRIMARY KEY (b, a)); CREATE TABLE bag SELECT * FROM keyed"
    )
    topics = {it: broker.topic(name=f"oracle.{database.name}.{it}") for it in ("types", "keyed", "bag")}
    database.capture(",".join(topics))
    with debezium(broker, server, database.name, "oracle"):
        wait_until("Debezium has its snapshot", lambda: len(broker.consume(topics["types"])) == 3, 300)
        database.insert_types()
        for it in ("keyed", "bag"):
            database.sql(
                f"INSERT INTO {it} VALUES (1, 'b', 1), (1, 'c', 1); UPDATE {it} SET n = 2; ALTER TABLE {it} ADD c int; UPDATE {it} SET a = 2; DELETE FROM {it}; TRUNCATE {it}"
            )
        wait_until(
            "Debezium has all changes",
            lambda: any(b'"op":"t"' in (it.value() or b"") for it in broker.consume(topics["bag"])),
            120,
        )
    for table, topic in topics.items():
        for ours, theirs in zip(database.messages(table), broker.consume(topic), strict=True):
            assert comparable(ours, database.name) == comparable(theirs, "oracle")


@pytest.mark.slow
def test_snapshot_yields_to_a_migration(database):
    database.sql("SET sql_log_bin = 0; CREATE TABLE t SELECT 1 a" + "; INSERT INTO t SELECT * FROM t" * 20)
    database.check_snapshot_yields()


@pytest.mark.slow
def test_is_the_source_of_a_pipeline(database, pipelines):
    database.sql("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1)")
    source = {"database": {"mysql": database.url, "password_secret": "database", "tables": [database.names("t")]}}
    name = pipelines.create(
        source=source, steps=[{"jq": ".value = .value.payload.after"}], output={"topic": database.name}
    )
    written(pipelines, name, 1)
    database.sql("INSERT INTO t VALUES (2)")
    written(pipelines, name, 2)
    assert [json.loads(it.value()) for it in database.service.broker.consume(database.name)] == [{"id": 1}, {"id": 2}]


@pytest.mark.slow
def test_snapshot_is_consistent_among_overlapping_transactions_and_aborts_none(database):
    def write():
        while not done.is_set():
            database.sql("BEGIN; INSERT INTO u VALUES (); DO SLEEP(0.1); INSERT INTO t VALUES (); COMMIT")

    database.sql("CREATE TABLE t (id int AUTO_INCREMENT PRIMARY KEY); CREATE TABLE u LIKE t")
    with ThreadPoolExecutor(8) as pool:
        done = threading.Event()
        writers = [pool.submit(write) for _ in range(8)]
        try:
            database.capture("t,u", "--global-lock")
        finally:
            done.set()
    assert [it.exception() for it in writers] == [None] * 8
    first, second = database.changes("t"), database.changes("u")
    assert [op for op, _ in first] == [op for op, _ in second]
    assert sorted((row["id"],) for _, row in first) == database.sql("SELECT id FROM t ORDER BY id")


@pytest.mark.slow
def test_ddl_repeats_rows_only_on_request(database):
    database.sql("CREATE TABLE t (id int PRIMARY KEY, v int); INSERT INTO t VALUES (1, 1)")
    database.capture("t", "--auto-snapshot=false")
    database.check_ddl_repeats_rows_only_on_request()


@pytest.mark.slow
def test_added_columns_reach_the_lake(database, lake):
    database.check_added_columns_reach_the_lake(lake, "int NOT NULL", "int AS (id * 2)", "int AUTO_INCREMENT UNIQUE")


@pytest.mark.slow
def test_interrupted_refill_starts_again(database):
    database.check_interrupted_refill("longtext AS (REPEAT('x', (id - 1) * 2000000))")


@pytest.mark.slow
def test_notices_unlogged_columns_among_logged_statements(database):
    database.sql("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1)")
    database.capture("t")
    database.sql(
        "SET sql_log_bin = 0; ALTER TABLE t ADD n int DEFAULT 7; SET sql_log_bin = 1; ANALYZE TABLE t; ALTER TABLE t ADD INDEX (n), ADD m int AFTER n; INSERT INTO t (id) VALUES (2)"
    )
    assert summary(database) == "r1 c2 r1 r2"
    database.sql("ALTER TABLE t ADD (a int, B int), DROP m; INSERT INTO t (id) VALUES (3)")
    assert summary(database) == "r1 c2 r1 r2 c3"


@pytest.mark.slow
def test_snapshots_stall_nothing_behind_a_long_query(database):
    def session(query):
        return wait_until(
            "the query runs",
            lambda: database.sql(
                f"SELECT id FROM information_schema.PROCESSLIST WHERE info = \"{query}\" AND state LIKE 'User %'"
            ),
        )[0][0]

    database.sql("CREATE TABLE t (id int PRIMARY KEY); CREATE TABLE other SELECT 1 n")
    # After this, MariaDB needs a lock too.
    database.sql("XA START 'x'; INSERT INTO t VALUES (1); XA END 'x'; XA PREPARE 'x'; XA COMMIT 'x'")
    with ThreadPoolExecutor() as pool:
        pool.submit(database.sql, query := "SELECT SLEEP(600) FROM other")
        reader = session(query)
        try:
            database.capture("t")
            database.sql("ALTER TABLE t ADD n int DEFAULT 7")
            assert summary(database) == "r1 r1"
            database.sql("SET lock_wait_timeout = 1; INSERT INTO other VALUES (2)")
        finally:
            database.sql(f"KILL {reader}")


@pytest.mark.slow
def test_automatic_snapshot_waits_for_uncommitted_writes(server, database):
    if server.flavor == "mariadb":
        pytest.skip("it takes no table locks")
    database.sql("CREATE TABLE t (id int PRIMARY KEY)")
    database.capture("t")
    database.command("pause")
    database.sql("ALTER TABLE t ADD n int DEFAULT 7")
    prepare(database, "open", "INSERT INTO t VALUES (1, 1)")
    database.command("resume")
    wait_until("the job warns", lambda: "uncommitted writes" in database.warnings())
    database.sql("INSERT INTO t VALUES (2, 2); XA COMMIT 'open'")
    assert summary(database) == "c2 c1 r1 r2"


@pytest.mark.slow
def test_first_snapshot_takes_no_global_lock(server, database):
    if server.flavor == "mariadb":
        pytest.skip("it takes no table locks")
    tables, flushes = [f"t{it}" for it in range(17)], database.sql(count := "SHOW GLOBAL STATUS LIKE 'Com_flush'")
    database.sql("; ".join(f"CREATE TABLE {it} (id int PRIMARY KEY) SELECT 1 id" for it in tables))
    prepare(database, "open", "INSERT INTO t0 VALUES (2)")
    try:
        database.post(*map(database.names, tables)).ok(201)
        assert "--global-lock" in database.wait(lambda status: status["error"] or status["records_written"])["error"]
    finally:
        database.sql("XA ROLLBACK 'open'")
    database.wait(lambda status: status["records_written"] == 17)
    database.sql("INSERT INTO t0 VALUES (3); INSERT INTO t9 VALUES (3)")
    assert (summary(database, "t0"), summary(database, "t9"), database.sql(count)) == ("r1 c3", "r1 c3", flushes)


@pytest.mark.slow
def test_only_lossless_migrations_continue(database, lake):
    database.sql(
        "CREATE TABLE t (id int AUTO_INCREMENT PRIMARY KEY, price decimal(10,2), at datetime(3)); INSERT INTO t VALUES (1, 1.25, NOW()); UPDATE t SET id = 0"
    )
    database.capture("t")
    tables = lake.caught_up(lake.create(database.topic("t"), lake.mutable_formats(), mode="merge"))
    for clause in "id bigint AUTO_INCREMENT", "price decimal(12,2)", "at datetime(3) DEFAULT NOW(3) COMMENT 'x'":
        database.sql(f"ALTER TABLE t MODIFY {clause}")
    database.sql("INSERT INTO t (id, price) VALUES (5000000000, 1234567890.12)")
    assert summary(database) == "r0 c5000000000"
    for table in lake.caught_up(tables):
        assert table.select("id", "price") == database.sql("SELECT id, price FROM t ORDER BY id")
    for clause in "price decimal(12,1)", "at datetime", "id bigint; ALTER TABLE t MODIFY id bigint AUTO_INCREMENT":
        database.sql(f"ALTER TABLE t MODIFY {clause}")
        database.wait_for_failure(f"values of column {clause.split()[0]}")
        database.command("snapshot", "--all")
        database.command("status", "--wait")


@pytest.mark.slow
def test_creation_explains_why_replicated_changes_must_be_logged(service, cli, cleanup):
    database = MySqlDatabase(
        cleanup.enter_context(MySql.ready("mariadb", loose_log_slave_updates=0)), service, cli, cleanup
    )
    database.post(database.names("t")).rejected(40002, "becomes a replica")


@pytest.mark.slow
def test_xa_changes_appear_at_their_commit_across_snapshots_and_restarts(server, database):
    database.sql("CREATE TABLE t (id int PRIMARY KEY); CREATE TABLE u LIKE t")
    prepare(database, "early", "INSERT INTO t VALUES (1)")
    database.sql("XA COMMIT 'early'")
    prepare(database, "early", "INSERT INTO t VALUES (2)")
    prepare(database, "undone", "DELETE FROM t WHERE id = 1")
    database.sql("FLUSH LOGS; FLUSH LOGS")
    database.capture("t", "--global-lock")
    prepare(database, "late", "INSERT INTO t VALUES (3); INSERT INTO u VALUES (3)")
    prepare(database, "held", "INSERT INTO t VALUES (4)")
    prepare(database, "aborted", "INSERT INTO t VALUES (5)")
    database.sql(
        "INSERT INTO t VALUES (6); XA START 'empty'; SELECT * FROM t; XA END 'empty'; XA PREPARE 'empty'; XA COMMIT 'empty'"
    )
    assert summary(database) == "r1 c6"
    database.sql("XA COMMIT 'held'; XA ROLLBACK 'undone'")
    assert summary(database) == "r1 c6 c4"
    database.command("alter", "--tables", database.names("t,u"))
    assert summary(database, "u") == ""
    server.restart()
    database.sql("XA COMMIT 'late'; XA ROLLBACK 'aborted'; XA COMMIT 'early'")
    database.wait(lambda status: status["records_written"] >= 6)
    assert (summary(database), summary(database, "u")) == ("r1 c6 c4 c3 c2", "c3")


@pytest.mark.slow
@pytest.mark.parametrize(
    "end", ["XA PREPARE 'x'; XA COMMIT 'x'", "XA COMMIT 'x' ONE PHASE"], ids=["two-phases", "one-phase"]
)
def test_xa_transaction_beyond_the_memory_limit_continues_in_its_middle(server, database, end):
    database.sql("CREATE TABLE t (id int PRIMARY KEY, s longtext); CREATE TABLE padding (s longtext)")
    database.capture("t")
    compress = (
        "SET binlog_transaction_compression = 1" if server.flavor == "mysql" else "SET GLOBAL log_bin_compress = 0"
    )
    padding = "INSERT INTO padding VALUES (REPEAT('x', 1000000)); " * 20
    database.sql(
        f"{compress}; XA START 'x'; INSERT INTO t VALUES (1, ''); {padding}INSERT INTO t VALUES (2, REPEAT('x', 2000000)), (3, ''); XA END 'x'; {end}"
    )
    database.wait_for_failure("max.message.bytes")
    database.command("alter", "--on-error", "skip")
    assert summary(database) == "c1 c3"


@pytest.mark.slow
def test_xa_commit_of_purged_changes_stops_it(database):
    database.sql("CREATE TABLE t (id int PRIMARY KEY)")
    prepare(database, "purged", "INSERT INTO t VALUES (1)")
    database.sql("FLUSH LOGS")
    wait_until(
        "one file is left", lambda: len(database.sql("PURGE BINARY LOGS BEFORE '2037-01-01'; SHOW BINARY LOGS")) == 1
    )
    database.capture("t", "--global-lock")
    database.sql("XA COMMIT 'purged'")
    database.follow_advice("purged file")
    assert summary(database) == "t r1"


@pytest.mark.slow
def test_snapshot_among_xa_transactions_has_each_committed_row_once(database):
    def write(xid):
        while not done.is_set():
            for outcome in ("COMMIT", "ROLLBACK"):
                database.sql(
                    f"XA START '{xid}'; INSERT INTO t VALUES (); XA END '{xid}'; XA PREPARE '{xid}'; DO SLEEP(0.05); XA {outcome} '{xid}'"
                )

    database.sql("CREATE TABLE t (id int AUTO_INCREMENT PRIMARY KEY)")
    with ThreadPoolExecutor(6) as pool:
        done = threading.Event()
        writers = [pool.submit(write, it) for it in range(6)]
        try:
            database.capture("t", "--encoding", "schemaless-json", "--global-lock")
        finally:
            done.set()
    assert [it.exception() for it in writers] == [None] * 6
    assert sorted((row["id"],) for _, row in database.changes("t")) == database.sql("SELECT id FROM t ORDER BY id")


def test_warns_of_unlogged_writes_until_a_new_snapshot(service, database):
    database.sql(
        "CREATE TABLE t (id int PRIMARY KEY, n int UNIQUE); CREATE TABLE healthy LIKE t; INSERT INTO t VALUES (1, 1), (2, 2); INSERT INTO healthy VALUES (1, 1)"
    )
    database.capture("t,healthy", "--verify-interval", "1s")
    database.sql("INSERT IGNORE INTO healthy VALUES (2, 1), (3, 3); BEGIN; DELETE FROM healthy; ROLLBACK")
    database.sql(
        "UPDATE t SET n = 3 WHERE id = 1; SET sql_log_bin = 0; UPDATE t SET n = 4 WHERE id = 2; SET sql_log_bin = 1; INSERT INTO t VALUES (5, 5)"
    )
    assert (
        database.compared()["diverged_tables"] == 1
        and 'column "n" has changed outside the binary log' in database.warnings()
    )
    # The topic may still have a value from before this.
    database.sql("SET sql_log_bin = 0; UPDATE t SET n = 2 WHERE id = 2")
    database.compared()
    [row] = database.cli.rows("cdc", "status", database.name)
    assert row["diverged_tables"] == 1 and "sql_log_bin=0" in row["source_warnings"][0]
    wait_until(
        "the metric is set",
        lambda: re.search(
            rf'job_source_diverged_tables{{.*"{database.name}".* 1', service.request("GET", "/metrics").body.decode()
        ),
    )
    database.cli.run(*re.search("`tailwater (.*?)`", database.warnings())[1].split())
    # The server may return the rows in the order of either index.
    before, after = summary(database).split(" t ")
    assert (before, sorted(after.split())) == ("r1 r2 u1 c5", ["r1", "r2", "r5"]) and not database.compared()[
        "diverged_tables"
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    "key, write, expected",
    [
        ("PRIMARY KEY", "UPDATE t SET n = 3 - n", "t r1 r2"),
        (
            "PRIMARY KEY",
            "INSERT INTO t VALUES (3, 3); SET sql_log_bin = 1; UPDATE t SET n = 4 WHERE id = 3; SET sql_log_bin = 0; DELETE FROM t WHERE id = 3",
            "u3 t r1 r2",
        ),
        ("PRIMARY KEY", "DELETE FROM t WHERE id = 1", "t r2"),
        ("PRIMARY KEY", "UPDATE t SET id = 3 WHERE id = 1", "t r2 r3"),
        ("PRIMARY KEY", "ALTER TABLE t ADD m int DEFAULT 7", "t r1 r2"),
        ("PRIMARY KEY", "TRUNCATE t", "t"),
        ("", "UPDATE t SET n = NULL WHERE id = 1", "t r1 r2"),
        ("", "UPDATE t SET n = 3 - n", "t r1 r2"),
    ],
    ids=["swap", "undone", "delete", "key", "column", "truncate", "keyless", "keyless-swap"],
)
def test_auto_snapshot_repairs_writes_that_were_not_logged_during_a_pause(database, key, write, expected):
    database.sql(f"CREATE TABLE t (id int {key}, n int); INSERT INTO t VALUES (1, 1)")
    database.capture("t", "--auto-snapshot", "--verify-interval", "1s")
    database.command("pause")
    database.sql(f"INSERT INTO t VALUES (2, 2); SET sql_log_bin = 0; {write}")
    database.command("resume")
    database.compared()
    assert summary(database) == f"r1 c2 {expected}" and not database.compared()["diverged_tables"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "ddl",
    ["TRUNCATE t; INSERT INTO t (id) VALUES (1)", "ALTER TABLE t DROP old", "ALTER TABLE t ADD new int FIRST"],
    ids=["truncate", "drop", "add"],
)
def test_notices_a_restored_value_that_a_logged_change_has_carried_into_the_topic(database, ddl):
    database.sql(
        "CREATE TABLE t (id int PRIMARY KEY, old int DEFAULT 5, n int DEFAULT 0, flag int DEFAULT 0); INSERT INTO t (id) VALUES (1)"
    )
    database.capture("t", "--verify-interval", "1s")
    database.sql(ddl)
    assert not database.compared()["diverged_tables"]
    database.sql("UPDATE t SET n = 1")
    assert not database.compared()["diverged_tables"]
    database.command("pause")
    database.wait(lambda status: status["state"] == "paused")
    database.sql(
        "SET sql_log_bin = 0; UPDATE t SET flag = 1; SET sql_log_bin = 1; UPDATE t SET n = 2; SET sql_log_bin = 0; UPDATE t SET flag = 0"
    )
    database.command("resume")
    wait_until("the job warns", lambda: "other combinations" in database.warnings())


@pytest.mark.slow
def test_swap_that_is_logged_but_not_yet_visible_after_a_dropped_column_is_no_mismatch(server, database, cleanup):
    if server.flavor != "mariadb":
        pytest.skip("MySQL needs a plugin to delay a commit")
    database.sql("CREATE TABLE t (id int, n int, old int); INSERT INTO t VALUES (1, 1, 5), (2, 2, 5)")
    database.capture("t", "--verify-interval", "1s")
    database.command("pause")
    database.wait(lambda status: status["state"] == "paused")
    cleanup.callback(database.sql, "SET GLOBAL rpl_semi_sync_master_enabled = 0")
    database.sql(
        "ALTER TABLE t DROP old; SET GLOBAL rpl_semi_sync_master_wait_point = AFTER_SYNC, GLOBAL rpl_semi_sync_master_timeout = 7000, GLOBAL rpl_semi_sync_master_enabled = 1"
    )
    with ThreadPoolExecutor() as pool:
        swap = pool.submit(database.sql, "UPDATE t SET n = 3 - n")
        wait_until(
            "the commit waits for a replica",
            lambda: (
                swap.done()
                or database.sql("SELECT 1 FROM information_schema.processlist WHERE state LIKE '%semi-sync%'")
            ),
        )
        database.command("resume")
        swap.result()
    assert not database.compared()["diverged_tables"]


@pytest.mark.slow
@pytest.mark.parametrize("column", ["old", "volatile"])
def test_first_comparison_after_a_dropped_column_prepares_the_next_for_swaps(database, column):
    database.sql(
        "CREATE TABLE t (id int, n int, old int, at timestamp NULL, volatile date AS (date(at)) VIRTUAL); INSERT INTO t (id, n) VALUES (1, 1), (2, 2), (3, 1), (4, 2)"
    )
    database.capture("t")
    now_ms = time.time() * 1000
    database.sql(f"ALTER TABLE t DROP {column}")

    def swap_with_logging(status):
        database.sql("UPDATE t SET n = 3 - n WHERE id > 2")
        return (status["source"].get("compared_ms") or 0) > now_ms

    database.wait(swap_with_logging)
    database.sql("SET sql_log_bin = 0; UPDATE t SET n = 3 - n WHERE id < 3")
    database.command("alter", "--verify-interval", "1s")
    wait_until("the job warns", lambda: "other combinations" in database.warnings())


@pytest.mark.slow
def test_compares_tables_after_ddl_that_may_recompute_values(database):
    at = "'2026-01-01 01:00'"
    # The columns of each table, a value, a harmless statement and one that changes a value.
    cases = {
        "padded": (
            "n int, s char(5)",
            "'a'",
            "ALTER TABLE $ MODIFY n bigint",
            "SET sql_mode = 'STRICT_ALL_TABLES,PAD_CHAR_TO_FULL_LENGTH'; ALTER TABLE $ MODIFY s varchar(9)",
        ),
        "converted": (
            "s varchar(5) charset latin1, g int AS (length(s)) STORED",
            "'é'",
            "OPTIMIZE TABLE $",
            "ALTER TABLE $ MODIFY s varchar(9) charset utf8mb4",
        ),
        "collated": (
            "s varchar(5), g int AS (s = 'A') VIRTUAL",
            "'a'",
            "ALTER TABLE $ MODIFY s varchar(9)",
            "ALTER TABLE $ MODIFY s varchar(9) collate utf8mb4_bin",
        ),
        "defaulted": (
            "s int DEFAULT 1, g int AS (s = DEFAULT(s)) VIRTUAL",
            "1",
            "ALTER TABLE $ FORCE",
            "ALTER TABLE $ ALTER s SET DEFAULT 2",
        ),
        "rebuilt": (
            "s timestamp NULL, g date AS (date(s)) STORED, v date AS (date(s)) VIRTUAL, w int AS (day(v)) VIRTUAL",
            at,
            "ALTER TABLE $ FORCE",
            "SET time_zone = '-08:00'; CREATE INDEX i ON $ (s) ALGORITHM=COPY",
        ),
    }
    for name, (columns, *_) in cases.items():
        database.sql(f"CREATE TABLE {name} (id int PRIMARY KEY, {columns})")
    database.capture(",".join(cases))
    now_ms = time.time() * 1000
    for name, (_, value, harmless, _) in cases.items():
        changes = f"INSERT INTO $ (id, s) VALUES (1, NULL), (2, {value}); UPDATE $ SET s = {value}; UPDATE $ SET id = 3 WHERE id = 2; DELETE FROM $ WHERE id = 1"
        database.sql(f"{changes}; {harmless}".replace("$", name))
    assert not database.wait(lambda status: (status["source"].get("compared_ms") or 0) > now_ms)["source"][
        "diverged_tables"
    ]
    for name, (*_, harmful) in cases.items():
        database.sql(harmful.replace("$", name))
    database.wait(lambda status: status["source"]["diverged_tables"] == len(cases))


@pytest.mark.slow
def test_repeating_the_rows_for_a_new_column_does_not_hide_an_unlogged_delete(database):
    database.sql("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1), (2)")
    database.capture("t")
    database.sql(
        "SET sql_log_bin = 0; DELETE FROM t WHERE id = 1; SET sql_log_bin = 1; ALTER TABLE t ADD n int DEFAULT 7"
    )
    assert summary(database) == "r1 r2 r2" and "rows is 1, but 2" in database.warnings()
    database.command("alter", "--verify-interval", "0")
    database.wait(lambda status: status["state"] == "running" and not status["source"]["diverged_tables"])
    database.sql("ALTER TABLE t ADD INDEX (n)")
    database.wait(lambda status: "the job does not check" in (status["warning"] or ""))
    database.command("alter", "--verify-interval=", "--auto-snapshot=")
    database.wait(lambda status: status["source"]["diverged_tables"])


@pytest.mark.slow
def test_discards_checksums_after_a_version_that_did_not_update_them(broker, database):
    database.sql("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1)")
    database.capture("t", "--auto-snapshot", "--verify-interval", "1s")
    database.command("pause")
    database.wait(lambda status: status["state"] == "paused")
    [topic] = [it for it in broker.admin.list_topics().topics if it.startswith(f"_tailwater-state-{database.name}..")]
    position = json.loads([it for it in broker.consume(topic) if it.key() == b"position"][-1].value())
    del position["has_checksums"]
    broker.produce(topic, [("position", position)])
    # This stands for a change that the other version has captured.
    database.sql("SET sql_log_bin = 0; INSERT INTO t VALUES (2); SET sql_log_bin = 1; INSERT INTO t VALUES (3)")
    database.command("resume")
    assert summary(database) == "r1 c3" and "without a checksum" in database.warnings()
    database.cli.run(*re.search("`tailwater (.*?)`", database.warnings())[1].split())
    assert (
        summary(database) == "r1 c3 t r1 r2 r3"
        and not database.compared()["diverged_tables"]
        and "checksum" not in database.warnings()
    )


@pytest.mark.slow
def test_mismatch_that_no_snapshot_can_repair_is_a_warning(broker, database):
    database.sql("CREATE TABLE t (id int PRIMARY KEY); CREATE TABLE u (id int NOT NULL)")
    broker.cli.run("topics", "create", database.topic("t"), "-p", 3)
    database.capture("t,u", "--auto-snapshot", "--verify-interval", "1s")
    database.sql("SET sql_log_bin = 0; INSERT INTO t VALUES (1); SET sql_log_bin = 1; ALTER TABLE u ADD UNIQUE (id)")
    wait_until("the job warns", lambda: all(it in database.warnings() for it in ("several partitions", "another key")))
    database.sql("INSERT INTO t VALUES (2)")
    assert database.wait(lambda status: status["records_written"])["records_written"] == 1


@pytest.mark.slow
def test_rows_that_a_cascade_logs_twice_count_once(server, database):
    if server.flavor == "mariadb":
        pytest.skip("it logs no cascades")
    for table, action in {"own": "CASCADE", "nulled": "SET NULL"}.items():
        database.sql(
            f"CREATE TABLE {table} (id int PRIMARY KEY, up int, FOREIGN KEY (up) REFERENCES {table} (id) ON DELETE {action}); INSERT INTO {table} VALUES (1, 1), (2, NULL)"
        )
    database.sql("CREATE TABLE parent SELECT 1 id; ALTER TABLE parent ADD PRIMARY KEY (id)")
    database.sql(
        "CREATE TABLE t (id int PRIMARY KEY, up int, s longtext, FOREIGN KEY (up) REFERENCES parent (id) ON DELETE CASCADE); INSERT INTO t VALUES (1, 1, ''), (2, 1, REPEAT('x', 200000))"
    )
    database.capture("own,nulled,t", "--verify-interval", "1s")
    database.sql("DELETE FROM own WHERE id = 1; DELETE FROM nulled WHERE id = 1")
    database.command("pause")
    # The log has the first row before and after the second, at which the job stops.
    database.cli.run("configs", "set", "--topic", database.topic("t"), "max.message.bytes=100000")
    database.sql("DELETE parent, t FROM parent JOIN t ON up = parent.id WHERE parent.id = 1")
    database.command("resume")
    database.wait_for_failure("max.message.bytes")
    database.command("alter", "--on-error", "skip")
    assert not database.compared()["diverged_tables"] and summary(database) == "r1 r2 d1 d1"


@pytest.mark.slow
def test_long_binary_value_in_json_is_no_mismatch(database):
    database.sql("CREATE TABLE t (id int PRIMARY KEY, j json)")
    database.capture("t", "--verify-interval", "1s")
    database.sql("INSERT INTO t VALUES (1, JSON_ARRAY(CAST(REPEAT('x', 200) AS BINARY)))")
    assert not database.compared()["diverged_tables"]


@pytest.mark.slow
def test_comparisons_lock_nothing_among_overlapping_writes_and_migrations(database):
    def write():
        while not done.is_set():
            database.sql(
                "BEGIN; INSERT INTO t (s) VALUES ('é'); UPDATE t SET n = id WHERE id = last_insert_id(); DO SLEEP(0.1); COMMIT"
            )

    database.sql(
        "CREATE TABLE t (id int AUTO_INCREMENT PRIMARY KEY, s varchar(9) CHARSET latin1, n int, old int DEFAULT 1, at datetime AS (FROM_DAYS(n + 700000)))"
    )
    database.capture("t", "--verify-interval", "1s")
    locks = database.sql(count := "SHOW GLOBAL STATUS WHERE variable_name IN ('Com_flush', 'Com_lock_tables')")
    with ThreadPoolExecutor(6) as pool:
        done = threading.Event()
        writers = [pool.submit(write) for _ in range(6)]
        try:
            for clause in "DROP old", "ADD new int FIRST", "MODIFY s text CHARSET utf8mb4":
                assert not database.compared()["diverged_tables"]
                database.sql(f"ALTER TABLE t {clause}")
            assert not database.compared()["diverged_tables"]
        finally:
            done.set()
    assert [it.exception() for it in writers] == [None] * 6 and database.sql(count) == locks


@pytest.mark.slow
def test_warns_of_a_difference_that_it_cannot_confirm(server, database):
    if server.flavor == "mariadb":
        pytest.skip("it takes no table locks")
    database.sql("CREATE TABLE t (id int PRIMARY KEY)")
    database.capture("t", "--verify-interval", "1s")
    prepare(database, "open", "INSERT INTO t VALUES (1)")
    database.sql("SET sql_log_bin = 0; INSERT INTO t VALUES (2)")
    wait_until("the job warns", lambda: "seems to have writes" in database.warnings())
    database.sql("XA COMMIT 'open'")
    wait_until("the job has confirmed it", lambda: "rows is 2, but 1" in database.warnings())


@pytest.mark.slow
def test_comparison_delays_no_change_and_yields_to_a_migration(database):
    def scans():
        return database.sql(
            "SELECT id FROM information_schema.PROCESSLIST WHERE user = 'cdc' AND info LIKE 'SELECT `a`%'"
        )

    database.sql("CREATE TABLE t (a int); CREATE TABLE u (id int PRIMARY KEY)")
    database.capture("t,u", "--verify-interval", "0")
    # The server needs many minutes to compute this column.
    database.sql(
        "SET sql_log_bin = 0; INSERT INTO t VALUES (1)"
        + "; INSERT INTO t SELECT * FROM t" * 18
        + "; ALTER TABLE t ADD slow char(128) AS (sha2(REPEAT(a, 500000), 512))"
    )
    database.command("alter", "--verify-interval", "1s")
    running = wait_until("the table is being read", scans)
    database.sql("INSERT INTO u VALUES (1)")
    database.wait(lambda status: status["records_written"])
    assert scans() == running
    database.sql("ALTER TABLE t ADD b int")
    wait_until("the comparison has yielded", lambda: "let another session alter" in database.warnings())
