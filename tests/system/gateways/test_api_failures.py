"""The gRPC and GraphQL gateways while brokers fail, and at shutdown."""

import itertools

import grpc
import pytest

from system.gateways.api_clients import Graphql, Grpc, graphql_fails, grpc_fails
from system.harness.services import ServicesProcess

SERVING, NOT_SERVING = b"\x08\x01", b"\x08\x02"


def test_shutdown_is_not_the_end_of_the_topic(broker):
    services, topic = ServicesProcess(broker, ["grpc", "graphql"]).start(), broker.topic()
    stream = Grpc(services)("Subscribe", topic=topic)
    next(stream)
    with Graphql(services).socket() as socket:
        socket.subscribe(topic=topic)
        socket.event()
        services.stop()
        assert socket.close_code() == 1001
    with grpc_fails("UNAVAILABLE"):
        next(stream)


@pytest.mark.slow
def test_outage_is_reported_and_subscriptions_continue(broker):
    services, topic = ServicesProcess(broker, ["grpc", "graphql"]).start(), broker.topic()
    call, api = Grpc(services), Graphql(services)
    health, stream = call.channel.unary_stream("/grpc.health.v1.Health/Watch")(b""), call("Subscribe", topic=topic)
    assert next(health) == SERVING and next(stream).position
    broker.node.kill()
    assert next(health) == NOT_SERVING == call.channel.unary_unary("/grpc.health.v1.Health/Check")(b"")
    for attempt in (lambda: call.produce(topic, b"lost"), lambda: next(call("Subscribe", topic=topic))):
        with grpc_fails("UNAVAILABLE"):
            attempt()
    with graphql_fails("UNAVAILABLE"):
        api.produce(topic, "lost")
    broker.start()
    assert next(health) == SERVING
    broker.produce(topic, ["back"])
    assert next(stream).record.value == b"back"


@pytest.mark.slow
def test_killed_leader_loses_and_repeats_nothing(cluster):
    cluster.start()
    cluster.create_topic("orders", 1, 3)
    cluster.wait_until_replicated()
    services = ServicesProcess(cluster, ["grpc", "graphql"]).start()
    call, acknowledged = Grpc(services), {}
    stream = call("Subscribe", topic="orders", from_earliest=True)
    with Graphql(services).socket(max_queue=None) as socket:
        socket.subscribe(topic="orders", earliest=True)
        assert socket.event()["position"] == next(stream).position
        numbers = itertools.takewhile(lambda _: len(acknowledged) < 1000, itertools.count())
        for number, response in enumerate(call.produce_stream(("orders", b"%2000d" % each) for each in numbers)):
            [result] = response.results
            if number == 100:
                cluster.leader("orders", 0).kill()
            if result.HasField("error"):
                assert result.error.code == grpc.StatusCode.UNAVAILABLE.value[0]
            else:
                acknowledged[result.offset] = number
        stored = [int(each.value()) for each in cluster.consume("orders")]
        assert stored == sorted(set(stored)) and all(
            stored[offset] == number for offset, number in acknowledged.items()
        )
        assert [int(next(stream).record.value) for _ in stored] == stored
        assert [int(socket.event()["record"]["value"]["text"]) for _ in stored] == stored
