"""Real MySQL and MariaDB servers, and a table with all common types."""

import contextlib
import getpass
import os
import shutil
import subprocess
import tempfile
import time
from pathlib import Path

import pymysql

from system.analytics.captures import PASSWORD, Database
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
        server.sql(
            "SET sql_log_bin = 0; GRANT SELECT, LOCK TABLES, RELOAD, PROCESS, REPLICATION SLAVE, REPLICATION CLIENT ON *.* TO cdc"
        )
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

    def sql(self, statements, database=None):
        """Runs statements in one session, and returns the last one's rows."""
        with (
            pymysql.connect(
                unix_socket=str(self.directory / "socket"),
                user="root",
                database=database,
                autocommit=True,
                ssl_disabled=True,
            ) as connection,
            connection.cursor() as cursor,
        ):
            for statement in statements.split("; "):
                cursor.execute(statement)
            return list(cursor.fetchall())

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

    def compared(self):
        """Waits until each table has diverged or has been compared with its checksum as of now. Returns the source's status."""
        for _ in range(2):
            # The first comparison to end may have begun earlier.
            now_ms = time.time() * 1000
            source = self.wait(lambda status: (status["source"].get("compared_ms") or 0) > now_ms)["source"]
        return source

    def create_types(self, types=TYPES):
        self.sql(f"CREATE TABLE types (id int AUTO_INCREMENT PRIMARY KEY, {', '.join(f'`{it}` {it}' for it in types)})")
        self.insert_types(types)

    def insert_types(self, types=TYPES):
        for row in (*zip(*types.values()), ["NULL"] * len(types)):
            self.sql(f"SET sql_mode = ''; INSERT INTO types VALUES (NULL, {', '.join(map(str, row))})")


def summary(database, table="t"):
    return " ".join(f"{op}{row['id'] if row else ''}" for op, row in database.changes(table))


def prepare(database, xid, statements):
    """Prepares an XA transaction that any session can complete."""
    [(session,)] = database.sql(
        f"XA START '{xid}'; {statements}; XA END '{xid}'; XA PREPARE '{xid}'; SELECT connection_id()"
    )
    wait_until("the session has ended", lambda: session not in [it[0] for it in database.sql("SHOW PROCESSLIST")])
