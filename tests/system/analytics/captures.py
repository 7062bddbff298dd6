"""The fixture `database`, and a table with all common types."""

import json
import re

from system.harness.deployment import unique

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


def payload(data):
    value = json.loads(data)
    return value.get("payload", value)


def marker(message):
    """Returns the content of a marker, or None for any other record."""
    header = dict(message.headers() or []).get("__tailwater.marker")
    return header and json.loads(header)


def operations(messages):
    """Returns each event's `op`, with `[` and `]` around a reload, and `~` for a change of columns."""
    symbols = {"reload-start": "[", "reload-end": "]", "columns": "~"}
    letters = []
    for message in messages:
        if content := marker(message):
            letters.append(symbols[content["type"]])
        elif message.value():
            letters.append(payload(message.value())["op"])
    return "".join(letters)


def replay(messages):
    """Returns the rows that a reader of these JSON records and markers ends up with."""
    rows, is_reloading = {}, False
    for message in messages:
        match marker(message):
            case {"type": "reload-start"}:
                rows, is_reloading = {}, True
            case {"type": "reload-end"}:
                is_reloading = False
            case {"type": "columns"} as changes:
                template = payload(dict(message.headers())["__tailwater.template"])["after"]
                rows = {key: change_columns(row, changes, template) for key, row in rows.items()}
            case None if message.value():
                event = payload(message.value())
                key = json.dumps(payload(message.key())) if message.key() else message.offset()
                if event["op"] == "t":
                    rows = {}
                elif event["op"] == "d":
                    rows.pop(key, None)
                else:
                    rows[key] = event["after"]
    assert not is_reloading
    return list(rows.values())


def change_columns(row, changes, template):
    renamed = changes.get("renamed", {})
    kept = {renamed.get(name, name): value for name, value in row.items() if name not in changes.get("dropped", [])}
    filled = {name: template[name] for name in changes.get("filled", [])}
    return dict.fromkeys(template) | kept | filled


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

    def wait_for_warning(self, says):
        return self.wait(lambda status: any(says in warning for warning in status["source"]["warnings"]))

    def wait_for_pause(self, says):
        """Waits until a table is paused for this reason, and checks that the job continues."""
        status = self.wait_for_warning(says)
        assert status["state"] == "running" and status["source"]["paused_tables"]

    def catch_up(self):
        """Waits until no table is paused, and the topics have everything that has been committed."""
        self.wait(lambda status: not status["source"]["paused_tables"])
        self.command("status", "--wait")

    def topic(self, table):
        return f"{self.name}.{self.schema}.{table}"

    def messages(self, table):
        self.catch_up()
        return self.service.broker.consume(self.topic(table))

    def changes(self, table):
        """Returns the operation, and the row after it or else before it, without tombstones."""
        values = (json.loads(it.value()) for it in self.messages(table) if it.value())
        return [(it["op"], it["after"] or it["before"]) for it in (it.get("payload", it) for it in values)]

    def operations(self, table):
        return operations(self.messages(table))
