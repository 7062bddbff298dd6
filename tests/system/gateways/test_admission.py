"""What all gateways share: readiness, ACLs with a host, and input before authentication."""

import contextlib
import socket
import threading
from types import SimpleNamespace

import grpc
import h2.events
import h2.settings
import proton
import pytest
import redis

from system.gateways import amqp_support
from system.gateways.api_clients import Graphql, Grpc, Http2, basic, framed, graphql_fails, grpc_fails, metric, pb
from system.gateways.mqtt_client import Client
from system.gateways.mqtt_gateway import NOT_AUTHORIZED, Gateway, closing_reason
from system.harness.cluster import Standalone
from system.harness.deployment import unique
from system.harness.services import GRANTS, ServicesProcess, create_service_users
from system.harness.web import authority, request

NAMES = ["mqtt", "amqp", "redis", "grpc", "graphql", "http"]
GATEWAY, NAMED, OTHER = "127.0.0.1", "127.0.0.2", "127.0.0.3"


@pytest.fixture(scope="module")
def broker(unstarted_broker):
    unstarted_broker.enable_acls().start().topic(name="messages")
    return unstarted_broker


@pytest.fixture(scope="module")
def services(broker):
    return ServicesProcess(broker, NAMES, *create_service_users(broker, NAMES)).start()


def seen_from(services, source):
    """Returns the services behind relays that connect from `source`, which most clients cannot choose."""

    def start(function, *arguments):
        threading.Thread(target=function, args=arguments, daemon=True).start()

    def copy(sender, receiver):
        with contextlib.suppress(OSError):
            while data := sender.recv(1 << 16):
                receiver.sendall(data)
            receiver.shutdown(socket.SHUT_WR)

    def relay(listener, url):
        with contextlib.suppress(OSError):
            while True:
                ends = [
                    own(listener.accept()[0]),
                    own(socket.create_connection(authority(url).split(":"), source_address=(source, 0))),
                ]
                start(copy, *ends)
                start(copy, *reversed(ends))

    urls, own = {}, services.broker.cleanup.enter_context
    for name, url in services.urls.items():
        listener = own(socket.create_server(("127.0.0.1", 0)))
        services.broker.cleanup.callback(listener.shutdown, socket.SHUT_RDWR)
        start(relay, listener, url)
        urls[name] = "http://%s:%d" % listener.getsockname()
    return SimpleNamespace(urls=urls, ca=None, broker=services.broker)


def check_writes(services, user, is_allowed):
    def expect(denial):
        return contextlib.nullcontext() if is_allowed else denial

    with Client(services.urls["mqtt"]).connected(user=user) as device:
        assert (device.publish("a", qos=1).reason != NOT_AUTHORIZED) == is_allowed
    with (
        amqp_support.Client(f"amqp://{user}@{authority(services.urls['amqp'])}") as client,
        expect(pytest.raises(proton.ProtonException, match="unauthorized")),
    ):
        client.send("/topics/messages", proton.Message("a"))
    with (
        redis.from_url(f"redis://{user}@{authority(services.urls['redis'])}") as client,
        expect(pytest.raises(redis.exceptions.NoPermissionError)),
    ):
        client.publish("a", "b")
    with expect(grpc_fails("PERMISSION_DENIED")):
        Grpc(services, user).produce("messages", b"a")
    with expect(graphql_fails("FORBIDDEN")):
        Graphql(services, user).produce("messages", "a")
    request("POST", f"{services.urls['http']}/v1/topics/messages/records", b"a", user=user).ok(
        200 if is_allowed else 403
    )


def add_acl(broker, permission, user, operation, host):
    broker.cli.run("acls", permission, user.split(":")[0], operation, "topic:messages", "--host", host)


@pytest.mark.parametrize(
    "acls, allowed",
    [
        ([("allow", "*"), ("deny", NAMED)], [GATEWAY, OTHER]),
        ([("allow", GATEWAY), ("allow", NAMED)], [GATEWAY, NAMED]),
        ([("allow", NAMED)], []),
    ],
)
def test_acls_apply_to_the_client_and_to_the_gateway(broker, services, acls, allowed):
    user = broker.user(unique("user"), "topic:messages=read")
    for permission, host in acls:
        add_acl(broker, permission, user, "write", host)
    for source in (GATEWAY, OTHER, NAMED):
        check_writes(seen_from(services, source), user, source in allowed)


@pytest.mark.slow
def test_new_acl_ends_only_the_subscriptions_of_its_host(broker, services, cleanup):
    user, places = (
        broker.user(unique("user"), "topic:messages=read"),
        [seen_from(services, it) for it in (NAMED, OTHER)],
    )
    devices = [cleanup.enter_context(Client(it.urls["mqtt"])).connected(user=user) for it in places]
    streams = [Grpc(it, user)("Subscribe", topic="messages") for it in places]
    assert all(next(it).position for it in streams) and all(it.subscribe("late") == [0] for it in devices)
    assert metric(services, "grpc", "shared_fetches", user) == 1
    add_acl(broker, "deny", user, "read", NAMED)
    assert closing_reason(devices[0]) == NOT_AUTHORIZED
    with grpc_fails("UNAUTHENTICATED"):
        list(streams[0])
    with grpc_fails("PERMISSION_DENIED"):
        next(Grpc(places[0], user)("Subscribe", topic="messages"))
    broker.produce("messages", [("late", "a")])
    assert devices[1].message().payload == next(streams[1]).record.value == b"a"


def test_acls_apply_to_anonymous_clients(deploy):
    with deploy("anonymous", Standalone) as broker:
        broker.configure(
            {
                "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
                "allow.everyone.if.no.acl.found": "true",
            }
        )
        broker.start().topic(name="messages")
        add_acl(broker, "allow", "ANONYMOUS", "write", "*")
        add_acl(broker, "deny", "*", "write", NAMED)
        services = ServicesProcess(broker, ["grpc"]).start()
        Grpc(seen_from(services, OTHER)).produce("messages", b"a")
        with grpc_fails("PERMISSION_DENIED"):
            Grpc(seen_from(services, NAMED)).produce("messages", b"a")


@pytest.mark.slow
def test_paused_broker_is_not_ready(broker, services):
    check = Grpc(services).channel.unary_unary("/grpc.health.v1.Health/Check")
    with broker.node.paused():
        broker.wait("gRPC is not serving", lambda: check(b"") == b"\x08\x02")
        request("GET", services.urls["redis"] + "/ready").rejected(50302, "no broker responds")
    services.wait_until_ready()


@pytest.mark.slow
def test_mqtt_is_ready_only_if_it_can_store_sessions(deploy):
    def first_status(user):
        gateway = Gateway(broker, "--mqtt-client-config", broker.properties(user))
        gateway.spawn(broker.node.binary, "services", *gateway.flags)
        return broker.wait("it responds", lambda: request("GET", gateway.urls["mqtt"] + "/ready")).status

    with deploy("readiness", Standalone) as broker:
        broker.enable_acls().start()
        assert first_status("nobody:wrong") == 503
        for old, new in [
            ("create,", ""),
            ("write,", ""),
            ("transactional-id:", "transactional-id:other"),
            ("*=write", "*=describe"),
            ("*=read,", "*="),
            ("delete,", ""),
            (",alter-configs", ""),
            ("cluster=describe", "cluster=describe-configs"),
            *(("messages=create,read,write", f"messages={it}") for it in ("read,write", "create,read", "create,write")),
        ]:
            assert first_status(broker.user(unique("user"), *(it.replace(old, new) for it in GRANTS["mqtt"]))) == 503, (
                old,
                new,
            )
        gateway = Gateway(broker, *create_service_users(broker, ["mqtt"])).start()
        assert "_tailwater_mqtt" not in broker.admin.list_topics().topics
        gateway.connect(user=broker.root)
        blocker = broker.producer({"transactional.id": "blocker"})
        blocker.init_transactions()
        blocker.begin_transaction()
        blocker.produce("_tailwater_mqtt", key="blocks the readers")
        blocker.flush()
        broker.wait("it is not ready", lambda: gateway.get("/ready").status == 503)
        blocker.abort_transaction()
        gateway.wait_until_ready()
        broker.lift_protection("_tailwater_mqtt")
        broker.delete_topic("_tailwater_mqtt")
        broker.wait(
            "it is not ready",
            lambda: (
                gateway.get("/ready").status == 503 and "_tailwater_mqtt has been deleted" in gateway.log.read_text()
            ),
        )


@pytest.mark.slow
def test_grpc_stops_reading_from_strangers_but_serves_users(broker, services, cleanup):
    call, stranger = Grpc(services, broker.root), {"authorization": basic("stranger:guess")}
    call("ListTopics")
    peers = [cleanup.enter_context(contextlib.closing(Http2(call.address))) for _ in range(128)]
    with broker.node.paused():
        for peer in peers:
            peer.wait(lambda event: isinstance(event, h2.events.WindowUpdated))
            stream = peer.send("Produce", b"", stranger, ends=False)
            for _ in range(16):
                peer.state.send_data(stream, bytes(16 << 10))
            peer.state.ping(b"was read")
            peer.socket.sendall(peer.state.data_to_send())
        with grpc_fails("INVALID_ARGUMENT"):
            call.produce("invalid name", bytes(2 << 20))
        first = [
            peer.wait(lambda event: isinstance(event, h2.events.PingAckReceived | h2.events.ResponseReceived))
            for peer in peers
        ]
    assert any(isinstance(event, h2.events.ResponseReceived) for event in first)


def test_grpc_strangers_do_not_pause_a_shared_connection(broker, services, cleanup):
    peer = cleanup.enter_context(contextlib.closing(Http2(authority(services.urls["grpc"]))))
    peer.send("Unknown", b"", {"authorization": basic(broker.root)})
    unimplemented = peer.header()
    with broker.node.paused():
        for _ in range(70):
            peer.fill(peer.send("Produce", b"", {"authorization": basic("intruder:guess")}, ends=False))
        stream = peer.send("Unknown", b"", {"authorization": basic(broker.root)})
        first = peer.wait(lambda event: isinstance(event, h2.events.ResponseReceived))
        assert b"waiting" in dict(first.headers)[b"grpc-message"]
        assert peer.header(stream=stream) == unimplemented


def test_grpc_user_cannot_exhaust_a_shared_connection(broker, services, cleanup):
    peer = cleanup.enter_context(contextlib.closing(Http2(authority(services.urls["grpc"]))))
    greedy = {"authorization": basic(broker.user(unique("user"), "topic:*=read,write"))}
    produce = framed(pb.ProduceRequest(topic=(topic := broker.topic()), records=[{}]).SerializeToString())
    peer.state.update_settings({h2.settings.SettingCodes.INITIAL_WINDOW_SIZE: 0})
    stalled = [peer.send("ProduceStream", produce, greedy, ends=False) for _ in range(8)]
    assert [peer.header(b":status") for _ in stalled] == [200] * 8
    broker.wait("all wait to respond", lambda: Grpc(services, broker.root)("Read", topic=topic).end_offset == 8)
    for stream in stalled:
        for _ in range(500):
            peer.state.send_data(stream, b"\0")
        peer.fill(stream)
    for _ in range(513 - len(stalled)):
        peer.send("Subscribe", b"", greedy, ends=False)
    assert peer.header() == grpc.StatusCode.RESOURCE_EXHAUSTED.value[0]
    stream = peer.send("Produce", produce, {"authorization": basic(broker.root)})
    peer.state.increment_flow_control_window(1024, stream)
    assert peer.header(stream=stream) == 0
