"""The section `users` of `apply`, and `apply` over HTTP."""

import json
from concurrent.futures import ThreadPoolExecutor, as_completed

import pytest

from system.harness.services import ServicesProcess, create_service_users
from system.harness.web import request

SCHEMA = {"type": "avro", "schema": '"string"'}


@pytest.fixture(scope="module")
def broker(unstarted_broker):
    unstarted_broker.environment.update(PASSWORD="hunter2")
    return unstarted_broker.enable_acls().start()


@pytest.fixture(scope="module")
def post(broker):
    services = ServicesProcess(broker, ["registry", "http"], *create_service_users(broker, ["registry"])).start()

    def post(file, query="", user=broker.root, **fields):
        body = {"file": file if isinstance(file, str) else json.dumps(file), **fields}
        response = request("POST", f"{services.urls['http']}/v1/apply?{query}", body, user=user)
        assert b"hunter" not in response.body
        return response

    return post


def apply(broker, text, *words, says="", **options):
    (file := broker.work / "cluster.yaml").write_text(text)
    out = broker.cli.text("apply", "-f", file, *words, says=rf"(?s)\A(?!.*hunter).*{says}", **options)
    assert "hunter" not in out
    return out


def login(broker, user):
    return ["-b", broker.sasl_bootstrap, "-F", broker.properties(user)]


def test_users_are_created_compared_and_pruned(broker):
    exported = broker.cli.text("apply", "export")
    (secret := broker.work / "bob.password").write_text("hunter3\n")
    file = "users: {alice: {password: 'env:PASSWORD'}, bob: {password: 'file:bob.password', iterations: 4096}}"
    assert "+ user alice" in apply(broker, file, says="applied 2 changes")
    assert apply(broker, file, "--diff", says="matches") == ""
    broker.cli.run("topics", "list", *login(broker, "alice:hunter2"))
    secret.write_text("hunter4\n")
    assert apply(broker, file) == "~ user bob\n    password: (changed)\n"
    broker.cli.run("topics", "list", *login(broker, "bob:hunter4"))
    assert "iterations: 4096 -> 5000" in apply(broker, file.replace("4096", "5000"), "--diff", status=4)

    assert "alice" not in exported and "  bob: {}\n" in (exported := broker.cli.text("apply", "export"))
    apply(broker, exported, "--prune", says="matches")
    without_bob = exported.replace("  bob: {}\n", "")
    apply(broker, without_bob, "--prune", status=1, says="--allow-destructive")
    assert apply(broker, without_bob, "--prune", "--allow-destructive") == "- user bob (destructive)\n"
    apply(broker, exported, status=1, says="user bob does not exist")


def test_prune_keeps_edge_sites_and_the_services_user(broker):
    exported = broker.cli.text("apply", "export")
    broker.user("tailwater-services")
    broker.cli.run("fleet", "enroll", "oslo", "--credentials", broker.work / "oslo.properties")
    assert apply(broker, exported, "--prune", says="matches") == ""


def test_literal_passwords_are_rejected_without_being_printed(broker):
    for entry in ("hunter2", "{password: hunter2}", "{password:hunter2}", "{password: 'command:echo hunter2'}"):
        apply(broker, f"users:\n  eve: {entry}", status=2, says="cluster.yaml:2: user eve")


def test_http_shows_a_diff_and_then_applies_it(broker, post):
    file = {
        "topics": {"orders": {"partitions": 2}},
        "schemas": {"orders-value": SCHEMA},
        "users": {"carol": {"password": "env:PASSWORD"}},
    }
    secrets = {"env:PASSWORD": "hunter5"}
    for query, status, outcomes in (
        ("diff=true", "differs", ["not_applied"] * 3),
        ("", "applied", ["applied"] * 3),
        ("", "in_sync", []),
    ):
        report = post(file, query, secrets=secrets).ok()
        assert (report["status"], [it["outcome"] for it in report["changes"]], report["warnings"]) == (
            status,
            outcomes,
            [],
        )
        assert ("+ topic orders\n    partitions: 2\n" in report["diff"]) == bool(outcomes)
    broker.cli.run("topics", "list", *login(broker, "carol:hunter5"))
    post("topics: {}", "prune=true").rejected(42201, "destructive")
    post("topics:\n  orders: {partitions: 1}").rejected(42201, "file:2: ")
    post("users: {}", "prune=true&allow_destructive=true").rejected(42201, "your own user")
    post("views: {}").rejected(40001, "analytics")
    # A misspelled or misplaced option must not turn a diff into a change.
    post("topics: {a: {}}", "dry_run=true").rejected(40001)
    post("topics: {a: {}}", diff=True).rejected(40001)


def test_http_callers_have_only_their_own_permissions(broker, post):
    reader, topic = (
        broker.user("reader", "cluster=describe", "topic:own=all", "topic:kept=describe"),
        broker.topic(name="kept"),
    )
    post("topics: {a: {}}", user=None).rejected(40101)
    users, secrets = {"users": {"root": {"password": "env:P"}}}, {"env:P": broker.root.split(":")[1]}
    for file in ({"topics": {"other": {}}}, {"schemas": {"other-value": SCHEMA}}, users):
        post(file, user=reader, secrets=secrets).rejected(40301)
    assert "cannot be compared" in post(users, "diff=true", reader, secrets=secrets).ok()["diff"]
    report = post("topics: {own: {}}", "prune=true&allow_destructive=true", reader).ok(403)
    assert [(it["resource"], it["outcome"]) for it in report["changes"]] == [
        ("topic own", "applied"),
        (f"topic {topic}", "failed"),
    ]


def test_remote_files_cannot_read_the_host(broker, post):
    (path := broker.work / "private").write_text("hunter2")
    for file, says in {
        "users: {eve: {password: 'env:PASSWORD'}}": "not read on this host",
        f"users: {{eve: {{password: 'file:{path}'}}}}": "not read on this host",
        f"schemas: {{a: {{type: avro, file: {path}}}}}": "other files",
        f"pipelines: {{a: {{steps: [{{wasm: {path}}}]}}}}": "other files",
        "sinks: {a: {topic: a, delta: lake}}": "absolute path",
    }.items():
        post(file).rejected(40001, says)
        apply(broker, file, "--untrusted", status=2, says=says)
    post({"brokers": {"default": {"ssl.truststore.location": str(path)}}}).rejected(42201, "names a file of the broker")


@pytest.mark.slow
def test_http_limits_memory_and_concurrent_requests(broker, post):
    post(f"a: &a {'x' * 1_000_000}\nb: [{'*a,' * 1000}]").rejected(41301)
    other = broker.user("other")
    post("topics: {}", user=other).ok()
    with ThreadPoolExecutor(3) as pool, broker.node.paused():
        requests = [pool.submit(post, "topics: {}") for _ in range(3)]
        next(as_completed(requests)).result().rejected(42901)
        post("malformed", user=other).rejected(40001)
