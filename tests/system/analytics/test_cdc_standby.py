"""A capture follows the newest PostgreSQL to its standby. CDC_SEED varies the random workload."""

import os
import random
import signal
import subprocess
from pathlib import Path

import pytest

from system.analytics.captures import Database, operations
from system.analytics.lake import Delta, Iceberg
from system.analytics.postgres import Postgres
from system.analytics.processors import signal_workers
from system.harness.waiting import wait_until

pytestmark = pytest.mark.brokers("standalone")

FLINK = Path(__file__).with_name("flink") / "run"
# The rows of each table that the workload never deletes.
PERMANENT_ROWS = 1500


@pytest.fixture(scope="module")
def service(new_service, lakehouse):
    service = new_service()
    service.environment |= lakehouse.client_environment()
    return service.start()


class ReplicatedDatabase(Database):
    """A database on a primary with a standby, both of which are in its URL."""

    def __init__(self, service, cli, cleanup, **primary_settings):
        primary = cleanup.enter_context(Postgres.ready(is_newest=True, **primary_settings))
        standby = Postgres(is_newest=True, standby_of=primary, wal_level="logical", hot_standby_feedback="on")
        self.standby = cleanup.enter_context(standby)
        super().__init__(primary, service, cli, cleanup)
        self.url = f"postgres://cdc@127.0.0.1:{self.standby.port},127.0.0.1:{primary.port}/{self.name}"

    def synchronize_slot(self):
        def is_synchronized():
            # The primary's slot must first advance past what the standby has already cleaned up.
            self.sql("SELECT pg_log_standby_snapshot()", role="postgres")
            connection.execute("SELECT pg_sync_replication_slots()")
            return connection.execute("SELECT FROM pg_replication_slots WHERE synced AND NOT temporary").rowcount

        with self.standby.connect() as connection:
            wait_until("the standby has the slot", is_synchronized)

    def fail_over(self, mode):
        self.server.stop(mode)
        self.standby.run("pg_ctl", "promote")
        self.server = self.standby


@pytest.mark.parametrize("mode", ["fast", "immediate"], ids=["switchover", "crash"])
def test_continues_on_the_promoted_standby(service, cli, cleanup, mode):
    database = ReplicatedDatabase(service, cli, cleanup, synchronized_standby_slots="standby")
    database.sql("CREATE TABLE t (id serial PRIMARY KEY); INSERT INTO t DEFAULT VALUES")
    database.capture("public.t")
    database.synchronize_slot()

    database.sql("INSERT INTO t DEFAULT VALUES")
    database.catch_up()
    database.fail_over(mode)
    database.sql("INSERT INTO t DEFAULT VALUES")

    database.wait(lambda status: status["records_written"] >= 3)
    assert database.operations("t") == "rcc"


def test_stops_if_the_standby_lacks_a_captured_change(service, cli, cleanup):
    database = ReplicatedDatabase(service, cli, cleanup)
    database.sql("CREATE TABLE t (id serial PRIMARY KEY)")
    database.capture("public.t")
    database.synchronize_slot()

    database.standby.run("pg_ctl", "promote")
    database.sql("INSERT INTO t DEFAULT VALUES")
    database.catch_up()
    database.server.stop("fast")
    database.server = database.standby

    database.wait_for_failure("lacks transactions that were already captured")
    database.command("snapshot", "--all")
    assert database.operations("t") == "~c[~]"


class Workload:
    """Random changes and migrations of a plain table `t`, a partitioned one `p`, and a table `late` that is created later."""

    def __init__(self, database, seed):
        self.database = database
        self.random = random.Random(seed)
        self.step = 0
        self.column = "v"
        self.tables = ["t", "p"]

        database.sql(f"""
            CREATE TABLE t (id int PRIMARY KEY, n int, v text, at timestamp);
            CREATE TABLE p (id int PRIMARY KEY, n int) PARTITION BY RANGE (id);
            CREATE TABLE p0 PARTITION OF p FOR VALUES FROM (0) TO (10000);
            INSERT INTO t SELECT i, 0, 'first', '2027-01-01' FROM generate_series(1, {PERMANENT_ROWS}) i;
            INSERT INTO p SELECT id, n FROM t;
            ALTER TABLE t REPLICA IDENTITY FULL; ALTER TABLE p REPLICA IDENTITY FULL; ALTER TABLE p0 REPLICA IDENTITY FULL""")

    def change_rows(self):
        for table in self.tables:
            some = f"id % 60 = {self.random.randrange(60)}"
            first = self.random.randrange(2000, 9000)
            self.database.sql(f"""
                INSERT INTO {table} (id, n) SELECT generate_series({first}, {first + 30}), {self.step} ON CONFLICT DO NOTHING;
                UPDATE {table} SET n = n + 1 WHERE {some};
                DELETE FROM {table} WHERE {some} AND id > {PERMANENT_ROWS}""")

    def migrate(self):
        self.step += 1
        if self.step == 2:
            statements = "ALTER TABLE t ALTER id TYPE bigint"
        elif self.step == 3:
            statements = """CREATE TABLE late (id int PRIMARY KEY, n int); ALTER TABLE late REPLICA IDENTITY FULL;
                INSERT INTO late SELECT id, n FROM t"""
            self.tables.append("late")
        else:
            migrations = [
                self.add_column,
                self.rename_column,
                self.rewrite_column,
                self.keep_rows,
                self.rotate_partition,
            ]
            statements = self.random.choice(migrations)()
        self.database.sql(statements)

    def add_column(self):
        default = self.random.choice(["boolean NOT NULL DEFAULT false", "text", "float8 DEFAULT random()"])
        return f"ALTER TABLE t ADD c{self.step} {default}"

    def rename_column(self):
        old, self.column = self.column, f"v{self.step}"
        return f"ALTER TABLE t RENAME {old} TO {self.column}"

    def rewrite_column(self):
        return "ALTER TABLE t ALTER n TYPE bigint USING n + 100"

    def keep_rows(self):
        return "ALTER TABLE t ALTER at TYPE timestamp(6); CREATE INDEX ON t (n); COMMENT ON TABLE t IS 'orders'"

    def rotate_partition(self):
        first = 10000 * self.step
        return f"""DROP TABLE IF EXISTS recent; CREATE TABLE recent PARTITION OF p FOR VALUES FROM ({first}) TO ({first + 100});
            ALTER TABLE recent REPLICA IDENTITY FULL; INSERT INTO p SELECT generate_series({first}, {first + 20}), 0"""


def assert_equal(table, database, name):
    expected = [row for (row,) in database.sql(f"SELECT to_json(x) FROM {name} x ORDER BY id")]
    actual = sorted(table.read().to_pylist(), key=lambda row: row["id"])
    for row in actual:
        for column in [column for column in row if column.startswith("_")]:
            del row[column]
        if row.get("at"):
            row["at"] = row["at"].isoformat()
    assert actual == expected, name


def read_with_flink(broker, topics):
    statements = ["CREATE TABLE nowhere (id BIGINT, n BIGINT) WITH ('connector'='blackhole')"]
    for index, topic in enumerate(topics):
        statements.append(f"""CREATE TABLE s{index} (id BIGINT, n BIGINT) WITH ('connector' = 'kafka', 'topic' = '{topic}',
            'properties.bootstrap.servers' = '{broker.bootstrap}', 'properties.isolation.level' = 'read_committed',
            'scan.startup.mode' = 'earliest-offset', 'format' = 'debezium-json', 'debezium-json.schema-include' = 'true')""")
    union = " UNION ALL ".join(f"SELECT * FROM s{index}" for index in range(len(topics)))
    statements.append(f"INSERT INTO nowhere {union}")

    script = broker.work / "read.sql"
    script.write_text(";\n".join(statements))
    subprocess.run([FLINK, script], check=True)


@pytest.mark.parametrize("kills", [4, pytest.param(20, marks=[pytest.mark.slow, pytest.mark.timeout(1800)])])
def test_lake_tables_equal_their_sources_after_migrations_kills_and_a_failover(
    broker, service, cli, cleanup, lake, kills
):
    database = ReplicatedDatabase(service, cli, cleanup, synchronized_standby_slots="standby")
    workload = Workload(database, int(os.environ.get("CDC_SEED", "1")))
    database.capture("public.*")
    database.synchronize_slot()

    def create_sinks(name):
        database.wait(lambda _: database.topic(name) in str(cli.text("topics", "list")))
        database.catch_up()
        tables = lake.create(database.topic(name), [Iceberg(lake), Delta(lake)], mode="merge", commit_interval_ms=500)
        iceberg, delta = lake.caught_up(tables)
        first_versions[name] = len(iceberg.load().snapshots()) - 1, delta.load().version()
        return tables

    first_versions = {}
    sinks = {name: create_sinks(name) for name in workload.tables}
    faults = [service.restart, lambda: signal_workers(service, signal.SIGKILL), broker.restart]
    for kill in range(kills):
        written = database.wait(lambda status: status["state"] == "running")["records_written"]
        workload.change_rows()
        workload.migrate()
        workload.change_rows()

        # Let the job reach the migration, so that the fault can interrupt a reload.
        database.wait(lambda status: status["records_written"] > written)
        if kill == kills // 2:
            database.fail_over("immediate")
        workload.random.choice(faults)()

    workload.change_rows()
    sinks["late"] = create_sinks("late")
    for name, tables in sinks.items():
        assert "t" not in operations(database.messages(name))
        iceberg, delta = lake.caught_up(tables)
        assert_equal(iceberg, database, name)
        assert_equal(delta, database, name)

        # No version since the first snapshot lacks a row that was never deleted.
        first_snapshot, first_version = first_versions[name]
        versions = iceberg.versions("id")[first_snapshot:] + delta.versions("id")[first_version:]
        assert all(set(range(1, PERMANENT_ROWS + 1)) <= set(ids) for ids in versions), name

    if kills > 4:
        read_with_flink(broker, [database.topic(name) for name in sinks])
