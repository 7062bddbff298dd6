"""Authentication, ACLs, TLS and the audit log of the services."""
import json
import os
from unittest import mock

import rest_proxy
import served
from registry_cases import caller, record
from waiting import wait_until


def callers_have_only_their_own_permissions(stack):
    users = {
        "owner": stack.user("owner", "topic:orders=all", "topic:_http_idempotency.owner=all", "transactional-id:_http_idempotency.owner.*=write"),
        "reader": stack.user("reader", "topic:orders=read"),
        "other": stack.user("other", "topic:other=all"),
        "wrong": "owner:wrong",
        "anonymous": None,
    }
    registry = {name: caller(stack.registry, user=user, ca=stack.ca) for name, user in users.items()}
    api = {name: caller(stack.api, user=user, ca=stack.ca) for name, user in users.items()}
    for name in ("wrong", "anonymous"):
        registry[name]("GET", "/subjects").rejected(40101)
        api[name]("GET", "/v1/topics").rejected(40101)
        api[name]("GET", "/metrics").rejected(40101)
    schema_id = registry["owner"]("POST", "/subjects/orders-value/versions", record("secret")).ok()["id"]
    assert registry["reader"]("GET", "/subjects").ok() == ["orders-value"] and registry["other"]("GET", "/subjects").ok() == []
    registry["reader"]("GET", f"/schemas/ids/{schema_id}").ok()
    borrowing = {"schema": '["null","Order"]', "references": [{"name": "Order", "subject": "orders-value", "version": 1}]}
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
    caller(stack.api, user=users["owner"], ca=stack.ca, headers={"Idempotency-Key": "k"})("POST", "/v1/topics/orders/records", 2).ok()
    assert api["reader"]("GET", "/v1/topics/orders/records?limit=1").ok()["records"][0]["value"] == {"secret": 1}
    api["reader"]("POST", "/v1/topics/orders/records", 1).rejected(40301)
    for path in ("orders/records", "_schemas/records", "orders"):
        api["other"]("GET", f"/v1/topics/{path}").rejected(40301)
    assert b'tailwater_registry_' in registry["reader"]("GET", "/metrics").body
    as_reader = ["-F", stack.properties(users["reader"]), "--registry-url", stack.registry]
    assert stack.cli.text("consume", "orders", "-n", 1, *as_reader) == '{"secret":1}\n'
    stack.cli.run("schemas", "delete", "orders-value", *as_reader, status=1, says="40301")

    def audited():
        entries = map(json.loads, (stack.work / "audit.log.services").read_text().split("\n")[:-1])
        return {(each["message"], each.get("actor", each).get("user", {}).get("name", "").removeprefix("User:")) for each in entries}

    wait_until("the audit log has all", lambda: audited() >= {("change", "owner"), ("denial", "reader"), ("failed authentication", "owner")})


def choosing_an_id_needs_a_cluster_permission(stack):
    writer = caller(stack.registry, user=stack.user("writer", "topic:imported=all"), ca=stack.ca)
    importer = caller(stack.registry, user=stack.user("importer", "topic:imported=all", "cluster=describe,alter-configs"), ca=stack.ca)
    writer("PUT", "/mode/imported", {"mode": "IMPORT"}).rejected(40301)
    importer("PUT", "/mode/imported", {"mode": "IMPORT"}).ok()
    writer("POST", "/subjects/imported/versions", {**record("a"), "id": 2**31 - 1}).rejected(40301)
    assert importer("POST", "/subjects/imported/versions", {**record("a"), "id": 1000}).ok()["id"] == 1000


def consumer_instances_end_with_their_login(stack):
    owner, stranger = stack.user("proxy-owner", "topic:rest*=all", "group:*=all"), stack.user("stranger")
    with mock.patch.dict(os.environ, SSL_CERT_FILE=str(stack.ca)):
        rest_proxy.check_authorization(stack.api, owner, stranger, lambda: stack.cli.run("users", "remove", "proxy-owner", "--execute", *stack.admin))


def idempotency_keys_outlive_a_login(stack):
    markers = ["topic:_http_idempotency.retrier=all", "transactional-id:_http_idempotency.retrier.*=write"]
    old = stack.user("retrier", "topic:retried=all", "topic:read-only=read,create", *markers)

    def call(user, method, topic):
        send = caller(stack.api, user=user, ca=stack.ca, headers={"Idempotency-Key": "k"})
        return send(method, f"/v1/topics/{topic}/records", 1 if method == "POST" else None)

    written = call(old, "POST", "retried").ok()
    new = stack.user("retrier")
    replayed = call(new, "POST", "retried")
    assert replayed.ok() == written and replayed.headers["Idempotency-Replayed"] == "true"
    # The denial leaves a writer without a connection. It must not keep using the login that is revoked next.
    call(new, "POST", "read-only").rejected(40301)
    stack.cli.run("users", "remove", "retrier", "--execute", *stack.admin)
    wait_until("the login is revoked", lambda: call(new, "GET", "retried").status == 401)
    stack.cli.run("users", "add", "retrier", *stack.admin, stdin=new.split(":")[1].encode())
    wait_until("the user is accepted again", lambda: call(new, "GET", "retried").status == 200)
    call(new, "POST", "read-only").rejected(40301)


def unsafe_settings_are_refused(stack):
    def refused(says, *flags):
        served.refused(served.serve(stack.work / "refused", *flags), says)

    sasl = ["--listen", "SASL_PLAINTEXT://127.0.0.1:0"]
    refused("without signing in.*--services-allow-insecure", "--services", "registry", "--registry", "0.0.0.0:0")
    refused("passwords.*--services-tls-cert", *sasl, "--services", "http", "--http", "0.0.0.0:0")
    refused("--registry-client-config", *sasl, "--services", "registry")
    http = ["--services", "http", "--http", "127.0.0.1:0"]
    refused("unencrypted", *sasl, *http, "--services-registry-url", "http://registry.invalid")
    refused("--services-audit-log", *http, "--audit-log", "topic:audit")
    refused("http-origins", *http, "--http-origins", "https://app.example/path")


CASES = [callers_have_only_their_own_permissions, choosing_an_id_needs_a_cluster_permission, unsafe_settings_are_refused]
# Each waits for a cached login to be verified again.
REVOCATION = [consumer_instances_end_with_their_login, idempotency_keys_outlive_a_login]
