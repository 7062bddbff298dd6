"""PostgreSQL's tables are read in chunks, while their changes and those of other tables flow."""

import contextlib
import random
import signal
import threading

import pytest

from system.analytics.captures import LARGE_TEXT, Database, operations, payload, replay
from system.analytics.lake import UNCHANGED
from system.analytics.postgres import Postgres
from system.analytics.processors import signal_workers
from system.harness.waiting import wait_until

pytestmark = pytest.mark.brokers("standalone")

ROWS = 60_000
SMALL = "--encoding", "schemaless-json"


def start(database, *tables):
    """Creates a capture, and waits for its first rows."""
    database.post(*tables, encoding="schemaless-json").ok(201)
    database.wait(lambda status: status["records_written"])


@contextlib.contextmanager
def held_snapshot(database, table, *others):
    """Starts a capture of a large table, and holds its snapshot up after the first chunks."""
    start(database, f"public.{table}", *others)
    with database.server.connect(database.name) as connection, connection.transaction():
        connection.execute(f"LOCK TABLE {table}")
        status = database.wait_for_warning(f"the snapshot of public.{table} is held up")
        assert 0 < status["source"]["snapshot"]["rows"] < ROWS
        yield connection


def test_snapshot_lets_other_tables_pass_and_resumes_at_its_chunk(service, database):
    database.sql(f"CREATE TABLE t (id int PRIMARY KEY, v int); INSERT INTO t SELECT generate_series(1, {ROWS})")
    database.sql("CREATE TABLE other (id int PRIMARY KEY)")

    with held_snapshot(database, "t", "public.other"):
        database.sql("INSERT INTO other VALUES (1)")
        wait_until("the insert has arrived", lambda: "c" in operations(service.broker.consume(database.topic("other"))))
        signal_workers(service, signal.SIGKILL)

    assert [row["id"] for _, row in database.changes("t")] == list(range(1, ROWS + 1))


def test_snapshot_reads_the_large_value_of_a_row_that_moves_out_of_its_way(database):
    database.sql(
        f"CREATE TABLE t (id int PRIMARY KEY, v int, large text); INSERT INTO t SELECT generate_series(1, {ROWS})"
    )
    database.sql(f"UPDATE t SET large = {LARGE_TEXT} WHERE id > {ROWS - 2}")

    with held_snapshot(database, "t") as connection:
        connection.execute(f"UPDATE t SET id = CASE id WHEN {ROWS} THEN 0 ELSE {ROWS + 1} END WHERE id > {ROWS - 2}")

    values = {row["id"]: row["large"] for row in replay(database.messages("t")) if row["large"]}
    assert UNCHANGED not in values.values()
    assert values == dict(database.sql("SELECT id, large FROM t WHERE large IS NOT NULL"))


def test_keys_of_all_kinds_are_read_once(database):
    keys = {
        "uuid": "md5(i::text)::uuid",
        "text": "md5(i::text) || '''\\'",
        "citext": "CASE i % 2 WHEN 0 THEN upper(md5(i::text)) ELSE md5(i::text) END",
        "float8": "1.0 / i",
        "timestamptz": "to_timestamp(i / 7.0)",
        "bytea": "int4send(-i)",
        "char(8)": "i",
    }
    database.sql("CREATE EXTENSION citext")
    for index, (kind, value) in enumerate(keys.items()):
        database.sql(
            f"CREATE TABLE s{index} (k {kind} PRIMARY KEY, i int); CREATE TABLE c{index} (k {kind}, i int, g int, PRIMARY KEY (g, k))"
        )
        database.sql(
            f"INSERT INTO s{index} SELECT {value}, i FROM generate_series(1, 1500) i; INSERT INTO c{index} SELECT *, i % 2 FROM s{index}"
        )
    tables = [f"{prefix}{index}" for prefix in "sc" for index in range(len(keys))]

    database.capture("public.*", *SMALL)

    for table in tables:
        messages = database.service.broker.consume(database.topic(table))
        assert sorted(payload(message.value())["after"]["i"] for message in messages) == list(range(1, 1501)), table


def test_concurrent_writers_leave_the_topics_equal_to_their_tables(database):
    database.sql(f"CREATE TABLE t (id int PRIMARY KEY, v int); INSERT INTO t SELECT generate_series(1, {ROWS}), 0")
    database.sql(f"CREATE TABLE bag AS SELECT generate_series(1, {ROWS // 2}) n; ALTER TABLE bag REPLICA IDENTITY FULL")
    is_done = threading.Event()

    def write(number):
        pick = random.Random(number)
        with database.server.connect(database.name) as connection:
            while not is_done.wait(0.01):
                # Each writer has its own rows, so that there is no deadlock.
                first, second, third = (pick.randrange(ROWS // 4) * 4 + number for _ in range(3))
                connection.execute(f"""UPDATE t SET v = v + 1 WHERE id = {first}; DELETE FROM t WHERE id = {second};
                    INSERT INTO t VALUES ({third}, -1) ON CONFLICT DO NOTHING; INSERT INTO bag VALUES ({first}); SELECT pg_sleep(0.02)""")

    writers = [threading.Thread(target=write, args=(number,)) for number in range(4)]
    for writer in writers:
        writer.start()
    try:
        database.capture("public.t,public.bag", *SMALL)
    finally:
        is_done.set()
        for writer in writers:
            writer.join()

    messages = database.messages("t")
    assert "ur" in operations(messages).replace("c", "u").replace("d", "u")
    assert sorted((row["id"], row["v"]) for row in replay(messages)) == database.sql("TABLE t ORDER BY id")
    assert sorted((row["n"],) for row in replay(database.messages("bag"))) == database.sql("TABLE bag ORDER BY n")


def test_added_table_waits_for_a_transaction_that_wrote_before_it_was_published(database):
    database.sql("CREATE TABLE first (id int PRIMARY KEY); CREATE TABLE t (id int PRIMARY KEY)")
    database.capture("public.first")

    with database.server.connect(database.name) as older, older.transaction():
        older.execute("INSERT INTO t VALUES (1)")
        database.command("alter", "--tables", "public.first,public.t")
        database.wait_for_warning("a transaction that wrote to the table earlier is still open")

    assert replay(database.messages("t")) == [{"id": 1}]


def test_chunk_waits_for_a_commit_that_is_logged_but_not_visible(service, cli, cleanup):
    settings = {"synchronous_standby_names": "missing", "synchronous_commit": "local"}
    database = Database(cleanup.enter_context(Postgres.ready(**settings)), service, cli, cleanup)
    database.sql(
        "CREATE TABLE t (id int PRIMARY KEY, v int); INSERT INTO t VALUES (1, 1); CREATE TABLE other (LIKE t INCLUDING ALL)"
    )
    database.capture("public.t,public.other", *SMALL)

    update = threading.Thread(target=database.sql, args=("SET synchronous_commit = on; UPDATE t SET v = 2",))
    update.start()
    try:
        database.wait(lambda status: status["records_written"] == 2)
        assert database.sql("SELECT v FROM t") == [(1,)]

        # The request restarts the worker, which must remember the update.
        database.command("snapshot", "public.t")
        database.wait_for_warning("waiting for a synchronous standby")
    finally:
        database.sql(
            "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'", role="postgres"
        )
        update.join()

    assert replay(database.messages("t")) == [{"id": 1, "v": 2}]


@pytest.mark.slow
def test_scan_of_a_table_without_a_key_yields_to_a_migration(database):
    database.sql(
        "CREATE TABLE t AS SELECT generate_series(1, 200000) a, repeat('x', 200) b; ALTER TABLE t REPLICA IDENTITY FULL"
    )
    start(database, "public.t")

    database.sql("ALTER TABLE t DROP b")

    messages = database.messages("t")
    assert operations(messages).index("[") < 200_000
    assert sorted(row["a"] for row in replay(messages)) == list(range(1, 200_001))
