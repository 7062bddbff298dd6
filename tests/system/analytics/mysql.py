"""Real MySQL and MariaDB servers, and a table with all common types."""

import contextlib
import getpass
import json
import os
import re
import shutil
import subprocess
import tempfile
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pymysql

from system.analytics.captures import PASSWORD, Database, change_columns, marker, payload
from system.harness import installation
from system.harness.ports import free_port
from system.harness.waiting import wait_until

# Two values of each type. Those with a character set or a sign follow others that the log may also give one.
TYPES = {
    "point": ("POINT(1.5, -2)", "ST_GeomFromText('POINT(0 0)', 3857)"),
    "linestring": ("ST_GeomFromText('LINESTRING(0 0,1 1)')",) * 2,
    "year": (1901, 2155),
    "bit(1)": (1, 0),
    "bit(10)": (515, 1),
    "boolean": (1, 0),
    "tinyint": (-128, 127),
    "tinyint unsigned": (255, 0),
    "smallint": (-32768, 7),
    "smallint unsigned": (65535, 0),
    "mediumint": (-8388608, -1),
    "mediumint unsigned": (16777215, 0),
    "int": (-2147483648, 0),
    "int(9) zerofill": (4294967295, 7),
    "bigint": (-(2**63), 2**53 + 1),
    "bigint unsigned": (2**63 - 1, 0),
    "float": (0.1, -3e38),
    "double": (1.0000000000000002e300, -0.5),
    "decimal(10,2)": ("-1.28", 0),
    "decimal(65,30)": ("12345678901234567890123456789012345.5", "-0.000000000001"),
    "char(3)": ("'a '", "''"),
    "char(100)": ("'é'", "'x'"),
    "varchar(9) charset latin1": ("'é€'", "' '"),
    "text": (r"""'a "b"\\\n😀'""", "''"),
    "text charset gbk": ("'中文'", "''"),
    "binary(4)": ("x'0100'", "''"),
    "varbinary(300)": ("x'00ff80'", "''"),
    "longblob": ("x'fb'", "''"),
    "date": ("'2026-02-28'", "'1969-12-31'"),
    "time": ("'838:59:59'", "'00:00'"),
    "time(6)": ("'-01:02:03.000004'", "'23:59:59.999999'"),
    "datetime": ("'1900-01-01'", "'9999-12-31 23:59:59'"),
    "datetime(3)": ("'2026-01-02 03:04:05.678'", "'0000-00-00'"),
    "datetime(6)": ("'1969-12-31 23:59:59.000001'", "'2026-01-02'"),
    "timestamp null": ("'2026-01-02 03:04:05'", "'2038-01-01'"),
    "timestamp(4) null": ("'2026-01-02 03:04:05.1001'", "'1980-01-01 00:00:00.0009'"),
    "enum('good','bad')": ("'good'", "'bad'"),
    "set('a','b','c')": ("'a,c'", "''"),
    "json": ("""'{"b": [1.5, true], "aa": "é"}'""", "'null'"),
}


class MySql(contextlib.AbstractContextManager):
    """A running `mysql` or `mariadb` with TLS. `root` needs no password, and `cdc` has no privileges."""

    def __init__(self, flavor, **settings):
        self.flavor, self.port, self.directory = flavor, free_port(), Path(tempfile.mkdtemp())
        self.certificate, key = self.directory / "server.crt", self.directory / "server.key"
        self.run(
            "openssl",
            *"req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=localhost -addext subjectAltName=DNS:localhost -addext basicConstraints=CA:FALSE".split(),
            "-keyout",
            key,
            "-out",
            self.certificate,
        )
        program = shutil.which(f"{flavor}d", path=f"{installation.MYSQL}/env/bin:{os.environ['PATH']}:/usr/sbin")
        common = [
            "--no-defaults",
            f"--datadir={self.directory}/data",
            f"--tmpdir={self.directory}",
            "--innodb-flush-method=nosync",
            "--innodb-use-native-aio=0",
            "--performance-schema=0",
        ]
        if flavor == "mysql":
            self.run(program, *common, "--initialize-insecure")
        else:
            self.run(
                "mariadb-install-db", *common, "--auth-root-authentication-method=normal", "--skip-test-db", "--force"
            )
        settings = {
            "user": getpass.getuser(),
            "bind_address": "127.0.0.1",
            "port": self.port,
            "server_id": self.port,
            "socket": self.directory / "socket",
            "loose_mysqlx": 0,
            "log_bin": "binlog",
            "loose_log_slave_updates": 1,
            "ssl_cert": self.certificate,
            "ssl_key": key,
            "default_time_zone": "+02:00",
            "character_set_server": "utf8mb4",
            **settings,
        }
        self.command = [program, *common, *(f"--{name.replace('_', '-')}={value}" for name, value in settings.items())]
        self.start()
        self.sql(f"SET sql_log_bin = 0; CREATE USER cdc IDENTIFIED BY '{PASSWORD}'")

    @classmethod
    def ready(cls, flavor, **settings):
        server = cls(flavor, binlog_format="ROW", binlog_row_metadata="FULL", **settings)
        server.sql("SET sql_log_bin = 0; GRANT SELECT, PROCESS, REPLICATION SLAVE, REPLICATION CLIENT ON *.* TO cdc")
        return server

    def __exit__(self, *_):
        self.kill()
        shutil.rmtree(self.directory)

    def run(self, *command):
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)

    def start(self):
        def is_ready():
            assert self.process.poll() is None
            with contextlib.suppress(pymysql.OperationalError):
                return self.sql("SELECT 1")

        self.process = subprocess.Popen(self.command)
        wait_until(f"{self.flavor} has started", is_ready, 180)

    def kill(self):
        self.process.kill()
        self.process.wait()

    def restart(self):
        self.kill()
        self.start()

    def connect(self, database=None):
        socket = str(self.directory / "socket")
        return pymysql.connect(unix_socket=socket, user="root", database=database, autocommit=True, ssl_disabled=True)

    def sql(self, statements, database=None):
        """Runs statements in one session, and returns the last one's rows."""
        with self.connect(database) as connection, connection.cursor() as cursor:
            for statement in statements.split("; "):
                cursor.execute(statement)
            return list(cursor.fetchall())

    def catch_up_with(self, primary):
        """Replicates what `primary` has logged."""
        if self.flavor == "mysql":
            source = f"SOURCE_HOST = '127.0.0.1', SOURCE_PORT = {primary.port}, SOURCE_USER = 'root'"
            self.sql(f"CHANGE REPLICATION SOURCE TO {source}, SOURCE_AUTO_POSITION = 1; START REPLICA")
            [(executed,)] = primary.sql("SELECT @@global.gtid_executed")
            assert self.sql(f"SELECT WAIT_FOR_EXECUTED_GTID_SET('{executed}', 60)") == [(0,)]
        else:
            source = f"MASTER_HOST = '127.0.0.1', MASTER_PORT = {primary.port}, MASTER_USER = 'root'"
            self.sql("SET GLOBAL gtid_slave_pos = @@global.gtid_binlog_pos")
            self.sql(f"CHANGE MASTER TO {source}, MASTER_USE_GTID = slave_pos; START REPLICA")
            [(executed,)] = primary.sql("SELECT @@global.gtid_binlog_pos")
            assert self.sql(f"SELECT MASTER_GTID_WAIT('{executed}', 60)") == [(0,)]
        self.sql("STOP REPLICA; RESET REPLICA ALL")

    def debezium_settings(self, database):
        return {
            "connector.class": f"io.debezium.connector.{self.flavor}.{'MySql' if self.flavor == 'mysql' else 'MariaDb'}Connector",
            "database.user": "root",
            "database.server.id": 7,
            "database.include.list": database,
            "schema.history.internal": "io.debezium.relational.history.MemorySchemaHistory",
            "include.schema.changes": "false",
            # Debezium cannot parse the type inet6, which another test's database has.
            "schema.history.internal.store.only.captured.databases.ddl": "true",
        }


class MySqlDatabase(Database):
    def create(self):
        self.kind, self.schema, self.url = "mysql", self.name, f"mysql://cdc@127.0.0.1:{self.server.port}"
        self.server.sql(f"CREATE DATABASE {self.name}")

    def sql(self, statements):
        return self.server.sql(statements, self.name)

    def names(self, tables):
        return ",".join(f"{self.name}.{it}" for it in tables.split(","))

    def capture(self, tables, *flags):
        super().capture(self.names(tables), *flags)

    def events(self, table, waits=True):
        """Returns the type of each marker and the operation of each change, with the row and the message."""
        events = []
        for message in self.messages(table) if waits else self.service.broker.consume(self.topic(table)):
            if content := marker(message):
                template = dict(message.headers()).get("__tailwater.template")
                events.append((content["type"], template and row_of(template), message))
            elif message.value():
                events.append((payload(message.value())["op"], row_of(message.value()), message))
        return events

    def replayed(self, table, waits=True):
        """Returns the rows that a reader ends with who tells keys apart by their bytes, and counts rows without one."""
        keyed, keyless = {}, Counter()
        for kind, row, message in self.events(table, waits):
            if kind in ("reload-start", "t"):
                keyed, keyless = {}, Counter()
            elif kind == "columns":
                keyed = {key: change_columns(old, marker(message), row) for key, old in keyed.items()}
            elif message.key() and kind == "d":
                keyed.pop(message.key(), None)
            elif message.key():
                keyed[message.key()] = row
            elif kind != "reload-end":
                keyless[tuple(row.items())] += {"r": 1, "c": 1, "d": -1}[kind]
        return [*keyed.values(), *map(dict, keyless.elements())]

    def check_equals_topic(self, table, columns):
        rows = Counter(tuple(row[column] for column in columns) for row in self.replayed(table))
        assert rows == Counter(self.sql(f"SELECT {', '.join(columns)} FROM {table}"))

    @contextlib.contextmanager
    def writers(self, count, transaction):
        """Runs `transaction(writer)` again and again in each of `count` sessions. None may fail."""

        def write(writer):
            with self.server.connect(self.name) as connection, connection.cursor() as cursor:
                while not is_done.is_set():
                    for statement in transaction(writer).split("; "):
                        cursor.execute(statement)

        is_done = threading.Event()
        with ThreadPoolExecutor(count) as pool:
            sessions = [pool.submit(write, writer) for writer in range(count)]
            try:
                yield
            finally:
                is_done.set()
        for session in sessions:
            session.result()

    def create_types(self, types=TYPES):
        self.sql(f"CREATE TABLE types (id int AUTO_INCREMENT PRIMARY KEY, {', '.join(f'`{it}` {it}' for it in types)})")
        self.insert_types(types)

    def insert_types(self, types=TYPES):
        for row in (*zip(*types.values()), ["NULL"] * len(types)):
            self.sql(f"SET sql_mode = ''; INSERT INTO types VALUES (NULL, {', '.join(map(str, row))})")


def numbers(count):
    """Returns a table whose column `i` has the numbers from 0 to `count` - 1."""
    digits = "(" + " UNION ALL ".join(f"SELECT {digit} d" for digit in range(10)) + ")"
    places = range(len(str(count - 1)))
    total = " + ".join(f"d{place}.d * {10**place}" for place in places)
    tables = ", ".join(f"{digits} d{place}" for place in places)
    return f"(SELECT {total} i FROM {tables} HAVING i < {count}) numbers"


def row_of(text):
    """Returns the row after a change or else before it. Times get the same form at every precision."""
    value = json.loads(text)
    event = value.get("payload", value)
    row = event["after"] or event["before"]
    for field in value["schema"]["fields"][0]["fields"] if row and "schema" in value else []:
        name = field["field"]
        if row[name] is not None and field.get("name") == "io.debezium.time.Timestamp":
            row[name] *= 1000
        elif row[name] is not None and field.get("name") == "io.debezium.time.ZonedTimestamp":
            row[name] = re.sub(r"\.0+Z", "Z", row[name])
    return row


def summary(database, table="t", waits=True):
    """Describes a topic as in `r1 ( r1 c2 )`, where the parentheses are a reload. It omits `columns` markers."""
    symbols = {"reload-start": "(", "reload-end": ")"}
    events = (event for event in database.events(table, waits) if event[0] != "columns")
    return " ".join(symbols.get(kind) or f"{kind}{row['id'] if row else ''}" for kind, row, _ in events)


def prepare(database, xid, statements):
    """Prepares an XA transaction that any session can complete."""
    [(session,)] = database.sql(
        f"XA START '{xid}'; {statements}; XA END '{xid}'; XA PREPARE '{xid}'; SELECT connection_id()"
    )
    wait_until("the session has ended", lambda: session not in [it[0] for it in database.sql("SHOW PROCESSLIST")])
