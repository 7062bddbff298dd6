"""The fixture `database`, and a table with all common types."""

import json
import re

from system.harness.deployment import unique
from system.harness.waiting import wait_until

PASSWORD = "pa55 wörd"
LARGE_TEXT = "(SELECT string_agg(md5(i::text), '') FROM generate_series(1, 300) i)"
# Two values of each type.
TYPES = {
    "boolean": ("t", "f"),
    "smallint": ("-32768", "7"),
    "integer": ("2147483647", "0"),
    "bigint": ("-9223372036854775808", "9007199254740993"),
    "oid": ("4294967295", "1"),
    "real": ("0.1", "NaN"),
    "float8": ("1.0000000000000002e300", "-Infinity"),
    "numeric(10,2)": ("-1.28", "12345678.90"),
    "numeric": ("123456789012345678901234567890123456789012.5", "-0.001"),
    "money": ("1234.56", "-0.05"),
    "text": ('a "b"\\\n\t😀', ""),
    "varchar(9)": ("é", " "),
    "char(3)": ("a", "abc"),
    "bytea": ("\\x00ff80", ""),
    "date": ("2026-02-28", "1969-12-31"),
    "time": ("23:59:59.999999", "24:00"),
    "time(3)": ("01:02:03.004", "00:00"),
    "time(0)": ("01:02:03", "00:00"),
    "timetz": ("01:02:03.5+05:30", "12:00Z"),
    "timestamp": ("1969-12-31 23:59:59.000001", "infinity"),
    "timestamp(3)": ("2026-01-02 03:04:05.678", "-infinity"),
    "timestamp(0)": ("2026-01-02 03:04:05", "1900-01-01"),
    "timestamptz": ("2026-01-02 03:04:05.1+02", "infinity"),
    "timestamptz(0)": ("2026-01-02 03:04:05Z", "1950-06-01Z"),
    "interval": ("1 year 2 months 3 days 04:05:06.78", "-1 day -00:00:00.5"),
    "uuid": ("a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11",) * 2,
    "json": ('{"a":  1}', "null"),
    "jsonb": ('{"b": [1.50]}', '"x"'),
    "xml": ("<a/>", "<b>1</b>"),
    "inet": ("10.0.0.1", "::1"),
    "macaddr": ("08:00:2b:01:02:03",) * 2,
    "int4range": ("[1,5)", "empty"),
    "bit(1)": ("1", "0"),
    "bit(10)": ("1000000011", "0000000001"),
    "varbit(20)": ("101", "100000000"),
    "mood": ("good", "bad"),
    "price": ("1.50", "2"),
    "point": ("(1.5,-2)", "(0,0)"),
    "hstore": ('a=>1,"b \\"c"=>NULL', ""),
    "int[]": ("{1,NULL,-3}", "{}"),
    "text[]": ('{"a,b","NULL",NULL,"\\"\\\\",""}', "{x}"),
    "numeric(4,1)[]": ("{1.5}", "{}"),
    "date[]": ("{2026-01-01}", "{}"),
    "uuid[]": ("{}", "{}"),
}


def comparable(message, prefix):
    """Removes times, positions, the order of tables and the producer's name, and the defaults and descriptions in Debezium's schemas."""

    def stable(members):
        ignored = {
            "ts_ms",
            "ts_us",
            "ts_ns",
            "lsn",
            "sequence",
            "txId",
            "pos",
            "row",
            "thread",
            "default",
            "doc",
            "connector" in members and "version",
        }
        return {key: value for key, value in members.items() if key not in ignored}

    parts = [
        it
        and json.loads(
            it.decode().replace(f'"name":"{prefix}', '"name":"').replace("_in_data_collection", ""), object_hook=stable
        )
        for it in (message.key(), message.value())
    ]
    return parts, [it for it in message.headers() or [] if not it[0].startswith("__debezium.context.")]


class Database:
    """A new database, whose tables the user `cdc` owns. The job that captures it has the same name."""

    def __init__(self, server, service, cli, cleanup):
        self.server, self.service, self.cli, self.name = server, service, cli, unique("shop").replace("-", "_")
        (service.secrets / "database").write_text(PASSWORD)
        self.create()
        cleanup.callback(service.request, "DELETE", f"/v1/cdc/{self.name}")

    def create(self):
        self.kind, self.schema, self.url = (
            "postgres",
            "public",
            f"postgres://cdc@127.0.0.1:{self.server.port}/{self.name}",
        )
        with self.server.connect() as connection:
            connection.execute(f"CREATE DATABASE {self.name} OWNER cdc")

    def sql(self, statements, parameters=None, role="cdc"):
        with self.server.connect(self.name) as connection:
            connection.execute(f"SET ROLE {role}")
            cursor = connection.execute(statements, parameters)
            return cursor.description and cursor.fetchall()

    def create_types(self):
        self.sql(
            "CREATE EXTENSION hstore; CREATE TYPE mood AS ENUM ('good', 'bad'); CREATE DOMAIN price AS numeric(6,2)"
        )
        self.sql(f"""CREATE TABLE types (id serial PRIMARY KEY, {", ".join(f'"{it}" {it}' for it in TYPES)})""")
        self.insert_types()

    def insert_types(self):
        for row in (*zip(*TYPES.values()), [None] * len(TYPES)):
            self.sql(f"INSERT INTO types VALUES (DEFAULT{', %s' * len(TYPES)})", row)

    def post(self, *tables, **settings):
        return self.service.request(
            "POST",
            "/v1/cdc",
            {
                "name": self.name,
                "cdc": {self.kind: self.url, "password_secret": "database", "tables": tables, **settings},
            },
        )

    def capture(self, tables, *flags):
        self.cli.run(
            "cdc",
            "create",
            self.name,
            f"--{self.kind}",
            self.url,
            "--password-secret",
            "database",
            "--tables",
            tables,
            *flags,
            "--wait",
        )

    def command(self, action, *flags):
        return self.cli.text("cdc", action, self.name, *flags)

    def wait(self, condition):
        return self.service.wait_for_job("cdc", self.name, lambda job: condition(job["status"]))["status"]

    def wait_for_failure(self, says):
        assert says in self.wait(lambda status: status["state"] == "failed")["error"]

    def warnings(self):
        return "\n".join(self.wait(bool)["source"]["warnings"])

    def follow_advice(self, says, choice=0):
        """Runs a command that the failed job's status names."""
        self.wait_for_failure(says)
        self.cli.run(*re.findall("`tailwater (.*?)`", self.wait(bool)["error"])[choice].split())

    def check_ddl_repeats_rows_only_on_request(self):
        """Alters the captured table `t`, which has one row and the column `v`."""

        def operations():
            return "".join(op for op, _ in self.changes("t"))

        self.sql("ALTER TABLE t ADD w int NOT NULL DEFAULT 7; ALTER TABLE t DROP v; INSERT INTO t VALUES (2, 2)")
        assert operations() == "rc" and "added with a default" in self.warnings()
        self.sql("ALTER TABLE t RENAME COLUMN w TO x")
        self.wait_for_failure("--auto-snapshot")
        self.command("resume")
        self.follow_advice("cdc snapshot", choice=1)
        assert operations() == "rctrr" and "may differ" not in self.warnings()
        self.sql("ALTER TABLE t RENAME COLUMN x TO y; DELETE FROM t WHERE id = 2")
        self.follow_advice("--auto-snapshot")
        assert operations() == "rctrrdr" and self.changes("t")[-1][1] == {"id": 1, "y": 7}
        assert "read again" not in self.command("status")

    def check_added_columns_reach_the_lake(self, lake, *definitions):
        """Adds columns with these definitions and common ones, and changes no row."""
        self.sql(
            "CREATE TABLE t (id int PRIMARY KEY, v int); INSERT INTO t VALUES (1, 1), (2, 2); CREATE TABLE u (id int PRIMARY KEY); INSERT INTO u VALUES (1)"
        )
        self.post(f"{self.schema}.t", f"{self.schema}.u").ok(201)
        self.command("status", "--wait")
        tables = lake.caught_up(lake.create(self.topic("t"), lake.mutable_formats(), mode="merge"))
        added = {f"c{index}": f"ADD c{index} {it}" for index, it in enumerate([*definitions, "int DEFAULT 7"])}
        for column, clause in (added | {"v": "DROP v; ALTER TABLE t ADD v int"}).items():
            self.sql(f"ALTER TABLE t {clause}")
            self.command("status", "--wait")
            for table in lake.caught_up(tables):
                assert table.select("id", column) == self.sql(f"SELECT id, {column} FROM t ORDER BY id")
        assert len(self.changes("u")) == 1 and "may differ" not in self.warnings()

    def check_interrupted_refill(self, large_text):
        """Stops at the second row of reading `t` again, and changes rows before it continues."""
        self.sql("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1), (2), (3)")
        self.post(f"{self.schema}.t").ok(201)
        self.command("status", "--wait")
        self.sql(f"ALTER TABLE t ADD s {large_text}")
        self.wait_for_failure("max.message.bytes")
        self.sql("DELETE FROM t WHERE id = 1; ALTER TABLE t DROP s; INSERT INTO t VALUES (4)")
        self.command("resume")
        assert " ".join(f"{op}{row['id']}" for op, row in self.changes("t")) == "r1 r2 r3 r1 d1 c4 r2 r3 r4"

    def check_snapshot_yields(self):
        """Alters the large table `t` during its snapshot."""
        self.post(f"{self.schema}.t").ok(201)
        self.wait(lambda status: status["records_written"])
        self.sql("ALTER TABLE t ADD b int")
        wait_until(
            "the job has yielded",
            lambda: "let another session alter" in self.service.log.read_text().partition(self.name)[2],
        )

    def topic(self, table):
        return f"{self.name}.{self.schema}.{table}"

    def messages(self, table):
        self.command("status", "--wait")
        return self.service.broker.consume(self.topic(table))

    def changes(self, table):
        """Returns the operation, and the row after it or else before it, without tombstones."""
        values = (json.loads(it.value()) for it in self.messages(table) if it.value())
        return [(it["op"], it["after"] or it["before"]) for it in (it.get("payload", it) for it in values)]
