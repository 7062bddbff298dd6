"""The permissions and secrets of pipelines, and their pages in the console."""

import pytest

from system.analytics.console import sign_in
from system.analytics.pipelines import WebServer, written
from system.analytics.service import self_signed
from system.harness.deployment import unique

GENERATOR = {"generator": {"value": "{{i}}", "count": 1}}


@pytest.fixture(scope="module")
def broker(unstarted_broker):
    return unstarted_broker.enable_acls().start()


def test_pipeline_has_its_owners_permissions(broker, cli, pipelines, cleanup):
    topic, name, server = broker.topic(), unique("own"), WebServer(cleanup)
    state = f"_tailwater-state-{name}..*"
    owner = broker.user(
        name,
        f"topic:{topic}=read",
        f"topic:{state}=create,read,write,delete,describe-configs",
        f"transactional-id:{state}=write",
    )
    local, database = {"source": {"topics": [topic]}, "output": {"topic": "out"}}, "postgres://u@127.0.0.1:1/d"
    for source in (
        {"file": {"path": "/etc/passwd"}},
        {"http": {"url": server.url}},
        {"mqtt": {"url": "mqtt://h", "filters": ["#"]}},
        {"database": {"postgres": database, "tables": ["s.t"]}},
    ):
        pipelines.post(name, owner, **local | {"source": source}).rejected(40301, "Alter on the cluster")
    for output in (
        {"webhook": {"url": server.url}},
        {"lake": {"delta": "/x"}},
        {"mqtt": {"url": "mqtt://h"}},
        {"kafka": {"bootstrap": "127.0.0.1:1", "topic": "t"}},
        {"postgres": {"url": database, "table": "s.t"}},
    ):
        pipelines.post(name, owner, **local | {"output": output}).rejected(40301, "Alter on the cluster")
    pipelines.post(name, owner, **local).rejected(40301, "Write on topic out")
    pipelines.post(name, owner, **local | {"source": {"topics": [broker.topic()]}}).rejected(40301, "Read on topic")
    cli.run("acls", "allow", name, "alter", "cluster")
    broker.wait(
        "the ACL applies",
        lambda: pipelines.post(name, owner, **local | {"output": {"webhook": {"url": server.url}}}).status == 201,
    )
    broker.produce(topic, ["allowed"])
    written(pipelines, name, 1)
    cli.run("acls", "deny", name, "read", f"topic:{topic}")
    pipelines.wait_for_state(name, "retrying", "AUTHORIZATION_FAILED")


def test_secrets_reach_only_their_servers(broker, service, pipelines, cleanup, tmp_path):
    server, topic = WebServer(cleanup, lambda it: (401, it.headers.as_bytes())), broker.topic()
    (service.secrets / "url").write_text(f"{server.url}/hunter2")
    (service.secrets / "headers").write_text("Authorization: Bearer hunter2\n")
    name = pipelines.create(source=GENERATOR, output={"webhook": {"url_secret": "url", "headers_secret": "headers"}})
    pipelines.wait_for_state(name, "retrying", "401")
    assert (server.requests[0].path, server.requests[0].headers["Authorization"]) == ("/hook/hunter2", "Bearer hunter2")
    (tmp_path / "link").symlink_to(service.secrets / "url")
    pipelines.wait_for_state(
        pipelines.create(source={"file": {"path": f"{tmp_path}/link"}}, output={"topic": topic}),
        "retrying",
        "may not read",
    )
    visitor = sign_in(service, service.root)
    shown = [
        visitor.get("/pipelines"),
        visitor.get(f"/pipeline?name={name}"),
        pipelines.request("GET", "").body.decode(),
    ]
    assert all(name in it for it in shown)
    for says, settings in [
        ("may not read", {"source": {"file": {"path": "/proc/self/environ"}}}),
        ("--analytics-source-dirs", {"source": {"file": {"path": "/etc/passwd"}}}),
        ("https://", {"output": {"webhook": {"url": "http://192.0.2.1", "headers_secret": "headers"}}}),
        ("contains a credential", {"output": {"webhook": {"url": "https://localhost/?token=hunter2"}}}),
        ("contains a credential", {"source": {"http": {"url": "https://localhost/?api_key=hunter2"}}}),
        ("without credentials", {"output": {"webhook": {"url": "https://hunter2@localhost"}}}),
        ("contains a credential", {"output": {"webhook": {"url": "https://u:hunter2@localhost"}}}),
        (
            "must not have a password",
            {"output": {"postgres": {"url": "postgres://u:hunter2@localhost/d", "table": "s.t"}}},
        ),
        ("from 1 to 60000", {"source": {"http": {"url": server.url, "timeout_ms": 60001}}}),
        ("step 2", {"steps": [{"jq": "."}, {"jq": "("}]}),
        ("at most 8", {"steps": [{"jq": "."}] * 9}),
    ]:
        shown.append(pipelines.post(**{"source": GENERATOR, "output": {"topic": topic}} | settings).json["message"])
        assert says in shown[-1]
    assert "hunter2" not in str(
        [shown, service.log.read_text(), [it.value() for it in broker.consume("_tailwater_jobs")]]
    )


@pytest.mark.slow
def test_secret_urls_reach_only_a_verified_https_server(broker, service, pipelines, cleanup, tmp_path):
    server = WebServer(cleanup, lambda _: (200, b'{"next": 1}'), identity := self_signed(tmp_path))
    for name, text in {
        "ca": identity[0].read_text(),
        "hook": f"{server.url}?token=hunter2",
        "pages": f"{server.url}?token=hunter2&after={{cursor}}",
        "misnamed": server.url.replace("127.0.0.1", "localhost"),
    }.items():
        (service.secrets / name).write_text(text)
    for wrong in {"url_secret": "hook"}, {"url_secret": "misnamed", "ca_secret": "ca"}:
        for ends in (
            {"source": GENERATOR, "output": {"webhook": wrong}},
            {"source": {"http": wrong}, "output": {"topic": broker.topic()}},
        ):
            pipelines.wait_for_state(pipelines.create(**ends), "retrying", "certificate")
    assert not server.requests
    written(
        pipelines,
        pipelines.create(
            source={"http": {"url_secret": "pages", "cursor": "/next", "ca_secret": "ca"}},
            output={"webhook": {"url_secret": "hook", "ca_secret": "ca"}},
        ),
        1,
    )
    assert [(it.path, it.body) for it in server.requests[:2]] == [
        ("/hook?token=hunter2&after=", b""),
        ("/hook?token=hunter2", b'{"next": 1}'),
    ]
    assert "hunter2" not in str(
        [
            pipelines.request("GET", "").body,
            service.log.read_text(),
            [it.value() for it in broker.consume("_tailwater_jobs")],
        ]
    )


def test_output_logs_in_to_another_cluster(broker, service, pipelines):
    topic = broker.topic()
    broker.properties(
        broker.user(unique("remote"), f"topic:{topic}=write", "transactional-id:tailwater-pipeline-*=write"),
        service.secrets / "remote",
    )
    written(
        pipelines,
        pipelines.create(
            source=GENERATOR,
            output={"kafka": {"bootstrap": broker.sasl_bootstrap, "topic": topic, "config_secret": "remote"}},
        ),
        1,
    )
    assert [it.value() for it in broker.consume(topic)] == [b"0"]


@pytest.mark.slow
def test_target_of_a_linked_secret_is_not_read(broker, service, pipelines, tmp_path):
    (tmp_path / "key").write_text("hunter2\n")
    (service.secrets / "linked").symlink_to(tmp_path / "key")
    pipelines.wait_for_state(
        pipelines.create(source={"file": {"path": f"{tmp_path}/*"}}, output={"topic": broker.topic()}),
        "retrying",
        "may not read",
    )


@pytest.mark.slow
def test_pipeline_runs_only_while_its_owner_has_alter(broker, cli, pipelines, tmp_path):
    topic, name, path = broker.topic(), unique("own"), tmp_path / "log"
    owner = broker.user(name, "topic:*=all", "transactional-id:*=all", "cluster=alter")
    path.write_text("1\n")
    pipelines.post(name, owner, source={"file": {"path": str(path)}}, output={"topic": topic}).ok(201)
    written(pipelines, name, 1)
    cli.run("acls", "deny", name, "alter", "cluster")
    pipelines.wait_for_state(name, "retrying", "Alter on the cluster")
    with path.open("a") as file:
        file.write("2\n")
    written(pipelines, pipelines.create(source={"file": {"path": str(path)}}, output={"topic": broker.topic()}), 2)
    assert len(broker.consume(topic)) == 1
    cli.run("acls", "remove", name, "alter", "cluster", "-y")
    cli.run("acls", "allow", name, "alter", "cluster")
    written(pipelines, name, 2)
    pipelines.wait(name, lambda status: status["state"] == "running")
    assert [it.value() for it in broker.consume(topic)] == [b"1", b"2"]
