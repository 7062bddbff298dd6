"""A real PostgreSQL server, and Debezium on Kafka Connect."""

import contextlib
import os
import shutil
import subprocess
import tempfile
from pathlib import Path

import psycopg
import pytest

from system.analytics.captures import PASSWORD
from system.harness import installation
from system.harness.ports import free_port


class Postgres(contextlib.AbstractContextManager):
    """A running server with TLS. Only `postgres` needs no password. It is Debian's version, or conda-forge's with `is_newest`."""

    def __init__(self, is_newest=False, standby_of=None, **settings):
        self.port = free_port()
        self.directory = Path(tempfile.mkdtemp())
        self.certificate = self.directory / "data/server.crt"
        self.programs = self.find_newest() if is_newest else max(Path("/usr/lib/postgresql").glob("*/bin"))

        if standby_of:
            source = f"host=127.0.0.1 port={standby_of.port} user=postgres dbname=postgres"
            self.run("pg_basebackup", "-d", source, "-D", "data", "-R", "-C", "-S", "standby", "-c", "fast", "-N")
        else:
            self.create_files()

        defaults = {"port": self.port, "unix_socket_directories": "", "timezone": "UTC", "ssl": "on", "fsync": "off"}
        lines = [f"{key} = '{value}'\n" for key, value in (defaults | settings).items()]
        (self.directory / "data/postgresql.conf").write_text("".join(lines))
        self.run("pg_ctl", "start", "-l", "log")

    @classmethod
    @contextlib.contextmanager
    def ready(cls, **settings):
        """Starts a server that the user `cdc` can capture."""
        with cls(wal_level="logical", **settings) as server:
            with server.connect() as connection:
                connection.execute(f"CREATE ROLE cdc LOGIN REPLICATION PASSWORD '{PASSWORD}'")
            yield server

    @staticmethod
    def find_newest():
        programs = installation.NEWEST_POSTGRES / "env/bin"
        if not programs.exists():
            pytest.skip("the newest PostgreSQL is installed with micromamba")
        return programs

    def create_files(self):
        self.run("initdb", "--no-sync", "--auth=trust", "--username=postgres", "--locale=C.UTF-8")
        self.run(
            "openssl",
            *"req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=localhost -keyout data/server.key -out data/server.crt".split(),
            "-addext",
            "subjectAltName=DNS:localhost",
            "-addext",
            "basicConstraints=CA:FALSE",
        )
        rules = ["host all postgres all trust", "host replication postgres all trust", "host all all all md5"]
        (self.directory / "data/pg_hba.conf").write_text("\n".join(rules) + "\n")

    def __exit__(self, *_):
        if (self.directory / "data/postmaster.pid").exists():
            self.stop("immediate")
        shutil.rmtree(self.directory)

    def run(self, *command):
        environment = {"PATH": f"{self.programs}:{os.environ['PATH']}", "PGDATA": str(self.directory / "data")}
        if os.geteuid() == 0:
            # The server refuses to run as root, and another real user may be unable to read its programs.
            command = ["unshare", "--map-user=65534", "--map-group=65534", *command]
        subprocess.run(command, cwd=self.directory, env=environment, check=True, stdout=subprocess.DEVNULL)

    def stop(self, mode):
        self.run("pg_ctl", "stop", "-m", mode)

    def debezium_settings(self, database):
        return {
            "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
            "plugin.name": "pgoutput",
            "slot.name": database,
            "database.user": "postgres",
            "database.dbname": database,
        }

    def restart(self, mode):
        self.run("pg_ctl", "restart", "-m", mode, "-l", "log")

    def connect(self, database="postgres"):
        return psycopg.connect(
            f"postgresql://postgres@127.0.0.1:{self.port}/{database}", autocommit=True, prepare_threshold=None
        )


@contextlib.contextmanager
def debezium(broker, server, database, prefix, worker=(), connector=()):
    """Captures all tables of a database. Apart from also capturing TRUNCATE, it has the default settings,
    unless `connector` has others."""
    pom = Path(__file__).with_name("debezium") / "pom.xml"
    installation.once(
        "debezium",
        [pom],
        lambda jars: installation.run(
            "mvn", "-q", "-B", "-f", pom, "dependency:copy-dependencies", f"-DoutputDirectory={jars}"
        ),
    )
    converter = "org.apache.kafka.connect.json.JsonConverter"
    files = {
        "worker.properties": {
            "bootstrap.servers": broker.bootstrap,
            "key.converter": converter,
            "value.converter": converter,
            "offset.storage.file.filename": "offsets",
            "listeners": f"http://127.0.0.1:{free_port()}",
            "plugin.discovery": "service_load",
            **dict(worker),
        },
        "connector.properties": {
            "name": prefix,
            "topic.prefix": prefix,
            "database.hostname": "127.0.0.1",
            "database.port": server.port,
            "skipped.operations": "none",
            **server.debezium_settings(database),
            **dict(connector),
        },
    }
    for name, settings in files.items():
        text = "".join(f"{key}={value}\n" for key, value in settings.items())
        (broker.work / name).write_text(text.replace("\\", "\\\\"))
    with subprocess.Popen(
        [
            "java",
            "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn",
            "-cp",
            f"{installation.CACHE}/debezium/*",
            "org.apache.kafka.connect.cli.ConnectStandalone",
            *files,
        ],
        cwd=broker.work,
    ) as process:
        try:
            yield process
        finally:
            process.kill()
