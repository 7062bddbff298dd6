"""A real PostgreSQL server, and Debezium on Kafka Connect."""

import contextlib
import os
import shutil
import subprocess
import tempfile
from pathlib import Path

import psycopg

from system.harness import installation
from system.harness.ports import free_port


class Postgres(contextlib.AbstractContextManager):
    """A running server with TLS. Only `postgres` needs no password."""

    def __init__(self, **settings):
        self.user, self.port, self.directory = (
            "nobody" if os.geteuid() == 0 else None,
            free_port(),
            Path(tempfile.mkdtemp()),
        )
        if self.user:
            shutil.chown(self.directory, self.user)
        self.run("initdb", "--no-sync", "--auth=trust", "--username=postgres", "--locale=C.UTF-8")
        self.run(
            "openssl",
            *"req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=localhost -keyout data/server.key -out data/server.crt".split(),
            "-addext",
            "subjectAltName=DNS:localhost",
            "-addext",
            "basicConstraints=CA:FALSE",
        )
        self.certificate = self.directory / "data/server.crt"
        (self.directory / "data/pg_hba.conf").write_text("host all postgres all trust\nhost all all all md5\n")
        settings = {
            "port": self.port,
            "unix_socket_directories": "",
            "timezone": "UTC",
            "ssl": "on",
            "fsync": "off",
            **settings,
        }
        (self.directory / "data/postgresql.conf").write_text(
            "".join(f"{key} = '{value}'\n" for key, value in settings.items())
        )
        self.run("pg_ctl", "start", "-l", "log")

    def __exit__(self, *_):
        self.run("pg_ctl", "stop", "-m", "immediate")
        shutil.rmtree(self.directory)

    def run(self, *command):
        programs = max(Path("/usr/lib/postgresql").glob("*/bin/initdb")).parent
        environment = {"PATH": f"{programs}:{os.environ['PATH']}", "PGDATA": str(self.directory / "data")}
        subprocess.run(
            command, user=self.user, cwd=self.directory, env=environment, check=True, stdout=subprocess.DEVNULL
        )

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
