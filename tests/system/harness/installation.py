"""Installs what the system tests need into a cache that is kept between runs, and prints the virtual environment.

python3 -m system.harness.installation         everything
python3 -m system.harness.installation base    only what .ci/run needs
"""

import hashlib
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

from system import TESTS
from system.harness.stores import Azurite, SeaweedFs

SCRATCH = Path(
    os.environ.get("CLIENTS_DIR")
    or Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "tailwater-clients"
)
# Kafka's jars, and the same with the compiled programs of tests/clients/java.
JARS = f"{SCRATCH}/java/jars/*"
CLASSPATH = f"{SCRATCH}/classes/java:{JARS}"
# Kafka Connect with its own connectors, which needs the jars of an older Kafka.
CONNECT_JARS = f"{SCRATCH}/connect/jars/*"
# These JVMs are short-lived, so optimize for startup time.
# JVMs in different PID namespaces would share a performance data file, and warn about it on standard output.
JAVA = ["java", "-XX:-UsePerfData", "-Xmx128m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"]

CACHE = SCRATCH / "system"
BASE_REQUIREMENTS = TESTS / "system/requirements-base.txt"
VENV, MYSQL = CACHE / "python", CACHE / "mysql-9.6"
REQUIREMENTS, SERVICES = TESTS / "system/requirements.txt", TESTS / "system/services"
NEWEST_POSTGRES = CACHE / "postgresql-18"
GRPCURL = CACHE / "grpcurl-1.9.3"
RABBITMQ = CACHE / "rabbitmq-4.2"
JMS, JMS_SOURCES = CACHE / "jms", TESTS / "system/gateways/jms"
SARAMA_VERSION, TOXIPROXY_VERSION = "v1.62.0", "v2.12.0"
SARAMA = CACHE / f"sarama-{SARAMA_VERSION}-toxiproxy-{TOXIPROXY_VERSION}"
SPARKPLUG, SPARKPLUG_SOURCE = CACHE / "sparkplug", TESTS / "system/gateways/sparkplug"
OIDC_PROVIDER, OIDC_PROVIDER_SOURCE = CACHE / "oidc-provider", TESTS / "system/console/provider"
GUESTS = TESTS / "system/analytics/guests"


def run(*words, cwd=None):
    subprocess.run(words, cwd=cwd, stdout=sys.stderr, check=True)


def once(name, files, install):
    """Calls `install` with a directory, unless `files` are unchanged since it last succeeded."""
    directory = CACHE / name
    stamp = directory / hashlib.sha256(b"".join(file.read_bytes() for file in sorted(files))).hexdigest()[:16]
    if not stamp.exists():
        directory.mkdir(parents=True, exist_ok=True)
        install(directory)
        stamp.touch()


def python(requirements):
    def install(directory):
        run(sys.executable, "-m", "venv", directory)
        run(directory / "bin/pip", "install", "-q", "--disable-pip-version-check", "--no-compile", "-r", requirements)

    return install


def node(source):
    def install(directory):
        for file in source.glob("package*.json"):
            shutil.copy(file, directory)
        run("npm", "ci", "--silent", cwd=directory)

    return install


def go(directory):
    run("go", "build", "-buildvcs=false", "-o", directory / "client", ".", cwd=SERVICES / "go")
    run("go", "build", "-buildvcs=false", "-o", directory / "postgres", "./postgres", cwd=SERVICES / "go")
    run("go", "build", "-buildvcs=false", "-o", directory / "amqp", "./amqp", cwd=SERVICES / "go")


def guests(directory):
    run(
        "env",
        "GOOS=wasip1",
        "GOARCH=wasm",
        "go",
        "build",
        "-buildvcs=false",
        "-o",
        directory / "guest.wasm",
        ".",
        cwd=GUESTS,
    )


def mysql(directory):
    """Debian has no MySQL, so without micromamba the tests use the `mysqld` in the PATH."""
    if shutil.which("micromamba"):
        run("micromamba", "create", "-qy", "-p", directory / "env", "-c", "conda-forge", "mysql-server=9.6")


def newest_postgres(directory):
    """Debian's version has neither failover slots nor published generated columns."""
    if shutil.which("micromamba"):
        run("micromamba", "create", "-qy", "-p", directory / "env", "-c", "conda-forge", "postgresql=18")


def grpcurl(directory):
    if shutil.which("micromamba"):
        run("micromamba", "create", "-qy", "-p", directory / "env", "-c", "conda-forge", "grpcurl=1.9.3")
    else:
        run(
            "env",
            f"GOBIN={directory / 'env/bin'}",
            "go",
            "install",
            "github.com/fullstorydev/grpcurl/cmd/grpcurl@v1.9.3",
        )


def rabbitmq(directory):
    """Only slow tests need it, so `RabbitMq` installs it at its first start. Without micromamba, it must be in the PATH."""
    if shutil.which("micromamba"):
        run("micromamba", "create", "-qy", "-p", directory / "env", "-c", "conda-forge", "rabbitmq-server=4.2")


def jms(directory):
    """Downloads Qpid JMS and Spring, and compiles the programs that use them. Their tests call this themselves."""
    jars = directory / "jars"
    shutil.rmtree(jars, ignore_errors=True)
    run("mvn", "-q", "-B", "-f", JMS_SOURCES / "pom.xml", "dependency:copy-dependencies", f"-DoutputDirectory={jars}")
    run("javac", "-cp", f"{jars}/*", "-d", directory / "classes", *JMS_SOURCES.glob("*.java"))


def sarama_module():
    """Downloads Sarama if necessary, and returns its directory in Go's module cache."""
    download = ["go", "mod", "download", "-json", f"github.com/IBM/sarama@{SARAMA_VERSION}"]
    return Path(json.loads(subprocess.check_output(download, cwd=CACHE))["Dir"])


def sarama(directory):
    """Compiles Sarama's functional tests and Toxiproxy. Only one slow test needs them, and installs them itself."""
    flags = ["-vet=off", "-buildvcs=false", "-tags=functional"]
    run("go", "test", "-c", *flags, "-o", directory / "tests", cwd=sarama_module())

    toxiproxy = f"github.com/Shopify/toxiproxy/v2/cmd/server@{TOXIPROXY_VERSION}"
    run("env", f"GOBIN={directory / 'toxiproxy'}", "go", "install", toxiproxy, cwd=directory)


def jar(artifact):
    return lambda directory: run(
        "mvn", "-q", "-B", "dependency:copy", f"-Dartifact={artifact}", f"-DoutputDirectory={directory}"
    )


def install_base():
    """Installs what the suites of the default edition and the suite `released` need."""
    run(TESTS / "tools", "postgresql", "cc", "unshare")
    run(TESTS / "tools", "venv", "java", "mvn", "node", "npm", "go", "kcat", "chromium", "openssl", "curl", "ip")
    run(TESTS / "clients/install")
    once(VENV.name, [BASE_REQUIREMENTS], python(BASE_REQUIREMENTS))
    once(OIDC_PROVIDER.name, [OIDC_PROVIDER_SOURCE / "package-lock.json"], node(OIDC_PROVIDER_SOURCE))


def install_rest():
    """Installs the object stores, databases and clients that the services are tested with."""
    run(
        TESTS / "tools",
        "psql",
        "mariadb-install-db",
        "my_print_defaults",
        "pt-online-schema-change",
        "mosquitto",
        "mosquitto_pub",
        "redis-server",
        "pkg-config",
        "libssl-dev",
        "python3-dev",
    )
    once(VENV.name, [REQUIREMENTS], python(REQUIREMENTS))
    once("node", [SERVICES / "node/package-lock.json"], node(SERVICES / "node"))
    once(SPARKPLUG.name, [SPARKPLUG_SOURCE / "package-lock.json"], node(SPARKPLUG_SOURCE))
    once("go", (SERVICES / "go").rglob("*.*"), go)
    once("guests", GUESTS.iterdir(), guests)
    # The templates are built outside the checkout, and so with the default toolchain.
    run("rustup", "--quiet", "target", "add", "wasm32-unknown-unknown", cwd=CACHE)
    once(MYSQL.name, [], mysql)
    once(NEWEST_POSTGRES.name, [], newest_postgres)
    once(GRPCURL.name, [], grpcurl)
    once("tpch-1.2", [], jar("io.trino.tpch:tpch:1.2"))
    once("jdbc-42.7.15", [], jar("org.postgresql:postgresql:42.7.15"))
    SeaweedFs.install()
    Azurite.install()


if __name__ == "__main__":
    install_base()
    if sys.argv[1:] != ["base"]:
        install_rest()
    print(VENV)
