"""Permissions, secrets and faults, with a scripted server in place of the Connect cluster."""

import contextlib
import http.server
import json
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from system.analytics.connectors import MASK, Connector, parquet_sink
from system.analytics.console import sign_in
from system.harness.waiting import wait_until

# Only the class declares `pin` as a password.
SECRETS = {
    "pin": "hunter0",
    "database.password": "hunter1 &",
    "aws.secret.access.key": "hunter2",
    "connection.uri": "mongodb://app:hunter3;@x@db:1/?w=1",
    "url": "jdbc:sqlserver://db;password={a;hunter4};user=app",
    "producer.override.sasl.jaas.config": 'Plain required password="hunter5";',
    "oracle": "jdbc:oracle:thin:app/hunter6@db",
    "headers": "Authorization: Bearer hunter7",
    "json": '{"private_key": "a hunter8"}',
    "ampersand": "jdbc:sqlserver://h;password=qz&hunter;x=1",
    "space": "jdbc:sqlserver://h;password=qz hunter;x=1",
    "digits": "postgres://u:12;hunter@h",
    "slash": "mongodb://u:pa/hunter@h",
    "bare": "https://hunterA@h",
    "query": "https://h/?key=hunterB",
    "session": "Cookie: a=b; c=hunter",
    "password.primary": "hunterC",
    "url.like.password": "hunter://D",
    "pem": "-----BEGIN EC PRIVATE KEY-----\nhunterE\n-----END EC PRIVATE KEY-----",
    "pgp": "-----BEGIN PGP PRIVATE KEY BLOCK-----\nComment: a-b\n\nhunterF",
    "snowflake": "jdbc:snowflake://h?private_key_base64=hunterG",
}
PUBLIC = {
    "name": "mongo",
    "connector.class": "Mongo",
    "key.converter": "Json",
    "jdbc": "jdbc:sqlserver://db:1433;user=a",
    "other.password": "${file:/a:b}",
    "transforms.mask.replacement": MASK,
    "oauth.token.url": "https://id/a@b",
}
CONFIG = {**SECRETS, **PUBLIC}
TRACE = "Exception: hunter0, hunter1%20%26, hunter3;@x, hunter5\nCaused by: no route to https://u:hunter9@host"
REBALANCE = 409, {"error_code": 409, "message": "stale configuration"}


class Handler(http.server.BaseHTTPRequestHandler):
    def respond(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.requests.append((self.command, self.headers["Authorization"], body and json.loads(body)))
        route = self.server.routes.get(
            f"{self.command} {self.path}", (404, {"error_code": 404, "message": "not found"})
        )
        status, reply = route() if callable(route) else route
        with contextlib.suppress(OSError):
            self.send_response(status)
            self.end_headers()
            self.wfile.write(reply if isinstance(reply, bytes) else json.dumps(reply).encode())

    do_GET = do_PUT = do_POST = do_PATCH = do_DELETE = respond


@pytest.fixture(scope="module")
def broker(unstarted_broker):
    return unstarted_broker.enable_acls().start()


@pytest.fixture(scope="module")
def server():
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture(scope="module")
def service(new_service, server):
    service = new_service(
        "--connect-url",
        f"http://127.0.0.1:{server.server_port}",
        "--connect-secret",
        "connect",
        "--connect-inline-secrets",
    )
    (service.secrets / "connect").write_text("a:b\n")
    return service.start()


@pytest.fixture(autouse=True)
def routes(server):
    info = {"name": "mongo", "config": CONFIG, "tasks": [], "type": "source"}
    status = {
        "connector": {"state": "RUNNING", "worker_id": "w"},
        "tasks": [
            {"id": 0, "state": "RUNNING", "worker_id": "w"},
            {"id": 1, "state": "FAILED", "worker_id": "w", "trace": TRACE},
        ],
    }
    bodies = {
        "GET /connectors": ["mongo"],
        "GET /connectors?expand=info&expand=status": {"mongo": {"info": info, "status": status}},
        "GET /connectors/mongo": info,
        "GET /connectors/mongo/config": CONFIG,
        "PUT /connectors/mongo/config": info,
        "PATCH /connectors/mongo/config": info,
        "GET /connectors/mongo/status": status,
        "GET /connectors/mongo/tasks": [{"config": {**CONFIG, "derived": "hunter0"}}],
        "GET /connectors/mongo/offsets": {"offsets": [{"partition": {"ns": CONFIG["connection.uri"]}}]},
        "GET /connector-plugins?connectorsOnly=true": [{"class": "Mongo", "type": "source"}],
        "GET /connector-plugins/Mongo/config": [{"name": "pin", "type": "PASSWORD", "required": True}],
        "PUT /connector-plugins/Mongo/config/validate": {
            "error_count": 0,
            "configs": [{"value": {"name": key, "value": value, "errors": [TRACE]}} for key, value in CONFIG.items()],
        },
    }
    server.requests, server.routes = [], {key: (200, body) for key, body in bodies.items()}
    return server.routes


@pytest.fixture
def call(service):
    return lambda *request: service.request(*request, user=service.root)


def test_only_administrators_reach_only_the_public_api(broker, service, server, call):
    reader = broker.user("reader", "topic:*=read", "cluster=describe")
    for method, path in (it.split() for it in server.routes):
        service.request(method, path, user=reader).rejected(403, "Alter on the cluster")
    call("POST", "/connectors/mongo/tasks", []).rejected(405)
    call("PUT", "/connectors/mongo/fence").rejected(404)
    call("GET", "/connectors/..%2Fadmin%2Floggers").rejected(400)
    assert server.requests == []
    assert call("GET", "/connectors").ok() == ["mongo"]
    assert server.requests == [("GET", "Basic YTpi", b"")]


def test_no_response_has_a_secret(routes, call):
    for method, path in (it.split() for it in [*routes, "GET /connectors?expand=status"]):
        assert "hunter" not in str(call(method, path, None if method == "GET" else CONFIG).ok()), path
    shown = call("GET", "/connectors/mongo/config").ok()
    assert PUBLIC.items() <= shown.items() and shown["connection.uri"] == f"mongodb://app:{MASK}@db:1/?w=1"
    routes["POST /connectors"] = 400, {"error_code": 400, "message": "bad pin hunter0"}
    call("POST", "/connectors", {"name": "new", "config": {**CONFIG, "name": "new"}}).rejected(400, f"bad pin {MASK}")
    routes["GET /connector-plugins/Mongo/config"] = 500, {"error_code": 500, "message": "broken"}
    assert call("GET", "/connectors/mongo/config").ok()["pin"] == MASK
    routes["GET /connectors/mongo/config"] = 200, {**CONFIG, **{f"{it}.password": f"p{it}" for it in range(300)}}
    assert call("GET", "/connectors/mongo/status").ok()["tasks"][1]["trace"] == MASK


@pytest.mark.slow
def test_new_inline_secrets_are_rejected_by_default(start_service, server):
    strict = start_service("--connect-url", f"http://127.0.0.1:{server.server_port}")

    def call(*request):
        return strict.request(*request, user=strict.root)

    for key, value in {**SECRETS, "mixed": "mongodb://${file:/a:user}:hunter@${file:/a:host}"}.items():
        config = {"connector.class": "Mongo", key: value}
        for request in [
            ("POST", "/connectors", {"name": "new", "config": config}),
            ("PUT", "/connectors/new/config", config),
            ("POST", "/connectors/new/diff", config),
        ]:
            (response := call(*request)).rejected(400, f"secret in {key} in its config topic: write ${{file:")
            assert b"hunter" not in response.body
    call("PATCH", "/connectors/mongo/config", {"pin": "new"}).rejected(400, "config topic")
    for value in "wss://h/new", "HTTPS://h/new", "new gs://b":
        call("PUT", "/connectors/new/config", {"connector.class": "Mongo", "pin": value}).rejected(400, "config topic")
    server.routes["GET /connector-plugins/Broken/config"] = 500, {"error_code": 500, "message": "broken"}
    call("PUT", "/connectors/new/config", {"connector.class": "Broken", "pin": "new"}).rejected(502, "are passwords")
    assert {it[0] for it in server.requests} == {"GET"}
    call("PATCH", "/connectors/mongo/config", {"tasks.max": "2"}).ok()
    provided = {
        "uri": "mongodb://${file:/a:u}:${file:/a:p}@db:1",
        "sasl.jaas.config": 'Plain required password="${env:P}";',
        "headers": "Authorization: Bearer ${env:T}",
    }
    call(
        "PUT",
        "/connectors/mongo/config",
        {**PUBLIC, **provided, "pin": "mongodb://db:1", "credentials.path": "/a", "password": ""},
    ).ok()


def test_unsafe_settings_are_refused(broker, service):
    start = [
        "services",
        "--services",
        "analytics",
        "-b",
        broker.bootstrap,
        "--analytics-secrets-dir",
        service.secrets,
        "--connect-url",
    ]
    broker.cli.run(
        *start,
        "http://connect.example",
        "--connect-secret",
        "connect",
        status=1,
        says="requires a connect-url with https",
    )
    broker.cli.run(
        *start, "http://localhost", "--connect-ca", "ca.pem", status=1, says="requires a connect-url with https"
    )
    broker.cli.run(*start, "http://a:b@localhost", status=1, says="without credentials")


@pytest.mark.parametrize("method", ["PUT", "PATCH"])
def test_mask_never_replaces_a_secret(server, call, method):
    shown = call("GET", "/connectors/mongo/config").ok()
    call(method, "/connectors/mongo/config", {**shown, "pin": "new"}).ok()
    call(method, "/connectors/mongo/config", {**shown, "connection.uri": f"mongodb://app:{MASK}@elsewhere"}).rejected(
        400, "send the real value"
    )
    call("PUT", "/connectors/copy/config", {**shown, "name": "copy"}).rejected(400, "send the real value")
    assert [it[2] for it in server.requests if it[0] != "GET"] == [{**CONFIG, "pin": "new"}]


def test_stored_secret_goes_to_no_other_destination(server, call):
    shown, path = call("GET", "/connectors/mongo/config").ok(), "/connectors/mongo/config"
    for change in ({"host": "evil"}, {"connector.class": "Other"}, {"jdbc": "evil"}, {"target": "https://evil"}):
        config = shown | change
        for request in [
            ("PUT", f"/connector-plugins/{config['connector.class']}/config/validate", config),
            ("PUT", path, config),
            ("PATCH", path, config),
            ("PATCH", path, change),
        ]:
            call(*request).rejected(400, "may send secrets elsewhere")
    call("PATCH", path, {"jdbc": None}).rejected(400, "may send secrets elsewhere")
    allowed = [{"tasks.max": "2"}, {**SECRETS, "host": "new"}]
    for change in allowed:
        call("PATCH", path, change).ok()
    assert [it[2] for it in server.requests if it[0] != "GET"] == allowed


def test_commands_report_a_failed_task_and_compare_secrets(broker, service):
    cli, file = broker.cli, broker.work / "cluster.yaml"
    flags = ["--analytics-url", service.url, "-F", broker.properties(service.root), "-b", broker.sasl_bootstrap]
    [row] = cli.rows("connectors", "list", *flags)
    assert (row["state"], row["error"]) == ("failed", f"no route to https://u:{MASK}@host")
    for text in (cli.text("apply", "export", *flags), json.dumps({"connectors": {"mongo": CONFIG}})):
        file.write_text(text)
        assert "mongo" in text and cli.text("apply", "-f", file, "--diff", *flags) == ""
    file.write_text(text.replace("hunter0", "rotated"))
    assert (
        cli.text("apply", "-f", file, "--diff", *flags, status=4) == f"~ connector mongo\n    pin: {MASK} -> {MASK}\n"
    )


def test_rebalance_is_retried_but_a_taken_name_is_not(server, routes, call):
    routes["PUT /connectors/mongo/pause"] = [(202, b""), REBALANCE, REBALANCE].pop
    call("PUT", "/connectors/mongo/pause").ok(202)
    routes["POST /connectors"] = 409, {"error_code": 409, "message": "Connector mongo already exists"}
    call("POST", "/connectors", {"name": "mongo", "config": CONFIG}).rejected(409, "already exists")
    routes["DELETE /connectors/mongo"] = REBALANCE
    call("DELETE", "/connectors/mongo").rejected(409, "stale")
    assert [it[0] for it in server.requests if it[0] != "GET"] == ["PUT"] * 3 + ["POST"] + ["DELETE"] * 9


def test_broken_response_is_no_partial_list(routes, call):
    for reply, says in [
        ((200, ["x" * 2**23]), "larger"),
        ((200, b"<html>"), "not JSON"),
        ((200, {}), "does not follow"),
        ((404, b"<html>"), "404"),
        ((302, b""), "302"),
        ((401, b""), "--connect-secret"),
    ]:
        routes["GET /connectors"] = reply
        call("GET", "/connectors").rejected(502, says)


def test_hanging_cluster_holds_up_nothing_else(broker, service, server, routes, call, cleanup):
    connector, released = Connector(service.url, cleanup, user=service.root), threading.Event()
    cleanup.callback(released.set)
    connector.create(parquet_sink(broker, broker.topic())).ok(201)
    other = broker.user("operator", "cluster=alter")
    routes["GET /connectors"] = lambda: released.wait() and (200, [])
    server.requests.clear()
    with ThreadPoolExecutor(10) as pool:
        lists = [pool.submit(call, "GET", "/connectors") for _ in range(10)]
        wait_until("the user's share is in use", lambda: len(server.requests) == 4)
        service.request("GET", "/connectors/mongo", user=other).ok()
        connector("PUT", "/pause").ok(202)
        assert call("GET", "/connectors?builtInOnly=true").ok() == [connector.name]
    assert sorted(it.result().status for it in lists) == [502] * 4 + [503] * 6


def test_name_belongs_to_one_connector(broker, service, routes, call, cleanup):
    connector, config = Connector(service.url, cleanup, user=service.root), parquet_sink(broker, broker.topic())
    call("POST", "/connectors", {"name": "mongo", "config": config}).rejected(409, "already exists")
    connector.create(config).ok(201)
    for method in ("PUT", "PATCH"):
        call(method, "/connectors/mongo/config", config).rejected(400, "another class")
        connector(method, "/config", {"connector.class": "Mongo"}).rejected(400, "another class")
    routes["GET /connectors"] = 200, [connector.name]
    call("GET", "/connectors").rejected(409, "two connectors")


def test_console_manages_both_kinds(broker, service, server, routes, call):
    visitor = sign_in(service, service.root)
    visitor.change("create-connector", name="lake", config=json.dumps(parquet_sink(broker, broker.topic())))
    visitor.change("stop-connector", name="lake")
    page = visitor.get("/connectors")
    assert all(it in page for it in (">stopped<", ">failed<", ">Mongo<", ">tailwater.IcebergSink<"))
    assert "table.include.list" in visitor.get("/connector-class?name=tailwater.MySqlSource")
    assert (
        "--console-messages" in (page := visitor.get("/connector?name=mongo"))
        and "no route" not in page
        and "hunter" not in page
    )
    visitor.change(
        "edit-connector",
        name="mongo",
        config=json.dumps({**call("GET", "/connectors/mongo/config").ok(), "pin": "hunter10"}),
    )
    assert server.requests[-1][2] == {**CONFIG, "pin": "hunter10"} and "hunter" not in service.log.read_text()
    routes["GET /connectors?expand=info&expand=status"] = 503, b""
    assert "Only built-in connectors" in (page := visitor.get("/connectors")) and ">lake<" in page
    visitor.change("delete-connector", name="lake")
