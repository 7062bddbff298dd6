"""TLS, authentication, ACLs and the audit log of the gRPC and GraphQL gateways."""

import asyncio
import json
import queue
import subprocess

import gql
import pytest

from system.gateways.api_clients import (
    CURRENT,
    LEGACY,
    Graphql,
    Grpc,
    basic,
    graphql_fails,
    grpc_fails,
    grpcurl,
    metric,
)
from system.harness.services import SupervisedServices
from system.harness.web import request


@pytest.fixture(scope="module")
def services(unstarted_broker):
    unstarted_broker.node.flags += ["--audit-log", unstarted_broker.work / "audit.log"]
    return SupervisedServices(unstarted_broker.enable_secure_mode(), ["grpc", "graphql"]).start()


@pytest.fixture(scope="module")
def owner(services):
    user = services.broker.user("owner", "topic:*=all", "cluster=describe")
    Grpc(services, user)("CreateTopic", name="orders", partitions=1)
    Graphql(services, user)('mutation { createTopic(name: "secrets") }')
    return user


def test_grpc_needs_credentials_except_for_health(services, owner):
    for user in (None, "owner:wrong"):
        with grpc_fails("UNAUTHENTICATED"):
            Grpc(services, user)("ListTopics")
    call = Grpc(services, owner)
    call("ListTopics")
    call.metadata = None
    with grpc_fails("UNAUTHENTICATED"):
        call("ListTopics")
    assert '"SERVING"' in grpcurl(
        "-cacert",
        services.ca,
        "-reflect-header",
        f"authorization: {basic(owner)}",
        call.address,
        "grpc.health.v1.Health/Check",
    )
    metrics = subprocess.check_output(
        ["curl", "-sSf", "--http2", "--cacert", services.ca, "-u", owner, f"{services.urls['grpc']}/metrics"], text=True
    )
    assert 'tailwater_grpc_calls_total{method="ListTopics",code="Unauthenticated"} 3' in metrics


def test_graphql_needs_credentials(services, owner):
    anonymous, credentials = Graphql(services), {"authorization": basic(owner)}
    anonymous.post("{ __typename }").ok(401)
    for method, headers, status in [
        ("GET", {}, 401),
        ("GET", {"Upgrade": "x"}, 400),
        ("POST", {"Upgrade": "websocket"}, 401),
    ]:
        request(method, anonymous.url + "?query=%7B__typename%7D", headers=headers, ca=services.ca).ok(status)
    for protocol, payload in [(CURRENT, None), (LEGACY, {"authorization": basic("owner:wrong")})]:
        with anonymous.socket(protocol, initializes=False) as socket:
            socket.send("connection_init", payload=payload)
            assert socket.close_code() == 4403
        assert {"name": "orders"} in asyncio.run(
            Graphql(services, owner).websocket_client(protocol).execute_async(gql.gql("{ topics { name } }"))
        )["topics"]
    for headers, payload in [(credentials, None), (None, {"headers": credentials})]:
        with anonymous.socket(initializes=False, additional_headers=headers) as socket:
            socket.initialize(payload)


def test_acls_decide_and_are_audited(services, owner):
    reader = services.broker.user("reader", "topic:orders=read")
    call, api = Grpc(services, reader), Graphql(services, reader)
    assert [each.name for each in call("ListTopics").topics] == ["orders"] and call(
        "DescribeTopic", name="orders"
    ).configs_denied
    assert api("{ topics { name configs { name } } }") == {"topics": [{"name": "orders", "configs": None}]}
    for denied in (
        lambda: call.produce("orders", b""),
        lambda: call("Read", topic="secrets"),
        lambda: next(call("Subscribe", topic="secrets")),
        lambda: call("DeleteTopic", name="orders"),
    ):
        with grpc_fails("PERMISSION_DENIED"):
            denied()
    for query in (
        'mutation { produce(topic: "orders", records: [{}]) { offset } }',
        '{ records(topic: "secrets") { endOffset } }',
        '{ group(id: "g") { id } }',
    ):
        with graphql_fails("FORBIDDEN"):
            api(query)

    def audited():
        entries = map(json.loads, (services.broker.work / "audit.log.services").read_text().split("\n")[:-1])
        return {
            (each["api"]["service"]["name"], each["message"], each["api"]["operation"])
            for each in entries
            if "api" in each
        }

    expected = {
        (name, *entry)
        for name in services.urls
        for entry in [("change", "Create"), ("denial", "Write"), ("denial", "Read")]
    }
    services.broker.wait("the audit log has all", lambda: audited() >= expected)


def test_listed_subscribers_end_when_their_acl_is_revoked(services, owner):
    user = services.broker.user("follower", "topic:orders=read")
    stream = Grpc(services, user)("Subscribe", topic="orders")
    with Graphql(services, user).socket() as socket:
        socket.subscribe(topic="orders")
        assert socket.event()["position"] == next(stream).position
        Grpc(services, owner).produce("orders", b"a")
        assert socket.event()["record"]["value"]["text"] == next(stream).record.value.decode() == "a"
        for url in services.urls.values():
            assert [
                each["records_out"]
                for each in request("GET", f"{url}/clients?search=follower", user=owner, ca=services.ca).ok()["clients"]
            ] == [1]
        assert metric(services, "grpc", "records_in_total", owner) == 1
        services.broker.cli.run("acls", "deny", "follower", "read", "topic:orders", *services.broker.admin_flags)
        assert socket.error_code() == "FORBIDDEN"
    with grpc_fails("PERMISSION_DENIED"):
        next(stream)


@pytest.mark.slow
def test_changed_password_ends_streams(services, owner, cleanup):
    user, requests = services.broker.user("leaver", "topic:*=read,write"), queue.Queue()
    cleanup.callback(requests.put, None)
    requests.put(("secrets", b""))
    streams = [
        Grpc(services, user)("Subscribe", topic="orders"),
        Grpc(services, user).produce_stream(iter(requests.get, None)),
    ]
    for stream in streams:
        next(stream)
    with Graphql(services, user).socket() as socket:
        services.broker.user("leaver")
        assert socket.close_code() == 4403
    for stream in streams:
        with grpc_fails("UNAUTHENTICATED"):
            next(stream)
