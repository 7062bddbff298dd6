"""A capture recovers from each fault without a gap or a duplicate, or stops with the reason. CDC_SEED varies the workload."""

import os
import random
import signal

import pytest

from system.analytics.captures import LARGE_TEXT, operations, replay
from system.analytics.processors import signal_workers, suspended
from system.harness.waiting import wait_until

pytestmark = pytest.mark.brokers("standalone")

SLOT = "FROM pg_replication_slots WHERE database = current_database()"


@pytest.fixture(scope="module")
def service(new_service, lakehouse):
    service = new_service()
    service.environment |= lakehouse.client_environment()
    return service.start()


def test_bad_row_pauses_only_its_table_until_it_is_corrected(cli, database):
    database.sql("CREATE TABLE t (id int PRIMARY KEY, n numeric); CREATE TABLE other (id int PRIMARY KEY)")
    database.sql("INSERT INTO t VALUES (1, 1), (2, 2); INSERT INTO other VALUES (1)")
    database.capture("public.t,public.other", "--decimals", "precise")

    database.sql("INSERT INTO t VALUES (3, 'NaN'); DELETE FROM t WHERE id = 1; INSERT INTO other VALUES (2)")
    database.wait_for_pause("public.t is paused: cannot capture the row with id=3: column n")
    cli.run("cdc", "status", database.name, "--wait", status=1, says="public.t is paused")
    assert operations(database.service.broker.consume(database.topic("other"))) == "rc"

    # The paused table holds back no log.
    [(end,)] = database.sql("SELECT pg_current_wal_flush_lsn()")
    wait_until("the slot advances", lambda: database.sql(f"SELECT confirmed_flush_lsn >= '{end}' {SLOT}") == [(True,)])

    database.sql("UPDATE t SET n = 'Infinity' WHERE id = 3; COMMIT; UPDATE t SET n = 3 WHERE id = 3")
    assert database.operations("t") == "rr[rr]"
    assert [row["id"] for row in replay(database.messages("t"))] == [2, 3]


def test_new_settings_resume_a_paused_snapshot(database):
    database.sql("CREATE TABLE t (id int PRIMARY KEY, n numeric); INSERT INTO t VALUES (1, 1), (2, 2), (3, 'NaN')")
    with database.server.connect(database.name) as older, older.transaction():
        older.execute("INSERT INTO t VALUES (4, 4)")
        database.post("public.t").ok(201)
        assert database.wait(lambda status: status["source"]["snapshot"])["source"]["snapshot"]["table"] is None
    database.wait_for_pause("id=3: column n")

    database.sql("DELETE FROM t WHERE id = 1")
    database.command("alter", "--text-columns", "public.t.n")
    assert replay(database.messages("t")) == [{"id": 2, "n": "2"}, {"id": 3, "n": "NaN"}, {"id": 4, "n": "4"}]


def test_skips_too_large_a_row_inside_a_log_record(database):
    database.sql("CREATE TABLE t (id int PRIMARY KEY, s text, unknown tsvector DEFAULT 'a')")
    database.capture("public.t", "--on-error", "skip")

    # COPY puts several rows in one log record. Only the row over 16 MiB is too large.
    sizes = [0, 2 << 20, 17 << 20, 0]
    with database.server.connect(database.name) as connection:
        with connection.cursor().copy("COPY t (id, s) FROM STDIN") as copy:
            for number, size in enumerate(sizes):
                copy.write_row((number, "x" * size))
    database.server.restart("immediate")

    assert [(row["id"], len(row["s"])) for _, row in database.changes("t")] == [(0, 0), (1, 2 << 20), (3, 0)]
    assert database.wait(bool)["records_rejected"] == 1


def test_slot_advances_beside_busy_tables_and_a_paused_job_shows_what_it_retains(database):
    database.sql("CREATE TABLE t (id int PRIMARY KEY)")
    database.capture("public.t")
    database.sql("CREATE TABLE busy AS SELECT generate_series(1, 1000)")
    [(end,)] = database.sql("SELECT pg_current_wal_flush_lsn()")
    wait_until(
        "the slot has advanced", lambda: database.sql(f"SELECT confirmed_flush_lsn >= '{end}' {SLOT}") == [(True,)]
    )
    database.command("pause")
    database.sql("INSERT INTO t SELECT * FROM busy")

    # The reported position also waits for a check of the catalog, so it can be behind the slot's.
    source = database.wait(bool)["source"]
    assert source["retained_bytes"] > 50_000 and source["end_position"] - source["position"] > 50_000


@pytest.mark.parametrize(
    "accident, says",
    [
        (f"SELECT pg_drop_replication_slot(slot_name) {SLOT}", "does not exist"),
        pytest.param(
            f"SELECT pg_replication_slot_advance(slot_name, pg_current_wal_lsn()) {SLOT}",
            "has advanced",
            marks=pytest.mark.slow,
        ),
        pytest.param(
            "ALTER SYSTEM SET max_slot_wal_keep_size = 0; SELECT pg_reload_conf()"
            + "; SELECT pg_switch_wal(); CHECKPOINT" * 3
            + "; ALTER SYSTEM RESET ALL; SELECT pg_reload_conf()",
            "invalidated",
            marks=pytest.mark.slow,
        ),
        pytest.param("DROP PUBLICATION {0}; DELETE FROM t", "has been dropped", marks=pytest.mark.slow),
    ],
    ids=lambda it: it.split()[-1],
)
def test_gap_stops_it_until_a_new_snapshot(database, accident, says):
    database.sql("CREATE TABLE t (id int PRIMARY KEY, n int)")
    database.capture("public.t")
    database.command("pause")
    wait_until("the slot is free", lambda: database.sql(f"SELECT active {SLOT}") == [(False,)])
    for statement in ["INSERT INTO t VALUES (1, 1)", *accident.format(f"tailwater_{database.name}").split(";")]:
        database.sql(statement, role="postgres")
    database.command("resume")
    database.wait_for_failure(says)
    database.command("snapshot", "--all")
    database.command("status", "--wait")
    database.sql("INSERT INTO t VALUES (2, 2)")
    assert replay(database.messages("t")) == [row for (row,) in database.sql("SELECT to_json(t) FROM t ORDER BY id")]


@pytest.mark.parametrize(
    "kills, encoding",
    [(2, "json"), pytest.param(20, "json", marks=pytest.mark.slow), pytest.param(4, "avro", marks=pytest.mark.slow)],
)
def test_lake_tables_equal_the_database_after_kills(broker, service, database, lake, kills, encoding):
    pick, columns = (
        random.Random(int(os.environ.get("CDC_SEED", "1"))),
        ("id", "price", "day", "at", "note", "rate", "tax", "mark"),
    )
    insert = "INSERT INTO t (price, day, at, note) SELECT i / 7.0, current_date + i, clock_timestamp(), {} FROM generate_series(1, {}) i"
    database.sql(
        "CREATE TABLE t (id serial PRIMARY KEY, price numeric(10,2), day date, at timestamptz, note text, rate numeric DEFAULT -0.075, tax numeric DEFAULT 19, mark int); CREATE TABLE log (id serial PRIMARY KEY)"
    )
    database.sql(insert.format("'x'", 150 * kills))
    database.capture("public.log", "--encoding", encoding)
    database.command("alter", "--tables", "public.log,public.t")
    tables = lake.create(database.topic("t"), lake.mutable_formats(), mode="merge", commit_interval_ms=1000)
    faults = [
        service.restart,
        lambda: signal_workers(service, signal.SIGKILL),
        lambda: database.server.restart("immediate"),
        broker.restart,
    ]
    for kill in range(kills):
        written = database.wait(lambda status: status["state"] == "running")["records_written"]
        if kill % 5 == 4:
            database.sql(f"ALTER TABLE t DROP mark, ADD mark int DEFAULT {kill}")
        faults[kill % len(faults)]()
        for _ in range(10):
            some = f"WHERE id % 40 = {pick.randrange(40)}"
            statements = [
                insert.format("NULL", 20),
                insert.format(LARGE_TEXT, 5),
                f"UPDATE t SET price = price + 1 {some}",
                f"UPDATE t SET id = DEFAULT {some}",
                f"DELETE FROM t {some}",
            ]
            database.sql(
                ";".join([*pick.choices(statements, k=3), "INSERT INTO log SELECT FROM generate_series(1, 30)"])
            )
        database.wait(lambda status: status["records_written"] > written)
    keys = [message.key() for message in database.messages("log") if message.value()]
    assert len(keys) == len(set(keys)) == 300 * kills
    for table in lake.caught_up(tables):
        assert table.select(*columns) == database.sql(
            "SELECT id, price, day, at, note, rate::text, tax::text, mark FROM t ORDER BY id"
        )


@pytest.mark.slow
def test_suspended_instance_is_replaced_and_adds_nothing(service, start_service, database):
    database.sql("CREATE TABLE t (id serial PRIMARY KEY)")
    database.capture("public.t")
    other = start_service()
    with suspended(service):
        database.sql("INSERT INTO t DEFAULT VALUES")
        other.wait_for_job("cdc", database.name, lambda job: job["status"]["records_written"] == 1)
    database.sql("INSERT INTO t DEFAULT VALUES")
    assert database.changes("t") == [("c", {"id": 1}), ("c", {"id": 2})]
