"""Authentication, ACLs, TLS and the audit log of the services."""

import contextlib
import json
import re

import pytest
from confluent_kafka import KafkaException, Producer

from system.harness.deployment import unique
from system.harness.waiting import wait_until
from system.services.rest_proxy import call, fails, partitions_of, send
from system.services.schemas import caller, record
from system.services.stack import Stack


@pytest.fixture(scope="module")
def stack(unstarted_broker):
    unstarted_broker.node.flags += ["--audit-log", unstarted_broker.work / "audit.log"]
    return Stack(unstarted_broker.enable_secure_mode())


def test_callers_have_only_their_own_permissions(stack):
    users = {
        "owner": stack.broker.user(
            "owner",
            "topic:orders=all",
            "topic:_tailwater_idempotency..by.owner=all",
            "transactional-id:_tailwater_idempotency..by.owner.*=write",
        ),
        "reader": stack.broker.user("reader", "topic:orders=read"),
        "other": stack.broker.user("other", "topic:other=all"),
        "wrong": "owner:wrong",
        "anonymous": None,
    }
    registry = {name: caller(stack.registry, user=user, ca=stack.broker.ca) for name, user in users.items()}
    api = {name: caller(stack.api, user=user, ca=stack.broker.ca) for name, user in users.items()}
    for name in ("wrong", "anonymous"):
        registry[name]("GET", "/subjects").rejected(40101)
        api[name]("GET", "/v1/topics").rejected(40101)
        api[name]("GET", "/metrics").rejected(40101)
    schema_id = registry["owner"]("POST", "/subjects/orders-value/versions", record("secret")).ok()["id"]
    assert (
        registry["reader"]("GET", "/subjects").ok() == ["orders-value"]
        and registry["other"]("GET", "/subjects").ok() == []
    )
    registry["reader"]("GET", f"/schemas/ids/{schema_id}").ok()
    borrowing = {
        "schema": '["null","Order"]',
        "references": [{"name": "Order", "subject": "orders-value", "version": 1}],
    }
    for name, method, path, body in [
        ("reader", "POST", "/subjects/orders-value/versions", record("secret", "b?")),
        ("reader", "DELETE", "/subjects/orders-value", None),
        ("reader", "PUT", "/config/orders-value", {"compatibility": "NONE"}),
        ("owner", "PUT", "/config", {"compatibility": "NONE"}),
        ("owner", "PUT", "/mode", {"mode": "READONLY"}),
        ("other", "GET", "/subjects/orders-value/versions/1", None),
        ("other", "GET", f"/schemas/ids/{schema_id}", None),
        ("other", "POST", "/compatibility/subjects/orders-value/versions?verbose=true", record("b")),
        ("other", "POST", "/subjects/other-value/versions", borrowing),
    ]:
        response = registry[name](method, path, body)
        assert response.status == 403 and b"secret" not in response.body, (name, method, path, response)
    api["owner"]("POST", "/v1/topics", {"name": "orders"}).ok(201)
    api["owner"]("POST", "/v1/topics/orders/records?schema=latest", {"secret": 1}).ok()
    caller(stack.api, user=users["owner"], ca=stack.broker.ca, headers={"Idempotency-Key": "k"})(
        "POST", "/v1/topics/orders/records", 2
    ).ok()
    assert api["reader"]("GET", "/v1/topics/orders/records?limit=1").ok()["records"][0]["value"] == {"secret": 1}
    api["reader"]("POST", "/v1/topics/orders/records", 1).rejected(40301)
    for path in ("orders/records", "_schemas/records", "orders"):
        api["other"]("GET", f"/v1/topics/{path}").rejected(40301)
    assert b"tailwater_registry_" in registry["reader"]("GET", "/metrics").body
    as_reader = ["-F", stack.broker.properties(users["reader"]), "--registry-url", stack.registry]
    assert stack.cli.text("consume", "orders", "-n", 1, *as_reader) == '{"secret":1}\n'
    stack.cli.run("schemas", "delete", "orders-value", *as_reader, status=1, says="40301")

    def audited():
        entries = map(json.loads, (stack.broker.work / "audit.log.services").read_text().split("\n")[:-1])
        return {
            (each["message"], each.get("actor", each).get("user", {}).get("name", "").removeprefix("User:"))
            for each in entries
        }

    wait_until(
        "the audit log has all",
        lambda: audited() >= {("change", "owner"), ("denial", "reader"), ("failed authentication", "owner")},
    )


def test_choosing_an_id_needs_a_cluster_permission(stack):
    writer = caller(stack.registry, user=stack.broker.user("writer", "topic:imported=all"), ca=stack.broker.ca)
    importer = caller(
        stack.registry,
        user=stack.broker.user("importer", "topic:imported=all", "cluster=describe,alter-configs"),
        ca=stack.broker.ca,
    )
    writer("PUT", "/mode/imported", {"mode": "IMPORT"}).rejected(40301)
    importer("PUT", "/mode/imported", {"mode": "IMPORT"}).ok()
    writer("POST", "/subjects/imported/versions", {**record("a"), "id": 2**31 - 1}).rejected(40301)
    assert importer("POST", "/subjects/imported/versions", {**record("a"), "id": 1000}).ok()["id"] == 1000


@pytest.mark.slow
def test_consumer_instance_of_a_newcomer_evicts_one_of_the_largest_holder(stack, monkeypatch, cleanup):
    def create(user):
        instance = call("POST", f"{stack.api}/consumers/evictions", {}, login=user)["base_uri"]
        cleanup.callback(lambda: send("DELETE", instance, login=user).getresponse().close())
        return instance

    monkeypatch.setenv("SSL_CERT_FILE", str(stack.broker.ca))
    modest, greedy, newcomer = (stack.broker.user(unique("user")) for _ in range(3))
    oldest = create(modest)
    in_use, unused, *_ = [create(greedy) for _ in range(479)]
    fails(429, "POST", f"{stack.api}/consumers/evictions", {}, login=greedy)
    call("GET", f"{in_use}/subscription", login=greedy)

    for _ in range(3):
        create(newcomer)
    fails(40403, "GET", f"{unused}/subscription", login=greedy)
    call("GET", f"{in_use}/subscription", login=greedy)
    call("GET", f"{oldest}/subscription", login=modest)


@pytest.mark.slow  # Waits until a cached login is verified again.
def test_consumer_instances_end_with_their_login(stack, monkeypatch):
    owner, stranger = stack.broker.user("proxy-owner", "topic:rest*=all", "group:*=all"), stack.broker.user("stranger")
    monkeypatch.setenv("SSL_CERT_FILE", str(stack.broker.ca))
    http_url = stack.api
    topic, group_url = unique("rest"), f"{http_url}/consumers/{unique('group')}"
    call("POST", f"{http_url}/v1/topics", {"name": topic}, status=201, content_type="application/json", login=owner)
    instance = call("POST", group_url, {"name": "a"}, login=owner)["base_uri"]
    call("POST", f"{instance}/subscription", {"topics": [topic]}, status=204, login=owner)
    for method, path in [("DELETE", ""), ("GET", "/records"), ("GET", "/subscription"), ("POST", "/offsets")]:
        fails(40403, method, instance + path, login=stranger)
        fails(40101, method, instance + path)
    assert call("GET", f"{http_url}/topics", login=stranger) == []
    fails(40301, "GET", f"{http_url}/topics/{topic}", login=stranger)
    fails(40301, "POST", f"{http_url}/topics/{topic}", {"records": [{}]}, login=stranger)
    assert call("POST", group_url, {"name": "a"}, login=stranger)["base_uri"] == instance
    fails(40301, "POST", f"{instance}/subscription", {"topics": [topic]}, login=stranger)
    fails(40301, "POST", f"{instance}/assignments", partitions_of(topic), login=stranger)
    call("DELETE", instance, status=204, login=stranger)
    assert call("GET", f"{instance}/subscription", login=owner) == {"topics": [topic]}
    stack.cli.run("users", "remove", "proxy-owner", "--execute", *stack.broker.admin_flags)

    def is_rejected():
        with contextlib.closing(send("GET", f"{instance}/records?timeout=5000", login=owner)) as connection:
            return connection.getresponse().status == 401

    wait_until("the login is revoked", is_rejected, seconds=120)


@pytest.mark.slow  # Waits until a cached login is verified again.
def test_idempotency_keys_outlive_a_login(stack):
    markers = [
        "topic:_tailwater_idempotency..by.retrier=all",
        "transactional-id:_tailwater_idempotency..by.retrier.*=write",
    ]
    old = stack.broker.user("retrier", "topic:retried=all", "topic:read-only=read,create", *markers)

    def call(user, method, topic):
        send = caller(stack.api, user=user, ca=stack.broker.ca, headers={"Idempotency-Key": "k"})
        return send(method, f"/v1/topics/{topic}/records", 1 if method == "POST" else None)

    written = call(old, "POST", "retried").ok()
    new = stack.broker.user("retrier")
    replayed = call(new, "POST", "retried")
    assert replayed.ok() == written and replayed.headers["Idempotency-Replayed"] == "true"
    # The denial leaves a writer without a connection. It must not keep using the login that is revoked next.
    call(new, "POST", "read-only").rejected(40301)
    stack.cli.run("users", "remove", "retrier", "--execute", *stack.broker.admin_flags)
    wait_until("the login is revoked", lambda: call(new, "GET", "retried").status == 401)
    stack.cli.run("users", "add", "retrier", *stack.broker.admin_flags, stdin=new.split(":")[1].encode())
    wait_until("the user is accepted again", lambda: call(new, "GET", "retried").status == 200)
    call(new, "POST", "read-only").rejected(40301)


@pytest.mark.parametrize(
    ("protocol", "flags", "says"),
    [
        ("PLAINTEXT", "--services registry --registry 0.0.0.0:0", "without signing in.*--services-allow-insecure"),
        ("SASL_PLAINTEXT", "--services http --http 0.0.0.0:0", "passwords.*--services-tls-cert"),
        ("SASL_PLAINTEXT", "--services registry", "--registry-client-config"),
        (
            "SASL_PLAINTEXT",
            "--services http --http 127.0.0.1:0 --services-registry-url http://registry.invalid",
            "unencrypted",
        ),
        ("PLAINTEXT", "--services http --http 127.0.0.1:0 --audit-log topic:_tailwater_audit", "--services-audit-log"),
        ("PLAINTEXT", "--audit-log topic:audit", "begins with _tailwater"),
        ("PLAINTEXT", "--services http --http 127.0.0.1:0 --http-origins https://app.example/path", "http-origins"),
    ],
)
def test_unsafe_settings_are_refused(cluster, protocol, flags, says):
    node = cluster.add(1, *flags.split())
    node.listeners = f"{protocol}://{node.address}"
    node.start()
    assert node.wait_for_exit() == 1
    assert re.search(says, node.log.read_text())


def test_wildcard_acl_cannot_forge_schemas(stack):
    writer = stack.broker.user("wildcard", "topic:*=all")
    api = caller(stack.api, user=writer, ca=stack.broker.ca)
    caller(stack.registry, user=writer, ca=stack.broker.ca)("POST", "/subjects/honest-value/versions", record("a")).ok()
    api("POST", "/v1/topics/_schemas/records?key=forged", {}).rejected(40301)
    api("DELETE", "/v1/topics/_schemas").rejected(40301)
    api("GET", "/v1/topics/_schemas/records").rejected(40301)


def test_wildcard_acl_covers_only_ones_own_idempotency_keys(stack):
    def api(name):
        user = stack.broker.user(name, "topic:*=all", "transactional-id:*=all")
        return caller(stack.api, user=user, ca=stack.broker.ca, headers={"Idempotency-Key": "k"})

    keyer, upgraded, markers = api("keyer"), api("upgraded"), "/v1/topics/_tailwater_idempotency..by.keyer"
    stack.cli.run("topics", "create", "keyed", *stack.broker.admin_flags)
    keyer("POST", "/v1/topics/keyed/records", 1).ok()
    assert keyer("GET", markers).ok()["internal"]
    upgraded("GET", f"{markers}/records").rejected(40301)
    upgraded("DELETE", markers).rejected(40301)


def test_wildcard_acl_cannot_fence_the_registry(stack):
    properties = stack.broker.properties(stack.broker.user("fencer", "transactional-id:*=all"))
    configs = {
        "bootstrap.servers": stack.broker.bootstrap,
        "log_level": 0,
        **dict(line.split("=", 1) for line in properties.read_text().splitlines()),
    }
    with pytest.raises(KafkaException, match="TRANSACTIONAL_ID_AUTHORIZATION_FAILED"):
        Producer({**configs, "transactional.id": "tailwater-registry-_schemas"}).init_transactions(60)


def test_delegation_tokens_share_their_owners_limits(stack):
    owner = stack.broker.user("delegator")

    def create_instance(user):
        send = caller(
            stack.api, user=user, ca=stack.broker.ca, headers={"Content-Type": "application/vnd.kafka.v2+json"}
        )
        return send("POST", "/consumers/limited", {})

    file = stack.broker.work / "token.properties"
    stack.cli.run("tokens", "create", "--to", file, "-F", stack.broker.properties(owner))
    as_token = ":".join(re.search('username="(.*?)" password="(.*?)"', file.read_text()).groups())
    create_instance(as_token).ok()
    assert [create_instance(owner).status for _ in range(480)] == [200] * 479 + [429]
    assert create_instance(as_token).status == 429


def test_apply_reaches_the_broker_and_the_registry_over_tls(stack):
    api = caller(stack.api, user=stack.broker.user("gitops", "topic:applied=all"), ca=stack.broker.ca)
    file = {"topics": {"applied": {}}, "schemas": {"applied-value": {"type": "avro", "schema": '"int"'}}}
    assert api("POST", "/v1/apply", {"file": json.dumps(file)}).ok()["message"] == "applied 2 changes"
    assert not any(
        it["required"] for it in api("GET", "/v1/openapi.json").ok()["paths"]["/v1/apply"]["post"]["parameters"]
    )
