"""The gRPC gateway with grpcio and grpcurl, and with hostile HTTP/2 clients."""

import contextlib
import gzip
import itertools
import os
import queue
import struct
import subprocess

import grpc
import h2.events
import pytest

from system.gateways.api_clients import (
    EXAMPLES,
    GRPCURL,
    PROTO_DIR,
    Grpc,
    Http2,
    framed,
    grpc_fails,
    grpcurl,
    metric,
    pb,
)
from system.harness.deployment import unique
from system.harness.services import ServicesProcess
from system.harness.web import events, open_request, request

Code = grpc.StatusCode


@pytest.fixture(scope="module")
def services(broker):
    """One principal may reserve 64 MiB."""
    return ServicesProcess(broker, ["grpc", "http"], "--services-memory=240MiB").start()


@pytest.fixture(scope="module")
def call(services):
    return Grpc(services)


def with_records(stream, count):
    return list(itertools.islice((each for each in stream if each.HasField("record")), count))


def test_grpcurl_runs_the_example_by_reflection(call):
    path = f"{GRPCURL / 'env/bin'}:{os.environ['PATH']}"
    assert '"value": "aGVsbG8="' in subprocess.check_output(
        [EXAMPLES / "grpc.sh", call.address], env={"PATH": path}, text=True
    )
    assert "// Manages topics." in grpcurl("-plaintext", call.address, "describe", "tailwater.v1.Topics")
    assert '"SERVING"' in grpcurl("-plaintext", call.address, "grpc.health.v1.Health/Check")
    for version in ("v1", "v1alpha"):
        listed = grpcurl(
            "-plaintext",
            "-d",
            '{"list_services": ""}',
            call.address,
            f"grpc.reflection.{version}.ServerReflection/ServerReflectionInfo",
        )
        assert listed.count("tailwater.v1.Records") == 1
    assert (
        request("GET", f"http://{call.address}/tailwater.proto").body
        == (PROTO_DIR / "tailwater/v1/tailwater.proto").read_bytes()
    )


def test_manages_topics(broker, call):
    name = unique("topic")
    call("CreateTopic", name=name, partitions=2, configs={"retention.ms": "123456"})
    with grpc_fails("ALREADY_EXISTS"):
        call("CreateTopic", name=name)
    assert pb.TopicSummary(name=name, partitions=2) in call("ListTopics").topics
    assert call("DescribeTopic", name=name).configs["retention.ms"] == "123456"
    call("AlterTopic", name=name, partitions=3, configs={"segment.ms": "999999"}, reset_configs=["retention.ms"])
    call("Produce", topic=name, records=[{"partition": 2}])
    topic = call("DescribeTopic", name=name)
    assert [each.end_offset for each in topic.partitions] == [0, 0, 1]
    assert topic.configs["segment.ms"] == "999999" and topic.configs["retention.ms"] != "123456"
    call("DeleteTopic", name=name)
    with grpc_fails("NOT_FOUND"):
        call("DescribeTopic", name=name)
    for fields in (
        {"name": "a b"},
        {"name": name, "replication_factor": 65537},
        {"name": name, "configs": {"é" * 9000: ""}},
    ):
        with grpc_fails("INVALID_ARGUMENT"):
            call("CreateTopic", **fields)


def test_records_are_unchanged(broker, call):
    topic = broker.topic(configs={"retention.ms": "-1"})
    fields = [
        {"key": b"", "value": b"\xff", "headers": [{"key": "h", "value": b"1"}, {"key": "h"}]},
        {"key": b"k"},
        {"value": b"", "headers": [{"key": "é", "value": b""}]},
        {"value": os.urandom(900) * 1000},
    ]
    records = [pb.Record(**each, partition=0, offset=index, timestamp=10 + index) for index, each in enumerate(fields)]
    call.methods["Produce"](pb.ProduceRequest(topic=topic, records=records), compression=grpc.Compression.Gzip)
    stored = broker.consume(topic)
    assert [(each.key(), each.value()) for each in stored] == [(each.get("key"), each.get("value")) for each in fields]
    assert stored[0].headers() == [("h", b"1"), ("h", None)]
    assert [each.record for each in with_records(call("Subscribe", topic=topic, from_earliest=True), 4)] == records
    assert with_records(call("Subscribe", topic=topic, timestamp=12), 1)[0].record == records[2]
    assert call("Read", topic=topic, timestamp=11, limit=1) == pb.ReadResponse(
        records=records[1:2], next_offset=2, end_offset=4
    )


def test_failed_records_are_reported(broker, call):
    topic = broker.topic(configs={"max.message.bytes": "1000"})
    results = call.produce(topic, b"a", b"x" * 2000, b"b")
    assert [each.error.code for each in results] == [0, Code.RESOURCE_EXHAUSTED.value[0], 0]
    with grpc_fails("RESOURCE_EXHAUSTED"):
        call.produce(topic, b"x" * 2000)
    with grpc_fails("NOT_FOUND", "partition 7"):
        call("Produce", topic=topic, records=[{}, {"partition": 7}])
    assert [each.value() for each in broker.consume(topic)] == [b"a", b"b"]


def test_stream_keeps_order_and_ends_at_an_invalid_request(broker, call):
    topics, values = [broker.topic(), broker.topic()], [b"%d" % index for index in range(300)]
    responses = call.produce_stream(
        [*((topic, value) for value in values for topic in topics), ("a b", b""), (topics[0], b"late")]
    )
    assert [next(responses).results[0].offset for _ in range(600)] == [index // 2 for index in range(600)]
    with grpc_fails("INVALID_ARGUMENT"):
        next(responses)
    assert all([each.value() for each in broker.consume(topic)] == values for topic in topics)


def test_stream_responds_before_the_next_request(broker, call):
    topic, requests = broker.topic(), queue.Queue()
    responses = call.produce_stream(iter(requests.get, None))
    for offset in range(3):
        requests.put((topic, b"x" * 400_000))
        assert next(responses).results[0].offset == offset
    requests.put(None)
    assert list(responses) == []


def test_positions_resume_here_and_over_http(broker, services, call):
    topic = broker.topic(3)
    call.produce(topic, b"old")
    live = call("Subscribe", topic=topic)
    assert not next(live).HasField("record")
    call("Produce", topic=topic, records=[{"value": b"v%d" % index, "partition": index % 3} for index in range(9)])
    first = with_records(live, 4)
    live.cancel()
    rest = with_records(call("Subscribe", topic=topic, position=first[-1].position), 4)
    with open_request(
        "GET", f"{services.urls['http']}/v1/topics/{topic}/events?position={rest[-1].position}"
    ) as response:
        last = next(data["value"] for _, _, data in events(response) if data and "value" in data)
    assert sorted([last, *(each.record.value.decode() for each in first + rest)]) == [f"v{index}" for index in range(9)]
    broker.wait("the subscribers are gone", lambda: metric(services, "grpc", "subscribers") == 0)


def test_gaps_are_errors(broker, call):
    topic = broker.topic()
    position = next(call("Subscribe", topic=topic)).position
    call.produce(topic, b"a", b"b")
    broker.delete_records(topic, 1)
    with grpc_fails("OUT_OF_RANGE"):
        with_records(Grpc(ServicesProcess(broker, ["grpc"]).start())("Subscribe", topic=topic, position=position), 1)
    with grpc_fails("FAILED_PRECONDITION"):
        next(call("Subscribe", topic=broker.topic(), position=position))
    with grpc_fails("INVALID_ARGUMENT"):
        next(call("Subscribe", topic=topic, position="x"))


GZIP = {"grpc-encoding": "gzip"}
BAD_REQUESTS = {
    "no message": (b"", {}, Code.INTERNAL),
    "truncated": (framed(b"abc")[:-1], {}, Code.INTERNAL),
    "two messages": (framed(b"\x0a\x01t\x12\0") * 2, {}, Code.INVALID_ARGUMENT),
    "huge": (b"\0\xff\xff\xff\xff", {}, Code.RESOURCE_EXHAUSTED),
    "over 8 MiB": (struct.pack(">BI", 0, (8 << 20) + 1), {}, Code.RESOURCE_EXHAUSTED),
    "over 64 KiB": (
        struct.pack(">BI", 0, (64 << 10) + 1),
        {":path": "/tailwater.v1.Records/Read"},
        Code.RESOURCE_EXHAUSTED,
    ),
    "nested groups": (framed(b"\x7b" * 16_000), {}, Code.INVALID_ARGUMENT),
    "undeclared compression": (framed(b"", 1), {}, Code.INTERNAL),
    "unknown compression": (framed(b""), {"grpc-encoding": "snappy"}, Code.UNIMPLEMENTED),
    "gzip bomb": (framed(gzip.compress(bytes(9 << 20)), 1), GZIP, Code.RESOURCE_EXHAUSTED),
    "too many records": (framed(b"\x0a\x01t" + b"\x12\0" * 1001), {}, Code.INVALID_ARGUMENT),
    "too many headers": (
        framed(pb.ProduceRequest(topic="t", records=[{"headers": [{}] * 101}]).SerializeToString()),
        {},
        Code.INVALID_ARGUMENT,
    ),
    "unknown method": (framed(b""), {":path": "/a/b"}, Code.UNIMPLEMENTED),
    "unknown service": (framed(b"\x0a\x01x"), {":path": "/grpc.health.v1.Health/Check"}, Code.NOT_FOUND),
}


def test_bad_requests_end_only_their_call(call):
    with contextlib.closing(Http2(call.address)) as peer:
        for name, (body, headers, code) in BAD_REQUESTS.items():
            peer.send("Produce", body, headers)
            assert peer.header() == code.value[0], name
        peer.send("Produce", b"", {"content-type": "text/plain"})
        assert peer.header(b":status") == 415
        assert (peer.state.remote_settings.max_concurrent_streams, peer.state.remote_settings.max_header_list_size) == (
            1024,
            24 << 10,
        )
        peer.send("Produce", b"", {"padding": "x" * (24 << 10)})
        assert peer.header(b":status") == 431


def test_unfinished_requests_use_up_only_their_own_memory(broker, call):
    with contextlib.closing(Http2(call.address, "127.0.0.2")) as greedy:
        for _ in range(70):
            greedy.send("Produce", struct.pack(">BI", 0, 1 << 20), ends=False)
        assert greedy.header() == Code.RESOURCE_EXHAUSTED.value[0]
        call.produce(broker.topic(), bytes(900_000), bytes(900_000))


def test_unread_responses_use_up_only_their_own_memory(broker, call):
    topic = broker.topic(configs={"max.message.bytes": "4000000"})
    call.produce(topic, bytes(3_500_000))
    with contextlib.closing(Http2(call.address, "127.0.0.3")) as greedy:
        for _ in range(22):
            greedy.send("Read", framed(pb.ReadRequest(topic=topic).SerializeToString()))
        assert greedy.header() == Code.RESOURCE_EXHAUSTED.value[0]
        assert call("Read", topic=topic).next_offset == 1


def test_reset_calls_leave_nothing_behind(broker, services, call):
    body = framed(pb.SubscribeRequest(topic=broker.topic()).SerializeToString())
    with contextlib.closing(Http2(call.address, "127.0.0.4")) as peer:
        for _ in range(500):
            peer.state.reset_stream(peer.send("Subscribe", body))
        last = peer.send("Subscribe", body)
        peer.wait(lambda event: isinstance(event, h2.events.DataReceived) and event.stream_id == last)
        broker.wait("one subscriber is left", lambda: metric(services, "grpc", "subscribers") == 1)


@pytest.mark.slow
def test_unfinished_request_times_out(call):
    with contextlib.closing(Http2(call.address)) as peer:
        peer.send("Produce", b"\0", ends=False)
        assert peer.header() == Code.DEADLINE_EXCEEDED.value[0]
