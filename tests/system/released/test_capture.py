"""A capture of PostgreSQL, which must continue its stream without a new snapshot.

A database's directory is large, and only one major version can open it. The test therefore builds the database again,
with the same system identifier, object IDs, transaction IDs and rows, and with a slot behind the stored position.
"""

import json

from system.analytics.captures import PASSWORD, operations, payload, replay
from system.analytics.postgres import Postgres
from system.released.brokers import Broker, messages, start_analytics

SYSTEM_IDENTIFIER = 7_000_000_000_000_000_001
TABLES = ("orders", "notes")
SCHEMA = """
    CREATE TYPE mood AS ENUM ('good', 'bad');
    CREATE TABLE orders (id int PRIMARY KEY, item text, price numeric(6, 2), mood mood, placed date, email text);
    CREATE TABLE notes (note text);
    ALTER TABLE notes REPLICA IDENTITY FULL;
    CREATE PUBLICATION tailwater_shop FOR TABLE orders, notes WITH (publish_via_partition_root);
    INSERT INTO orders VALUES (1, 'lamp', 40, 'good', '2023-12-30', 'a@example.com'), (2, 'desk', 250, 'bad', NULL, NULL);
    INSERT INTO notes VALUES ('first')"""
STORED_CHANGES = [
    "UPDATE orders SET item = 'chair' WHERE id = 1",
    "ALTER TABLE orders ADD COLUMN paid boolean DEFAULT false",
    "INSERT INTO orders (id, item) VALUES (3, 'rug')",
]


class Shop(Postgres):
    """A server whose identity is the same in every run and version."""

    def __init__(self):
        super().__init__(wal_level="logical", port=5432, autovacuum="off", max_slot_wal_keep_size="1GB")
        self.port = 5432
        self.sql(f"CREATE ROLE cdc LOGIN REPLICATION PASSWORD '{PASSWORD}'", role="postgres")
        self.sql("GRANT CREATE ON DATABASE postgres TO cdc; GRANT CREATE ON SCHEMA public TO cdc", role="postgres")
        self.sql(SCHEMA)

    def create_files(self):
        super().create_files()
        # The identifier is the first field of the control file. pg_resetwal repairs the checksum.
        with (self.directory / "data/global/pg_control").open("r+b") as control:
            control.write(SYSTEM_IDENTIFIER.to_bytes(8, "little"))
        self.run("pg_resetwal", "--force", "--next-oid=20000", "--next-transaction-id=1000", "data")

    def sql(self, statements, role="cdc"):
        with self.connect() as connection:
            connection.execute(f"SET ROLE {role}")
            cursor = connection.execute(statements)
            return cursor.description and cursor.fetchone()[0]

    def advance_log(self, lsn):
        """Moves the end of the log beyond an LSN, with transactions that change no table."""
        while self.sql(f"SELECT pg_current_wal_lsn() <= '{lsn}'"):
            self.sql("SELECT pg_logical_emit_message(true, 'filler', '')")
            self.sql("SELECT pg_switch_wal()", role="postgres")


def start(release):
    broker = release.deploy(Broker).start()
    service = start_analytics(broker)
    (service.secrets / "database").write_text(PASSWORD)
    broker.cli.environment["TAILWATER_ANALYTICS_URL"] = service.url
    return broker, service


def read(broker):
    broker.cli.run("cdc", "status", "shop", "--wait")
    found = {}
    for table in TABLES:
        events = messages(broker, f"shop.public.{table}")
        schemas = [json.loads(event.value())["schema"] for event in events if event.value()]
        found[table] = {
            "operations": operations(events),
            "keys": [event.key() and payload(event.key()) for event in events],
            "rows": replay(events),
            "columns": [[column["field"], column["type"]] for column in schemas[-1]["fields"][0]["fields"]],
        }
    return found


def write(release):
    shop = release.running.enter_context(Shop())
    # The slot of a database that is built again must fit below this position.
    shop.advance_log("0/6000000")
    broker, service = start(release)
    source = ["--postgres", "postgres://cdc@127.0.0.1:5432/postgres", "--password-secret", "database"]
    rules = ["--tables", "public.*", "--mask-columns", "*.email=stars:3"]
    broker.cli.run("cdc", "create", "shop", *source, *rules, "--wait")
    for statement in STORED_CHANGES:
        shop.sql(statement)
        read(broker)
    release.eventually("stored", lambda: read(broker))

    service.kill()
    release.notes["slot"] = shop.sql("SELECT slot_name FROM pg_replication_slots WHERE NOT temporary")
    release.notes["end of the log"] = shop.sql("SELECT pg_current_wal_insert_lsn()::text")


def test_capture_continues(release):
    release.open("capture", write)
    shop = release.running.enter_context(Shop())
    for statement in STORED_CHANGES:
        shop.sql(statement)
    shop.sql(f"SELECT pg_create_logical_replication_slot('{release.notes['slot']}', 'pgoutput')")
    # The stored position is past this change, so a capture that has lost its position would write it.
    shop.sql("UPDATE orders SET item = item WHERE id = 2")
    shop.advance_log(release.notes["end of the log"])

    broker, _ = start(release)
    release.same("stored", read(broker))

    shop.sql("DELETE FROM orders WHERE id = 2; INSERT INTO notes VALUES ('second')")
    shop.sql("INSERT INTO orders (id, email, paid) VALUES (4, 'b@example.com', true)")
    found = release.eventually("continued", lambda: read(broker))
    assert [found[table]["operations"] for table in TABLES] == ["rru~cdc", "rc"]
    broker.cli.run("cdc", "verify", "shop")
