"""The REST API beside that of a Kafka Connect 4.3 worker."""

import subprocess

import pytest

from system.analytics.connectors import MASK, Connector, parquet_sink
from system.analytics.jobs import orders
from system.analytics.service import self_signed
from system.harness import installation
from system.harness.waiting import wait_until
from system.harness.web import DISCONNECTED, local_url, request

pytestmark = [pytest.mark.slow, pytest.mark.brokers("cluster")]
FILE_SINK = "org.apache.kafka.connect.file.FileStreamSinkConnector"


@pytest.fixture(scope="module")
def https(broker):
    """The URL and the certificate of the worker's second listener."""
    certificate, key = self_signed(broker.work)
    subprocess.run(
        [
            "openssl",
            "pkcs12",
            "-export",
            "-in",
            certificate,
            "-inkey",
            key,
            "-passout",
            "pass:keystore",
            "-out",
            broker.work / "worker.p12",
        ],
        check=True,
    )
    return local_url().replace("http", "https"), certificate


@pytest.fixture(scope="module")
def worker(broker, https):
    """The URL of a worker in distributed mode."""
    url = local_url()
    converter = "org.apache.kafka.connect.storage.StringConverter"
    settings = {
        "bootstrap.servers": broker.bootstrap,
        "group.id": "connect",
        "listeners": f"{url},{https[0]}",
        "key.converter": converter,
        "value.converter": converter,
        "plugin.discovery": "service_load",
        "listeners.https.ssl.keystore.location": broker.work / "worker.p12",
        "listeners.https.ssl.keystore.password": "keystore",
        "listeners.https.ssl.keystore.type": "PKCS12",
        "config.providers": "file",
        "config.providers.file.class": "org.apache.kafka.common.config.provider.FileConfigProvider",
        "offset.flush.interval.ms": 200,
        **{
            f"{it}.storage.topic": broker.topic(name=f"connect-{it}", configs={"cleanup.policy": "compact"})
            for it in ("config", "offset", "status")
        },
    }
    (broker.work / "worker.properties").write_text("".join(f"{key}={value}\n" for key, value in settings.items()))

    def is_ready():
        assert process.poll() is None
        try:
            return request("GET", f"{url}/health").status == 200
        except DISCONNECTED:
            return False

    with subprocess.Popen(
        [
            "java",
            "-XX:TieredStopAtLevel=1",
            "-cp",
            installation.CONNECT_JARS,
            "org.apache.kafka.connect.cli.ConnectDistributed",
            "worker.properties",
        ],
        cwd=broker.work,
    ) as process:
        try:
            wait_until("the worker is ready", is_ready, 300)
            yield url
        finally:
            process.kill()


@pytest.fixture(scope="module")
def service(new_service, worker, https):
    return new_service("--connect-url", https[0], "--connect-ca", https[1]).start()


def transcript(connector, config):
    """Yields each request of a connector's life with its response, apart from what depends on the class or the host."""

    def general(value):
        if isinstance(value, list):
            return list(map(general, value))
        if not isinstance(value, dict):
            return "NAME" if value == connector.name else value
        if "connector.class" in value:
            return {key: general(value.get(key)) for key in ("name", "topics", "tasks.max", "errors.tolerance")}
        return {
            general(key): type(it) if key in ("message", "worker_id", "version", "commit") else general(it)
            for key, it in value.items()
        }

    def step(method, path="", body=None):
        response = connector(method, path, body)
        return method, path, response.status, response.body and general(response.json)

    yield from (
        step(*it.split()) for it in ("GET", "GET /status", "GET /config", "PUT /pause", "POST /restart", "DELETE")
    )
    yield from (step("PUT", "/config", it) for it in ({}, {**config, "name": "other"}, {**config, "tasks.max": "x"}))
    yield [
        (it.status, sorted(it.json), "Location" in it.headers)
        for it in (connector.create(config), connector.create(config))
    ]
    connector.wait_for("RUNNING", "RUNNING")
    connector.wait_for_offset(3)
    wait_until("the topic is tracked", lambda: connector("GET", "/topics").ok()[connector.name]["topics"])
    yield from (
        step("GET", it)
        for it in (
            "",
            "/config",
            "/status",
            "/tasks",
            "/tasks/0/status",
            "/tasks/9/status",
            "/topics",
            "/offsets",
            "/pause",
            "/unknown",
        )
    )
    yield from (
        general(request("GET", connector.url + it).ok())
        for it in ("/", "/connectors", "/connectors?expand=status", "/connectors?expand=info&expand=status")
    )
    yield step("POST", "/restart?includeTasks=true&onlyFailed=true")
    yield from (step("POST", it) for it in ("/restart", "/tasks/0/restart", "/tasks/9/restart"))
    yield step("DELETE", "/offsets")
    for path, *states in (("/pause", "PAUSED", "PAUSED"), ("/resume", "RUNNING", "RUNNING"), ("/stop", "STOPPED")):
        yield step("PUT", path), general(connector.wait_for(*states))
    yield step("PUT", "/config", {**config, "tasks.max": 1})
    yield step("PATCH", "/config", {"tasks.max": None, "errors.tolerance": "all"})
    yield step("DELETE")
    wait_until("it is gone", lambda: connector("GET").status == 404)


def test_built_in_and_forwarded_connectors_respond_as_on_the_worker(broker, service, worker, cleanup):
    topic = broker.topic()
    broker.produce(topic, orders(3))
    stock = {"connector.class": FILE_SINK, "topics": topic, "file": str(broker.work / "lines")}
    expected = list(transcript(Connector(worker, cleanup), stock))
    for config in (stock, parquet_sink(broker, topic)):
        differences = [
            it
            for it in zip(transcript(Connector(service.url, cleanup), config), expected, strict=True)
            if it[0] != it[1]
        ]
        assert not differences, "\n".join(map(str, differences))


def test_classes_are_described_as_on_the_worker(service, worker):
    def describe(url, name):
        [plugin] = (it for it in request("GET", f"{url}/connector-plugins").ok() if it["class"] == name)
        result = request(
            "PUT",
            f"{url}/connector-plugins/{name}/config/validate",
            {"connector.class": name, "name": "new", "topics": "t"},
        ).ok()
        return [
            plugin,
            request("GET", f"{url}/connector-plugins/{name}/config").ok()[0],
            result,
            result["configs"][0]["definition"],
            result["configs"][0]["value"],
        ]

    expected = describe(worker, FILE_SINK)
    assert describe(service.url, FILE_SINK) == expected
    assert list(map(set, describe(service.url, "tailwater.DeltaSink"))) == list(map(set, expected))


def test_failed_task_is_reported_without_secrets_and_restarted(broker, service, worker, cli, cleanup):
    connector, directory = Connector(service.url, cleanup), broker.work / "hunter2"
    request(
        "PUT",
        f"{worker}/connectors/{connector.name}/config",
        {
            "connector.class": FILE_SINK,
            "topics": broker.topic(),
            "file": f"{directory}/lines",
            "db.password": "hunter2",
        },
    ).ok(201)
    assert "hunter2" not in str(connector.wait_for("RUNNING", "FAILED"))
    [row] = cli.rows("connectors", "status", connector.name)
    assert (row["state"], row["config"]["db.password"]) == ("failed", MASK) and f"{MASK}/lines" in row["error"]
    directory.mkdir()
    cli.run("connectors", "restart", connector.name, "--only-failed")
    connector.wait_for("RUNNING", "RUNNING")
    connector("PUT", "/config", row["config"]).ok()
    assert request("GET", f"{worker}/connectors/{connector.name}/config").ok()["db.password"] == "hunter2"


def test_provided_secret_reaches_the_connector_but_no_topic_or_response(broker, service, cli, cleanup):
    connector, target, secrets = (
        Connector(service.url, cleanup),
        broker.work / "hunter3",
        broker.work / "secrets.properties",
    )
    secrets.write_text(f"password={target}")
    create = [
        "connectors",
        "create",
        connector.name,
        "--class",
        FILE_SINK,
        f"topics={broker.topic()}",
        f"file=${{file:{secrets}:password}}",
    ]
    cli.run(*create, "db.password=hunter3", status=1, says="FileConfigProvider")
    cli.run(*create, f"db.password=${{file:{secrets}:password}}")
    connector.wait_for("RUNNING", "RUNNING")
    assert target.exists()
    validated = service.request(
        "PUT", f"/connector-plugins/{FILE_SINK}/config/validate", connector("GET", "/config").ok()
    ).ok()
    for shown in validated, connector("GET", "/tasks").ok(), [it.value() for it in broker.consume("connect-config")]:
        assert "secrets.properties" in str(shown) and "hunter3" not in str(shown)


def test_absent_worker_is_an_error(start_service):
    start_service("--connect-url", local_url()).request("GET", "/connectors").rejected(502, "--connect-url")


def test_untrusted_worker_is_an_error(start_service, worker, https):
    start_service("--connect-url", https[0]).request("GET", "/connectors").rejected(502, "certificate")
