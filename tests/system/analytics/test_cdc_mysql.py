"""Change data capture from a real MySQL and MariaDB. CDC_SEED varies the workload."""

import json
import os
import random
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from system.analytics.captures import comparable, marker
from system.analytics.mysql import TYPES, MySql, MySqlDatabase, numbers, prepare, summary
from system.analytics.pipelines import written
from system.analytics.postgres import debezium
from system.analytics.processors import signal_workers
from system.harness.waiting import wait_until

pytestmark = pytest.mark.brokers("standalone")
# Each of these servers shows in another way which transactions a query sees.
with_and_without_gtids = pytest.mark.parametrize("server", ["mysql", "mariadb", "mysql-without-gtids"], indirect=True)


@pytest.fixture(scope="module")
def service(new_service, lakehouse):
    service = new_service()
    service.environment |= lakehouse.client_environment()
    return service.start()


@pytest.fixture(scope="module", params=["mysql", "mariadb"])
def server(request):
    flavor = request.param.split("-")[0]
    settings = {"plugin_load_add": "semisync_source.so"} if flavor == "mysql" else {}
    if request.param.endswith("without-gtids"):
        settings["gtid_mode"] = "OFF"
    with MySql.ready(flavor, **settings) as server:
        yield server


@pytest.fixture
def database(server, service, cli, cleanup):
    return MySqlDatabase(server, service, cli, cleanup)


def stop_reading(database):
    database.command("pause")
    wait_until("the log is not being read", lambda: "Binlog Dump" not in str(database.sql("SHOW PROCESSLIST")))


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
    database.capture("types", "--ca-secret", "ca", "--text-columns", database.names("types.bigint unsigned,types.date"))
    database.sql("DELETE FROM types")
    rows = [row | {"json": json.loads(row["json"] or "0")} for _, row in database.changes("types")]
    assert rows[:3] == rows[3:]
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

    database.command("alter", "--tables", database.names("t,p"))
    database.command("resume")
    assert database.changes("t") == [
        ("r", {"id": 1, "a": "x"}),
        ("u", {"id": 1, "a": "y", "b": None}),
        ("d", {"id": 1, "b": None}),
        ("c", {"id": 2, "b": 5}),
        ("t", None),
    ]

    database.sql("UPDATE p SET id = 10 WHERE id = 2; ALTER TABLE p DROP PARTITION low; INSERT INTO t VALUES (3, 3)")
    assert summary(database, "p") == "r1 r2 d2 c10 ( r10 )"
    assert summary(database) == "r1 u1 d1 c2 t c3"


MIGRATED_COLUMNS = "id int AUTO_INCREMENT PRIMARY KEY, name varchar(50), code char(3), n int unsigned, price decimal(10,2), born date, created datetime, seen timestamp NULL, state enum('new','done'), KEY by_name (name)"
MIGRATED_ROW = "'é ', 'a', 7, 1.25, '2001-02-03', '2026-01-02 03:04:05', '2026-01-02 03:04:05', 'done'"
# `$` stands for the table.
KEEPING_MIGRATIONS = [
    "ALTER TABLE $ ADD `flag` tinyint(1) DEFAULT FALSE NOT NULL",
    "ALTER TABLE $ ADD COLUMN `flag` bool DEFAULT b'1' NOT NULL; ALTER TABLE $ ALTER COLUMN `flag` DROP DEFAULT",
    "ALTER TABLE $ ADD a int NOT NULL, ADD b varchar(9) NOT NULL, ADD c enum('x','y') NOT NULL, ADD d bit(1) DEFAULT 1",
    "ALTER TABLE $ ADD a decimal(6,2) DEFAULT '1.5' FIRST, ADD b double precision DEFAULT 0.1, ADD c float DEFAULT 3",
    "ALTER TABLE $ ADD a varchar(9) DEFAULT 'it''s é' AFTER id, ADD b longtext DEFAULT ('x') NOT NULL, ADD c varbinary(3) DEFAULT 'a'",
    "ALTER TABLE $ ADD a date DEFAULT '2026-01-02', ADD b datetime(6) DEFAULT '2026-01-02 03:04:05.5', ADD c time DEFAULT '01:02:03'",
    "ALTER TABLE $ ADD (a json, b timestamp(3) NULL, c blob, d set('x'), e year, f point, g numeric, h float(30))",
    "ALTER TABLE $ ADD COLUMN `user_id` int NULL , ADD CONSTRAINT $_fk FOREIGN KEY (`user_id`) REFERENCES `other`(`id`)",
    "ALTER TABLE $ RENAME COLUMN `name` TO `title`",
    "ALTER TABLE $ CHANGE `name` `title` varchar(80) DEFAULT NULL",
    "ALTER TABLE $ RENAME COLUMN name TO code, RENAME COLUMN code TO name",
    "ALTER TABLE $ MODIFY NAME varchar(50)",
    "ALTER TABLE $ DROP COLUMN `code`",
    "ALTER TABLE $ DROP n; ALTER TABLE $ ADD n int",
    "ALTER TABLE $ CHANGE `born` `born` date DEFAULT NULL COMMENT 'Date of birth'",
    "ALTER TABLE $ COMMENT 'People'",
    "ALTER TABLE $ MODIFY `name` varchar(255) NOT NULL",
    "ALTER TABLE $ MODIFY name longtext, DROP INDEX by_name, MODIFY code varchar(9)",
    "ALTER TABLE $ MODIFY n bigint, MODIFY price numeric(12, 2)",
    "ALTER TABLE $ MODIFY created datetime(6), MODIFY seen timestamp(6) NULL",
    "ALTER TABLE $ MODIFY state enum('new','open','done')",
    "ALTER TABLE $ MODIFY id int NOT NULL AUTO_INCREMENT COMMENT 'key'",
    "ALTER TABLE $ CONVERT TO CHARACTER SET latin1; ALTER TABLE $ CONVERT TO CHARACTER SET utf8mb4 COLLATE utf8mb4_bin",
    "ALTER TABLE $ ALTER n SET DEFAULT 1, ADD CONSTRAINT $_check CHECK (n > 0), RENAME INDEX by_name TO i",
    "CREATE INDEX i ON $ (n, born); DROP INDEX i ON $; OPTIMIZE TABLE $; ANALYZE TABLE $",
    "ALTER TABLE $ ENGINE = InnoDB, ALGORITHM = COPY; ALTER TABLE $ AUTO_INCREMENT = 50",
    "ALTER TABLE $ PARTITION BY HASH (id) PARTITIONS 3; ALTER TABLE $ COALESCE PARTITION 1; ALTER TABLE $ REMOVE PARTITIONING",
    "create /* gh-ost */ table _$_gho like $; alter /* gh-ost */ table _$_gho ADD a int NOT NULL DEFAULT 7; insert /* gh-ost */ ignore into _$_gho select *, 7 from $; rename /* gh-ost */ table $ to _$_del, _$_gho to $",
]
RELOADING_MIGRATIONS = [
    "ALTER TABLE $ MODIFY id bigint AUTO_INCREMENT",
    "ALTER TABLE $ RENAME COLUMN id TO key_id",
    "ALTER TABLE $ DROP PRIMARY KEY, ADD PRIMARY KEY (id, code)",
    "ALTER TABLE $ ADD at datetime(6) DEFAULT CURRENT_TIMESTAMP(6) NOT NULL",
    "ALTER TABLE $ ADD twice int AS (n * 2) STORED",
    "ALTER TABLE $ MODIFY price decimal(10,1)",
    "ALTER TABLE $ MODIFY n varchar(20), MODIFY born datetime",
    "ALTER TABLE $ MODIFY name char(50)",
    "ALTER TABLE $ PARTITION BY RANGE (id) (PARTITION old VALUES LESS THAN (2), PARTITION rest VALUES LESS THAN MAXVALUE); ALTER TABLE $ DROP PARTITION old",
    "CREATE TABLE _$_new LIKE $; INSERT INTO _$_new SELECT * FROM $ WHERE id > 1; RENAME TABLE $ TO _$_old, _$_new TO $",
    "RENAME TABLE $ TO $_old; CREATE TABLE $ LIKE $_old",
]


def test_ordinary_migrations_need_no_operator_and_reload_only_what_they_change(database):
    def contents():
        database.catch_up()
        rows = {text: database.replayed(table, waits=False) for table, text in tables.items()}
        return {text: sorted(json.dumps(row, sort_keys=True) for row in rows[text]) for text in rows}

    def is_reloaded(table):
        return any(kind == "reload-end" for kind, *_ in database.events(table, waits=False))

    tables = {f"t{index}": text for index, text in enumerate(KEEPING_MIGRATIONS + RELOADING_MIGRATIONS)}
    database.sql("CREATE TABLE other (id int PRIMARY KEY)")
    for table in tables:
        database.sql(f"CREATE TABLE {table} ({MIGRATED_COLUMNS})")
        database.sql(f"INSERT INTO {table} VALUES (1, {MIGRATED_ROW}), (2, {MIGRATED_ROW}), (3, {MIGRATED_ROW})")
    database.capture(",".join(tables))

    for table, migration in tables.items():
        database.sql(migration.replace("$", table) + f"; UPDATE {table} SET price = 9 LIMIT 1")
    migrated = contents()
    assert [text for table, text in tables.items() if is_reloaded(table)] == RELOADING_MIGRATIONS

    # A new snapshot shows what the tables really hold.
    database.command("snapshot", "--all")
    assert contents() == migrated and all(map(is_reloaded, tables))


@pytest.mark.slow
def test_pt_online_schema_change_reloads_only_if_it_may_drop_rows(server, database):
    def migrate(clause):
        source = f"S={server.directory}/socket,u=root,D={database.name},t=t"
        options = ["--execute", "--recursion-method=none", "--no-version-check", "--no-check-unique-key-change"]
        subprocess.run(["pt-online-schema-change", *options, "--alter", clause, source], check=True)

    def reloads():
        return [kind for kind, *_ in database.events("t")].count("reload-end")

    database.sql(f"CREATE TABLE t (id int PRIMARY KEY, n int, old int) SELECT i id, i % 9 n FROM {numbers(3000)}")
    database.capture("*")
    with database.writers(1, lambda _: f"UPDATE t SET n = n + 1 WHERE id = {random.randrange(3000)}; DO SLEEP(0.02)"):
        migrate("ADD flag boolean NOT NULL DEFAULT true, MODIFY n bigint, DROP old")
        migrate("ENGINE=InnoDB")
    database.check_equals_topic("t", ["id", "n", "flag"])
    assert reloads() == 0

    migrate("ADD UNIQUE (n)")
    database.check_equals_topic("t", ["id", "n", "flag"])
    assert reloads() == 1 and not database.wait(bool)["source"]["diverged_tables"]


def test_chunks_have_each_row_once_whatever_the_key(server, database):
    count = 1100
    # The definition of each table, and its columns' values for the number `i`.
    keys = {
        "unsigned": ("a bigint unsigned, PRIMARY KEY (a)", "18446744073709551615 - i"),
        "composite": ("a int, b varchar(9), c int, PRIMARY KEY (b, a DESC, c)", "i % 7 - 3, concat('k', i % 2), i"),
        "folded": ("a varchar(20) PRIMARY KEY", "concat(elt(1 + i % 5, 'a', 'B', 'é', '😀', ''''), i)"),
        "exact": ("a varchar(20) COLLATE utf8mb4_bin PRIMARY KEY", "concat(elt(1 + i % 2, 'a', 'A'), i DIV 2)"),
        "swedish": ("a char(9) CHARSET latin1 PRIMARY KEY", "concat(elt(1 + i % 4, 'z', 'å', 'ü', 'ä'), i)"),
        "wide": ("a varchar(9) CHARSET utf16 PRIMARY KEY", "concat('é', i)"),
        "bytes": ("a binary(16) PRIMARY KEY", "unhex(left(sha2(i, 256), 32))"),
        "prefix": ("a text, PRIMARY KEY (a(40))", "sha2(i, 256)"),
        "labels": ("a enum('z','2','a','1'), b int, PRIMARY KEY (a, b)", "1 + i % 4, i"),
        "flags": ("a set('z','a'), b bit(12), c year, PRIMARY KEY (a, c, b)", "i % 4, i, 1990 + i % 3"),
        "decimals": ("a decimal(40,25) PRIMARY KEY", "1 + i * 0.0000000000000000000000001"),
        "floats": ("a float, b double, PRIMARY KEY (a, b)", "i % 3 / 10, i / 3e0"),
        "times": (
            "a time(3), b timestamp(6), PRIMARY KEY (a, b)",
            "sec_to_time(i % 3 - 2.5), '2026-01-01' + INTERVAL i MICROSECOND",
        ),
        "hidden": ("a int AUTO_INCREMENT INVISIBLE PRIMARY KEY, b int", "i"),
        "promoted": ("a int NOT NULL, b int, UNIQUE (b), UNIQUE by_a (a)", "-i, NULL"),
    }
    if server.flavor == "mariadb":
        keys["uuids"] = ("a uuid PRIMARY KEY", "insert(insert(md5(i), 13, 1, '1'), 17, 1, '8')")
    for table, (columns, values) in keys.items():
        database.sql(f"CREATE TABLE `{table}` ({columns}); INSERT INTO `{table}` SELECT {values} FROM {numbers(count)}")

    database.capture("*", "--encoding", "schemaless-json", "--text-columns", database.names("unsigned.a"))
    for table in keys:
        written_keys = [message.key() for *_, message in database.events(table, waits=False)]
        assert len(written_keys) == len(set(written_keys)) == count, table


@pytest.mark.slow
@pytest.mark.parametrize("key", ["a, b", "s, b DESC", "e, b", "u(5)"])
def test_chunks_read_each_row_a_fixed_number_of_times(database, key):
    def rows_read():
        counters = "SHOW GLOBAL STATUS WHERE variable_name IN ('Handler_read_next', 'Handler_read_prev')"
        return sum(int(value) for _, value in database.sql(counters))

    count = 30_000
    database.sql(f"CREATE TABLE t (a int, s varchar(9), e enum('z','y','x'), b int, u text, PRIMARY KEY ({key}))")
    database.sql(f"INSERT INTO t SELECT i % 3, concat(i % 3, 'k'), 1 + i % 3, i, lpad(i, 5, 0) FROM {numbers(count)}")
    before = rows_read()
    database.capture("t", "--encoding", "schemaless-json")

    # A prefix takes a second query for each chunk. Reading from the start each time would take 2.7 passes for each.
    passes = 2 if "(" in key else 1
    assert database.wait(bool)["records_written"] == count and rows_read() - before < (passes + 0.5) * count


@pytest.mark.slow
def test_migrations_during_a_snapshot_restart_it_only_if_they_reorder_the_keys(database):
    database.sql(
        f"CREATE TABLE t (id varchar(9) PRIMARY KEY, a int) SELECT concat(elt(1 + i % 2, 'a', 'B'), i) id, i a FROM {numbers(60_000)}"
    )
    database.post(database.names("t"), encoding="schemaless-json").ok(201)
    database.wait(lambda status: status["records_written"])
    database.sql("ALTER TABLE t RENAME COLUMN a TO b; ALTER TABLE t ADD a int DEFAULT 7")
    database.check_equals_topic("t", ["id", "a", "b"])
    written_rows = database.wait(bool)["records_written"]
    assert written_rows == 60_000

    database.command("snapshot", "--all")
    database.wait(lambda status: status["records_written"] > written_rows)
    database.sql("ALTER TABLE t MODIFY id varchar(9) COLLATE utf8mb4_bin")
    database.check_equals_topic("t", ["id", "a", "b"])


@pytest.mark.slow
@with_and_without_gtids
def test_snapshots_run_among_overlapping_writers_without_locks(database):
    def transaction(writer):
        row = random.randrange(2000) * 8 + writer
        change = random.choice(
            [
                f"UPDATE t SET n = n + 1 WHERE id = {row}",
                f"UPDATE IGNORE t SET id = {(row + 8000) % 16000} WHERE id = {row}",
                f"DELETE FROM t WHERE id = {row}",
                f"INSERT INTO t VALUES ({row}, -1) ON DUPLICATE KEY UPDATE n = -1",
            ]
        )
        isolation = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED"
        return f"{isolation}; BEGIN; {change}; INSERT INTO log VALUES ({writer}); DO SLEEP(0.03); COMMIT"

    database.sql(f"CREATE TABLE t (id int PRIMARY KEY, n int) SELECT i id, 0 n FROM {numbers(16000)}")
    database.sql(f"CREATE TABLE log (id int) SELECT i % 8 id FROM {numbers(3000)}")
    count_locks = "SHOW GLOBAL STATUS WHERE variable_name IN ('Com_flush', 'Com_lock_tables')"
    locks = database.sql(count_locks)

    with database.writers(8, transaction):
        database.capture("t,log", "--encoding", "schemaless-json")
    database.check_equals_topic("t", ["id", "n"])
    database.check_equals_topic("log", ["id"])

    with database.writers(8, transaction):
        database.command("snapshot", "--all")
        database.command("status", "--wait")
    database.check_equals_topic("t", ["id", "n"])
    database.check_equals_topic("log", ["id"])
    assert database.sql(count_locks) == locks


@pytest.mark.slow
@with_and_without_gtids
@pytest.mark.parametrize("is_xa", [False, True], ids=["plain", "xa"])
def test_snapshot_waits_for_a_change_that_is_logged_but_not_visible(server, database, is_xa):
    prefix = "rpl_semi_sync_source" if server.flavor == "mysql" else "rpl_semi_sync_master"
    update = "UPDATE t SET n = 2"
    database.sql("CREATE TABLE t (id int PRIMARY KEY, n int); INSERT INTO t VALUES (1, 1); CREATE TABLE u LIKE t")
    database.capture("u")
    if is_xa:
        prepare(database, "late", update)

    # No replica ever acknowledges the transaction, so the server does not commit it.
    database.sql(
        f"SET GLOBAL {prefix}_wait_point = AFTER_SYNC, GLOBAL {prefix}_timeout = 600000, GLOBAL {prefix}_enabled = 1"
    )
    with ThreadPoolExecutor() as pool:
        try:
            pool.submit(database.sql, "XA COMMIT 'late'" if is_xa else update)
            wait_until("the commit waits", lambda: "semi-sync ACK" in str(database.sql("SHOW PROCESSLIST")))
            database.command("status", "--wait")
            database.command("alter", "--tables", database.names("t,u"))
            database.wait(lambda status: status["records_written"] or "not committed yet" in str(status["source"]))
        finally:
            database.sql(f"SET GLOBAL {prefix}_enabled = 0")
    database.check_equals_topic("t", ["id", "n"])


@pytest.mark.slow
def test_snapshot_resumes_at_its_chunk_while_other_tables_flow(service, database):
    count = 100_000
    database.sql(f"CREATE TABLE t (id int PRIMARY KEY) SELECT i id FROM {numbers(count)}; CREATE TABLE u LIKE t")
    database.post(database.names("t"), database.names("u"), encoding="schemaless-json").ok(201)
    database.wait(lambda status: status["records_written"] > 2000)
    signal_workers(service, signal.SIGKILL)
    database.sql("INSERT INTO u VALUES (1)")

    rows = database.messages("t")
    assert len(rows) == len({message.key() for message in rows}) == count
    assert summary(database, "u") == "c1" and database.messages("u")[-1].timestamp() < rows[-1].timestamp()


@pytest.mark.slow
def test_scan_of_a_table_without_a_key_yields_to_a_migration(database):
    database.sql(f"CREATE TABLE t SELECT i FROM {numbers(1_000_000)}")
    database.post(database.names("t"), encoding="schemaless-json").ok(201)
    database.wait(lambda status: status["records_written"])
    database.sql("TRUNCATE t; INSERT INTO t VALUES (1)")
    database.check_equals_topic("t", ["i"])
    assert database.wait(bool)["records_written"] < 1_000_000


def test_bad_row_pauses_only_its_table_until_it_is_corrected(broker, database):
    database.sql(
        "CREATE TABLE t (id int PRIMARY KEY, s longtext, day date NOT NULL DEFAULT '2026-01-01'); CREATE TABLE u LIKE t; SET sql_mode = ''; INSERT INTO t (id, day) VALUES (1, DEFAULT), (2, 0)"
    )
    broker.topic(name=database.topic("t"))
    database.post(database.names("t"), database.names("u")).ok(201)
    database.wait_for_pause("id=2: column day has the value 0000-00-00")
    wait_until("the other table has its snapshot", lambda: database.events("u", waits=False))
    database.sql("DELETE FROM t WHERE id = 1; INSERT INTO u (id) VALUES (1)")
    database.cli.run("cdc", "status", database.name, "--wait", status=1, says="1 paused table")
    assert (summary(database, waits=False), summary(database, "u", waits=False)) == ("r1", "c1")

    database.sql("UPDATE t SET day = DEFAULT")
    assert summary(database) == "r1 ( r2 )"

    database.sql("INSERT INTO t (id, s) VALUES (3, ''), (4, REPEAT('x', 2000000)), (5, '')")
    database.wait_for_pause("max.message.bytes")
    database.sql("UPDATE t SET s = '' WHERE id = 4")
    assert summary(database) == "r1 ( r2 ) c3 ( r2 r3 r4 r5 )"


@pytest.mark.slow
@pytest.mark.parametrize(
    "accident, says, remedy",
    [
        ("SET binlog_row_image = MINIMAL; UPDATE t SET n = 2", "binlog_row_image", None),
        ("SET binlog_format = STATEMENT; UPDATE t SET n = 2", "binlog_format", None),
        (
            "SET GLOBAL binlog_row_metadata = MINIMAL; UPDATE t SET n = 2; SET GLOBAL binlog_row_metadata = FULL",
            "binlog_row_metadata",
            None,
        ),
        ("DROP TABLE t", "dropped", "CREATE TABLE t (id int PRIMARY KEY) SELECT 5 id, 5 n"),
        ("ALTER TABLE t ADD s text CHARSET big5; UPDATE t SET n = 2", "character set", "ALTER TABLE t DROP s"),
        ("ALTER TABLE t ENGINE = MyISAM", "MyISAM", "UPDATE t SET n = 2; ALTER TABLE t ENGINE = InnoDB"),
    ],
    ids=["image", "statement", "metadata", "drop", "type", "engine"],
)
def test_problem_pauses_only_its_table_which_then_catches_up(database, accident, says, remedy):
    database.sql("CREATE TABLE t (id int PRIMARY KEY, n int); CREATE TABLE u LIKE t; INSERT INTO t VALUES (1, 1)")
    database.capture("t,u")
    database.sql(accident)
    database.sql("INSERT INTO u VALUES (1, 1)")
    wait_until("the other table has its change", lambda: summary(database, "u", waits=False) == "c1")

    if remedy:
        database.wait_for_pause(says)
        database.sql(remedy)
    else:
        database.wait(lambda status: says in (status["warning"] or ""))
    database.check_equals_topic("t", ["id", "n"])


def test_waiting_commands_print_a_pause_once(database):
    database.sql("CREATE TABLE t (id int PRIMARY KEY) ENGINE = MyISAM")
    source = ["--mysql", database.url, "--password-secret", "database", "--tables", database.names("*")]
    for action, *flags in (["create", *source], ["status"]):
        process = database.cli.start("cdc", action, database.name, *flags, "--wait")
        _, errors = process.communicate(timeout=300)
        assert (process.returncode, errors.count(b" is paused: ")) == (1, 1), errors


def test_hidden_column_is_followed_through_a_rename_that_is_not_understood(database):
    database.sql("CREATE TABLE t (id int PRIMARY KEY, email varchar(9)); INSERT INTO t VALUES (1, 'secret')")
    database.capture("t", "--exclude-columns", database.names("t.email"))
    database.sql("ALTER TABLE t DROP PRIMARY KEY, CHANGE EMAIL address varchar(9) PRIMARY KEY, ADD email text")
    database.wait_for_pause("column address may have the values of")


def test_patterns_follow_tables_that_are_created_and_dropped(database):
    database.sql("CREATE TABLE t (id int PRIMARY KEY); CREATE TABLE secret LIKE t; CREATE VIEW v AS SELECT 1")
    database.capture("*", "--exclude-tables", database.names("secret"))
    assert [kind for kind, *_ in database.events("t")] == ["columns"]
    database.cli.run("cdc", "snapshot", database.name, database.names("typo"), status=1, says="has no table")

    database.sql("CREATE TABLE late (id int PRIMARY KEY) SELECT 1 id; RENAME TABLE t TO renamed")
    assert summary(database, "late") == "r1"
    database.sql("INSERT INTO renamed VALUES (2); DROP TABLE late")
    assert summary(database, "renamed") == "c2"
    database.wait(lambda status: not status["source"]["diverged_tables"])

    # If the job finds the table in the catalog before it reads the insert in the log, the reload has the insert too.
    database.sql("CREATE TABLE late (id int PRIMARY KEY) SELECT 3 id")
    assert summary(database, "late") in ("r1 ( r3 )", "r1 ( c3 r3 )")
    topics = [topic for topic in database.service.broker.admin.list_topics().topics if topic.startswith(database.name)]
    assert sorted(topics) == [database.topic(table) for table in ("late", "renamed", "t")]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["compressed", "two-phases", "one-phase"])
def test_continues_inside_a_large_transaction(server, service, database, cleanup, kind):
    count = 20_000
    database.sql("CREATE TABLE t (id int PRIMARY KEY); CREATE TABLE padding (s longtext)")
    database.capture("t", "--encoding", "schemaless-json")
    if server.flavor == "mysql":
        compress = "SET binlog_transaction_compression = 1"
    else:
        compress = f"SET GLOBAL log_bin_compress = {int(kind == 'compressed')}"
        cleanup.callback(database.sql, "SET GLOBAL log_bin_compress = 0")

    # The padding exceeds the memory for prepared XA transactions.
    padding = "INSERT INTO padding VALUES (REPEAT('x', 1000000)); " * 20
    changes = f"{padding}INSERT INTO t SELECT i FROM {numbers(count)}"
    transaction = {
        "compressed": f"BEGIN; {changes}; COMMIT",
        "two-phases": f"XA START 'x'; {changes}; XA END 'x'; XA PREPARE 'x'; XA COMMIT 'x'",
        "one-phase": f"XA START 'x'; {changes}; XA END 'x'; XA COMMIT 'x' ONE PHASE",
    }
    database.sql(f"{compress}; {transaction[kind]}")
    database.wait(lambda status: status["records_written"])
    signal_workers(service, signal.SIGKILL)
    assert sorted((op, row["id"]) for op, row in database.changes("t")) == [("c", row) for row in range(count)]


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
        ("CREATE TABLE new (id int PRIMARY KEY) SELECT 2 id; RENAME TABLE t TO old, new TO t", "r1 ( r2 )"),
        (
            "SET GLOBAL binlog_checksum = NONE; INSERT INTO t VALUES (2); SET GLOBAL binlog_checksum = CRC32; INSERT INTO t VALUES (3)",
            "r1 c2 c3",
        ),
        ("SET binlog_format = STATEMENT; CREATE TEMPORARY TABLE t (id int); TRUNCATE t", "r1 ( r1 )"),
        (
            "CREATE TEMPORARY TABLE u (id int); INSERT INTO u VALUES (2); INSERT INTO t SELECT id FROM u; TRUNCATE t",
            "r1 c2 t",
        ),
    ],
    ids=["xa", "xa-rollback", "savepoint", "swap", "checksum", "temporary", "beside-temporary"],
)
def test_topic_ends_equal_to_the_table(database, statements, expected):
    database.sql("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1)")
    database.capture("t")
    database.sql(statements)
    assert summary(database) == expected


@pytest.mark.slow
@with_and_without_gtids
def test_purged_log_stops_it_until_a_new_snapshot(database):
    database.sql("CREATE TABLE t (id int PRIMARY KEY)")
    database.capture("t")
    stop_reading(database)
    database.sql("INSERT INTO t VALUES (1); FLUSH LOGS")
    wait_until(
        "one file is left", lambda: len(database.sql("PURGE BINARY LOGS BEFORE '2037-01-01'; SHOW BINARY LOGS")) == 1
    )
    database.command("resume")
    database.wait_for_failure("has been purged")
    database.command("snapshot", "--all")
    assert summary(database) == "( r1 )"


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
        assert ("PROCESS" in str(server.sql("SHOW GRANTS FOR cdc"))) == (flavor == "mysql")
        cli.run(*create, status=1, says="--ignore-cascades")
        cli.run(*create, "--ignore-cascades")
        database.sql("INSERT INTO u VALUES (1); INSERT INTO t VALUES (1)")
        assert summary(database) == "c1"
        database.sql("ALTER TABLE t ADD n int AS (id * 2)")
        assert summary(database) == "c1 ( r1 )"
        stop_reading(database)
        database.sql(
            f"RESET {'BINARY LOGS AND GTIDS' if flavor == 'mysql' else 'MASTER'}; CREATE TABLE padding SELECT REPEAT('x', 100000) s"
        )
        database.command("resume")
        database.wait_for_failure("without a gap")


@pytest.mark.slow
@pytest.mark.parametrize("flavor", ["mysql", "mariadb"])
def test_continues_on_a_promoted_replica(service, cli, cleanup, flavor):
    first, second = (cleanup.enter_context(MySql.ready(flavor)) for _ in range(2))
    second.sql("SET GLOBAL read_only = 1")
    database = MySqlDatabase(first, service, cli, cleanup)
    database.url = f"mysql://cdc@127.0.0.1:{second.port},127.0.0.1:{first.port}"
    database.sql("CREATE TABLE t (id int PRIMARY KEY); FLUSH LOGS")
    database.capture("t")
    other_sequence = "SET gtid_next = 'AUTOMATIC:tag'" if flavor == "mysql" else "SET gtid_domain_id = 5"
    database.sql(f"{other_sequence}; INSERT INTO t VALUES (1)")
    prepare(database, "x", "INSERT INTO t VALUES (4)")
    assert summary(database) == "c1"

    # In a switchover, the old primary stays reachable.
    database.sql("INSERT INTO t VALUES (2); SET GLOBAL read_only = 1")
    second.catch_up_with(first)
    database.server = second
    database.sql("SET GLOBAL read_only = 0; INSERT INTO t VALUES (3); XA COMMIT 'x'")
    database.wait(lambda status: status["records_written"] == 4)

    # In a failover, the job finds the last changes only on the replica.
    database.command("pause")
    database.wait(lambda status: status["state"] == "paused")
    database.sql("DELETE FROM t WHERE id = 1")
    first.catch_up_with(second)
    second.kill()
    database.server = first
    database.sql("SET GLOBAL read_only = 0; INSERT INTO t VALUES (5)")
    database.command("resume")
    assert summary(database) == "c1 c2 c3 c4 d1 c5"

    # The other server lacks the last insert.
    second.start()
    first.kill()
    database.wait_for_failure("lacks transactions")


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
    database.capture("log", "--encoding", "json" if server.flavor == "mysql" else "avro")
    database.command("alter", "--tables", database.names("log,t"))
    tables = lake.create(database.topic("t"), lake.mutable_formats(), mode="merge", commit_interval_ms=1000)
    faults = [service.restart, lambda: signal_workers(service, signal.SIGKILL), server.restart, broker.restart]
    for kill in range(kills):
        before = database.wait(lambda status: status["state"] == "running")["records_written"]
        if kill % 5 == 4:
            value = f"DEFAULT {kill}" if kill % 2 else f"AS (length(note) + {kill}) STORED"
            database.sql(f"ALTER TABLE t DROP mark; ALTER TABLE t ADD mark int {value}")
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
    keys = [it.key() for it in database.messages("log") if it.key()]
    assert len(keys) == len(set(keys)) == 300 * kills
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
        records = [message for message in database.messages(table) if not marker(message)]
        for ours, theirs in zip(records, broker.consume(topic), strict=True):
            assert comparable(ours, database.name) == comparable(theirs, "oracle")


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
    assert [json.loads(it.value()) for it in database.service.broker.consume(database.name) if it.value()] == [
        {"id": 1},
        {"id": 2},
    ]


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
    database.capture("t")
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
def test_xa_commit_of_purged_changes_reloads_the_tables(database):
    database.sql("CREATE TABLE t (id int PRIMARY KEY)")
    prepare(database, "purged", "INSERT INTO t VALUES (1)")
    database.sql("FLUSH LOGS")
    wait_until(
        "one file is left", lambda: len(database.sql("PURGE BINARY LOGS BEFORE '2037-01-01'; SHOW BINARY LOGS")) == 1
    )
    database.capture("t")
    database.sql("XA COMMIT 'purged'")
    assert summary(database) == "( r1 )"


@pytest.mark.slow
@with_and_without_gtids
def test_snapshots_among_xa_transactions_have_each_committed_row(database):
    def transaction(xid):
        changes = "INSERT INTO t VALUES (); INSERT INTO log VALUES (last_insert_id())"
        outcome = random.choice(["COMMIT", "ROLLBACK"])
        return f"XA START '{xid}'; {changes}; XA END '{xid}'; XA PREPARE '{xid}'; DO SLEEP(0.05); XA {outcome} '{xid}'"

    database.sql("CREATE TABLE t (id int AUTO_INCREMENT PRIMARY KEY); CREATE TABLE log (id int)")
    with database.writers(6, transaction):
        database.capture("t,log", "--encoding", "schemaless-json")
    database.check_equals_topic("t", ["id"])
    database.check_equals_topic("log", ["id"])


@pytest.mark.parametrize(
    ("migration", "table"),
    [
        ("ALTER TABLE t RENAME COLUMN email TO address", "t"),
        ("ALTER TABLE t CHANGE email address varchar(99), ADD email text", "t"),
        ("ALTER TABLE t CHANGE email address text; ALTER TABLE t CHANGE address contact text", "t"),
        ("RENAME TABLE t TO u", "u"),
        ("ALTER TABLE t RENAME u, DROP v", "u"),
    ],
)
def test_renaming_does_not_escape_from_a_mask(database, migration, table):
    database.sql("CREATE TABLE t (id int PRIMARY KEY, v int, email text); INSERT INTO t VALUES (1, 1, 'secret')")
    database.capture("*", "--mask-columns", f"{database.name}.t.email=stars:1")

    for statement in migration.split(";"):
        database.sql(statement)
    database.sql(f"UPDATE {table} SET id = 2")
    database.wait_for_pause("may have the values of")
    database.command("snapshot", "--all")
    database.cli.run("cdc", "status", database.name, "--wait", status=1, says="paused")

    for message in database.service.broker.consume(database.topic(table)):
        assert "secret" not in repr((message.key(), message.value(), message.headers()))
