"""The limits of the gRPC and GraphQL gateways on connections and users. Without SASL, each address is a user."""

import contextlib
import itertools
import json
import resource
from socket import create_connection

import grpc
import h2.events
import pytest

from system.gateways.api_clients import Graphql, Grpc, Http2, framed, metric, pb
from system.harness.process import anonymous_bytes
from system.harness.services import ServicesProcess
from system.harness.web import authority, request

EXHAUSTED = grpc.StatusCode.RESOURCE_EXHAUSTED.value[0]
GREEDY = "127.0.0.2"
# What a single user gets of 256 reads or shared fetches, and of 15,000 subscriptions.
READS_SHARE, SUBSCRIPTIONS_SHARE = 139, 8190


@pytest.fixture
def services(broker):
    services = ServicesProcess(broker, ["grpc", "graphql"]).start()
    yield services
    services.kill()


@pytest.fixture
def greedy(services, cleanup):
    """A function that opens another gRPC connection of one user."""
    return lambda: cleanup.enter_context(contextlib.closing(Http2(authority(services.urls["grpc"]), GREEDY)))


def subscribe(peer, topic):
    return peer.send("Subscribe", framed(pb.SubscribeRequest(topic=topic).SerializeToString()))


def test_graphql_request_sizes(services):
    api, query = Graphql(services), {"query": "{ __typename }"}
    for size, status in [(8 << 20, 200), ((8 << 20) + 1, 413)]:
        request("POST", api.url, json.dumps(query).ljust(size).encode(), {"Content-Type": "application/json"}).ok(
            status
        )
    with api.socket() as socket:
        socket.connection.send('{"type": "ping"}'.ljust(64 << 10))
        assert socket.receive() == {"type": "pong"}
        socket.connection.socket.sendall(b"\x81\xff" + ((64 << 10) + 1).to_bytes(8) + b"mask")
        assert socket.close_code() == 4400


def test_mutations_within_the_budget_keep_their_results(broker, services):
    topic, fields = (
        broker.topic(),
        " ".join(f"a{index}: produce(topic: $t, records: [{{}}]) {{ offset }}" for index in range(201)),
    )
    response = Graphql(services).post("mutation($t: String!) { %s }" % fields, t=topic).ok()
    assert list(response["data"].values()) == [*([{"offset": str(index)}] for index in range(200)), None]
    assert [each["path"] for each in response["errors"]] == [["a200"]] and len(broker.consume(topic)) == 200


def test_reads_of_one_user(broker, services, greedy, cleanup):
    topic, peer = broker.topic(), greedy()
    for _ in range(READS_SHARE + 1):
        peer.send("Read", framed(pb.ReadRequest(topic=topic, wait_ms=20_000).SerializeToString()))
    assert peer.header() == EXHAUSTED
    Grpc(services)("Read", topic=topic)
    query = '{ records(topic: "%s") { endOffset } }' % topic
    first, second = (cleanup.enter_context(Graphql(services).socket(source_address=(GREEDY, 0))) for _ in range(2))
    with broker.node.paused():
        # A socket has at most 100 operations. Either socket can have the one that is rejected.
        for index in range(READS_SHARE + 1):
            (first, second)[index % 2].send("subscribe", id=str(index), payload={"query": query})

        def rejection():
            for socket in first, second:
                with contextlib.suppress(TimeoutError):
                    return json.loads(socket.connection.recv(timeout=0))
            return None

        assert (
            broker.wait("a read is rejected", rejection)["payload"]["errors"][0]["extensions"]["code"]
            == "LIMIT_REACHED"
        )
    broker.produce(topic, ["a"])
    assert [peer.header() for _ in range(READS_SHARE)] == [0] * READS_SHARE


@pytest.mark.slow
def test_subscribed_topics_of_one_user(broker, services, greedy):
    peer, api, (last, *topics) = greedy(), Graphql(services), [broker.topic() for _ in range(READS_SHARE + 1)]
    with (
        api.socket(source_address=(GREEDY, 0)) as first,
        api.socket(source_address=(GREEDY, 0)) as second,
        api.socket() as other,
    ):
        for topic, socket in zip(topics, itertools.cycle([first, second])):
            subscribe(peer, topic)
            peer.wait(lambda event: isinstance(event, h2.events.DataReceived))
            socket.subscribe(topic, topic=topic)
            socket.event()
        subscribe(peer, last)
        socket.subscribe(topic=last)
        assert (peer.header(), socket.error_code()) == (EXHAUSTED, "LIMIT_REACHED")
        other.subscribe(topic=last)
        assert other.event()["position"] == next(Grpc(services)("Subscribe", topic=last)).position


@pytest.mark.slow
def test_subscriptions_of_one_user(broker, services, greedy):
    topic = broker.topic()
    for _ in range(SUBSCRIPTIONS_SHARE // 210):
        peer = greedy()
        for _ in range(210):
            subscribe(peer, topic)
        for _ in range(210):
            peer.wait(lambda event: isinstance(event, h2.events.DataReceived))
    subscribe(peer, topic)
    assert peer.header() == EXHAUSTED and metric(services, "grpc", "subscribers") == SUBSCRIPTIONS_SHARE
    assert next(Grpc(services)("Subscribe", topic=topic)).position


@pytest.mark.slow
@pytest.mark.parametrize("name, per_address, total", [("grpc", 1024, 4096), ("graphql", 5000, 10_000)])
def test_idle_connections_are_evicted(broker, services, cleanup, name, per_address, total):
    resource.setrlimit(resource.RLIMIT_NOFILE, resource.getrlimit(resource.RLIMIT_NOFILE)[1:] * 2)

    def fill(host):
        for index in range(per_address + 10):
            cleanup.enter_context(
                create_connection(authority(services.urls[name]).split(":"), source_address=(f"127.0.1.{host}", 0))
            )
            # Another client is served, and the listener's backlog does not overflow.
            if index % 100 == 0:
                request("GET", services.urls[name] + "/health").ok()

    fill(1)
    broker.wait("the address is at its limit", lambda: metric(services, name, "connections") <= per_address + 1)
    assert metric(services, name, "connections") > per_address
    for host in range(total // per_address):
        fill(2 + host)
    # An evicted connection counts until its task has ended.
    assert metric(services, name, "connections") < total + 100


@pytest.mark.slow
def test_memory_of_closed_connections_returns_to_the_kernel(broker, services, cleanup):
    address, pid = authority(services.urls["graphql"]).split(":"), services.process.pid
    before = anonymous_bytes(pid)
    with contextlib.ExitStack() as senders:
        for _ in range(400):
            senders.enter_context(create_connection(address)).sendall(b"GET /health HTTP/1.1\r\nX: " + b"x" * 50_000)
            # These stay open, so the freed buffers are not at the top of the heap.
            cleanup.enter_context(create_connection(address))
        broker.wait("the headers are read", lambda: anonymous_bytes(pid) > before + (20 << 20))
        peak = anonymous_bytes(pid)
    broker.wait("half of the memory is returned", lambda: anonymous_bytes(pid) < (before + peak) / 2)


@pytest.mark.slow
def test_blocked_websocket_is_closed(broker, services):
    topic = broker.topic()
    with Graphql(services).socket(max_queue=1) as socket:
        socket.subscribe(topic=topic)
        socket.event()
        broker.produce(topic, ["x" * 500_000] * 60)
        broker.wait("the subscriber is gone", lambda: metric(services, "graphql", "subscribers") == 0)
        assert socket.close_code() is None


@pytest.mark.slow
def test_graphql_subscriptions_of_one_user(broker, cleanup):
    services = ServicesProcess(broker, ["graphql"], "--services-memory=8GiB").start()
    cleanup.callback(services.kill)
    topic, api = broker.topic(), Graphql(services)
    for _ in range(SUBSCRIPTIONS_SHARE // 90):
        socket = cleanup.enter_context(api.socket(source_address=(GREEDY, 0)))
        for index in range(90):
            socket.subscribe(str(index), topic=topic)
        for _ in range(90):
            socket.event()
    with api.socket(source_address=(GREEDY, 0)) as socket, api.socket() as other:
        socket.subscribe(topic=topic)
        other.subscribe(topic=topic)
        assert socket.error_code() == "LIMIT_REACHED" and other.event()["position"]


@pytest.mark.parametrize("memory, keeps_all", [("4GiB", True), ("128MiB", False)])
def test_records_that_a_shared_fetch_keeps_depend_on_the_memory(broker, cleanup, memory, keeps_all):
    def receive(stream, count):
        records = (message for message in stream if message.HasField("record"))
        return list(itertools.islice(records, count))[-1].position

    services = ServicesProcess(broker, ["grpc"], f"--services-memory={memory}").start()
    cleanup.callback(services.kill)
    topic, call = broker.topic(), Grpc(services)
    live = call("Subscribe", topic=topic)
    next(live)
    broker.produce(topic, ["the shared fetch has started"])
    position = receive(live, 1)
    broker.produce(topic, ["x" * 500_000] * 6)
    receive(live, 6)

    before = metric(services, "grpc", "fallback_fetches_total")
    receive(call("Subscribe", topic=topic, position=position), 6)
    assert (metric(services, "grpc", "fallback_fetches_total") == before) == keeps_all


def test_graphql_memory_of_one_user(broker, cleanup):
    services = ServicesProcess(broker, ["grpc", "graphql"], "--services-memory=224MiB").start()
    cleanup.callback(services.kill)
    topic, api = broker.topic(), Graphql(services)
    peer = cleanup.enter_context(contextlib.closing(Http2(authority(services.urls["grpc"]), GREEDY)))
    broker.produce(topic, ["x" * 900_000])
    # Unfinished gRPC requests hold the user's memory, which all services share.
    for _ in range(250):
        peer.send("Produce", b"\0" + (256 << 10).to_bytes(4), ends=False)
    assert peer.header() == EXHAUSTED
    query = '{ records(topic: "%s") { records { value { text } } } }' % topic
    with api.socket(source_address=(GREEDY, 0)) as socket:
        socket.send("subscribe", id="1", payload={"query": query})
        assert "its share of --services-memory" in json.dumps(socket.receive())
    assert len(api(query)["records"]["records"]) == 1
