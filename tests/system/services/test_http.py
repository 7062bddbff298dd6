"""The stateless HTTP API and live streams."""

import base64
import contextlib
import functools
import http.server
import itertools
import json
import socket
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from websockets.exceptions import InvalidStatus
from websockets.sync.client import connect

from system import ROOT
from system.harness.browser import Browser
from system.harness.deployment import unique
from system.harness.waiting import wait_until
from system.harness.web import authority, events, open_request, request
from system.services.schemas import record

any_broker = pytest.mark.brokers("standalone", "cluster", "kafka")


@any_broker
def test_records_are_read_by_offset_and_time(stack):
    url = f"{stack.api}/v1/topics/{stack.topic()}/records"
    now = 4_000_000_000_000
    assert request("POST", f"{url}?key=k", b'{"a":1}', {"Kafka-Header-Trace": "x"}).ok() == {
        "partition": 0,
        "offset": 0,
    }
    results = request(
        "POST", f"{url}/batch", [{"value": "text"}, {"value": "/wE=", "value_encoding": "base64"}, {}]
    ).ok()["results"]
    assert [each["offset"] for each in results] == [1, 2, 3]
    read = request("GET", url).ok()
    values = [(each["value"], each["value_encoding"]) for each in read["records"]]
    assert (
        values == [({"a": 1}, "json"), ("text", "text"), ("/wE=", "base64"), (None, "none")]
        and read["next_offset"] == 4
    )
    first = read["records"][0]
    assert (first["key"], first["headers"][0]["key"]) == ("k", "trace")
    assert [each["offset"] for each in request("GET", f"{url}?offset=2&limit=1").ok()["records"]] == [2]
    assert request("GET", f"{url}?timestamp={first['timestamp']}&limit=1").ok()["records"] == [first]
    assert request("GET", f"{url}?timestamp={now}").ok()["records"] == []
    request("GET", f"{url}?offset=99").rejected(41002)
    request("POST", f"{url}?partition=9", b"x").rejected(40402)
    request("POST", url, b"x" * (2 << 20)).rejected(41301)
    assert request("GET", url).ok()["end_offset"] == 4


@any_broker
def test_records_are_encoded_and_decoded_with_schemas(stack):
    topic = stack.topic()
    url = f"{stack.api}/v1/topics/{topic}/records"
    schema_id = request("POST", f"{stack.registry}/subjects/{topic}-value/versions", record("a")).ok()["id"]
    request("POST", f"{url}?schema=latest", {"a": 1}).ok()
    request("POST", f"{url}?schema=latest", {"a": "one"}).rejected(42202)
    [read] = request("GET", url).ok()["records"]
    assert (read["value"], read["value_schema_id"]) == ({"a": 1}, schema_id)


def test_binary_key_is_not_taken_for_a_schema_id(stack):
    topic = stack.topic()
    url = f"{stack.api}/v1/topics/{topic}/records"
    schema_id = request("POST", f"{stack.registry}/subjects/{topic}-value/versions", {"schema": '"long"'}).ok()["id"]
    # As a Java Long, these bytes are a positive number. With the schema, they are -8257.
    data = base64.b64encode(schema_id.to_bytes(5) + b"\x81\x81\x01").decode()
    sent = {"key": data, "key_encoding": "base64", "value": data, "value_encoding": "base64"}
    request("POST", f"{url}/batch", [sent]).ok()

    [read] = request("GET", url).ok()["records"]
    assert (read["key"], read["key_encoding"], read["value"]) == (data, "base64", -8257)

    request("POST", f"{stack.registry}/subjects/{topic}-key/versions", {"schema": '"long"'}).ok()
    assert request("GET", url).ok()["records"][0]["key"] == -8257


@any_broker
def test_topics_and_groups_are_managed(stack):
    topic, group = stack.topic(), f"{stack.api}/v1/groups/{unique('g')}"
    url = f"{stack.api}/v1/topics/{topic}"
    request("POST", f"{stack.api}/v1/topics", {"name": topic}).rejected(40901)
    request("POST", f"{url}/records/batch", [{"value": n} for n in range(3)]).ok()
    request("PUT", f"{group}/offsets", {"offsets": [{"topic": topic, "partition": 0, "offset": 1}]}).ok(204)
    assert request("GET", group).ok()["lag"] == 2
    request("DELETE", group).ok(204)
    request("PATCH", url, {"partitions": 2, "configs": {"retention.ms": "600000"}}).ok(204)
    changed = lambda it: len(it.get("partitions", [])) == 2 and it["configs"]["retention.ms"] == "600000"
    wait_until("the topic has changed", lambda: changed(request("GET", url).json))
    request("DELETE", url).ok(204)
    wait_until("the topic is gone", lambda: request("GET", url).status == 404)


@any_broker
def test_racing_retries_write_once(stack):
    path, key = f"/v1/topics/{stack.topic()}/records", {"Idempotency-Key": unique("key")}
    with ThreadPoolExecutor(6) as pool:
        responses = list(pool.map(lambda api: request("POST", api + path, b"once", key), stack.apis * 3))
    assert len({json.dumps(each.ok()) for each in responses}) == 1
    request("POST", stack.api + path, b"other", key).rejected(42203)
    read = wait_until("the record is committed", lambda: request("GET", stack.api + path).ok()["records"])
    assert [(each["offset"], each["value"]) for each in read] == [(responses[0].json["offset"], "once")]


@any_broker
def test_streams_resume_on_any_instance(stack):
    path = f"/v1/topics/{stack.topic(3)}"
    with open_request("GET", f"{stack.api}{path}/events") as stream:
        _, position, _ = next(events(stream))
    request("POST", f"{stack.api}{path}/records/batch", [{"value": n, "partition": n % 3} for n in range(30)]).ok()
    with open_request("GET", f"{stack.apis[-1]}{path}/events", headers={"Last-Event-ID": position}) as stream:
        first = list(itertools.islice((each for each in events(stream) if each[0] == "message"), 14))
    values = [data["value"] for _, _, data in first]
    with connect(
        f"ws://{authority(stack.api)}{path}/websocket?position={first[-1][1]}",
        subprotocols=["tailwater.v1"],
        proxy=None,
    ) as stream:
        request("POST", f"{stack.api}{path}/records", b"30").ok()
        while len(values) < 31:
            message = json.loads(stream.recv(60))
            values += [message["record"]["value"]] if message["type"] == "record" else []
    assert sorted(values) == list(range(31))


def test_subscriber_that_stops_reading_misses_nothing(stack):
    url, count = f"{stack.api}/v1/topics/{stack.topic()}", 60
    with open_request("GET", f"{url}/events") as slow, open_request("GET", f"{url}/events") as fast:
        slow, fast = events(slow), events(fast)
        assert next(slow)[0] == next(fast)[0] == "position"
        slow, fast = ((data["offset"] for kind, _, data in each if kind == "message") for each in (slow, fast))
        # This is several times what the shared fetch and the sockets hold.
        for offset in range(count):
            request("POST", f"{url}/records", b"x" * 400_000).ok()
            assert next(fast) == offset
        assert list(itertools.islice(slow, count)) == list(range(count))


@any_broker
def test_rejected_record_fails_no_other_request(stack):
    url = f"{stack.api}/v1/topics/{stack.topic(configs={'max.message.bytes': '2000'})}/records"
    values = ["x" * 3000 if n % 8 == 0 else n for n in range(96)]
    with ThreadPoolExecutor(16) as pool:
        responses = list(pool.map(lambda value: request("POST", url, value), values))
    assert [each.status for each in responses] == [413 if isinstance(value, str) else 200 for value in values]
    written = {each.json["offset"]: value for each, value in zip(responses, values) if each.status == 200}
    assert {each["offset"]: each["value"] for each in request("GET", url).ok()["records"]} == written
    results = request("POST", f"{url}/batch", [{"value": value} for value in (1, values[0], 2)]).ok(207)["results"]
    assert [each.get("error_code") for each in results] == [None, 41301, None]


@any_broker
def test_stream_ends_when_retention_has_passed_its_position(stack):
    topic = stack.topic()
    url = f"{stack.api}/v1/topics/{topic}"
    with open_request("GET", f"{url}/events") as stream:
        _, position, _ = next(events(stream))
    request("POST", f"{url}/records/batch", [{"value": n} for n in range(3)]).ok()
    stack.broker.delete_records(topic, 2)
    # With another encoding, it does not join the shared fetch that may still have the records.
    with open_request("GET", f"{url}/events?position={position}&value_encoding=text") as stream:
        assert [(kind, data.get("error_code")) for kind, _, data in events(stream)] == [
            ("position", None),
            ("error", 41002),
        ]


def metric(stack, name):
    lines = request("GET", f"{stack.api}/metrics").body.decode().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith(f"tailwater_http_{name} "))


def test_shared_fetches_are_limited(stack):
    topics, encodings = [stack.topic() for _ in range(16)], ["auto", "text", "base64"]
    urls = [
        f"{stack.api}/v1/topics/{t}/events?key_encoding={k}&value_encoding={v}"
        for t in topics
        for k in encodings
        for v in encodings
    ]
    wait_until("earlier fetches have ended", lambda: metric(stack, "shared_fetches") == 0)
    # One user gets 139 of the 256 fetches.
    with contextlib.ExitStack() as streams:
        assert {streams.enter_context(open_request("GET", url)).status for url in urls[:139] + urls[:1]} == {200}
        request("GET", urls[139]).rejected(42901)
    wait_until("all is released", lambda: metric(stack, "shared_fetches") == metric(stack, "subscribers") == 0)


def test_unread_responses_count_as_reads(stack):
    url = f"{stack.api}/v1/topics/{stack.topic()}/records"
    # JSON takes six bytes for each of these, so that the response exceeds the sockets' buffers.
    request("POST", url, b"\1" * 1_000_000).ok()
    with contextlib.ExitStack() as unread:
        assert {unread.enter_context(open_request("GET", f"{url}?value_encoding=text")).status for _ in range(4)} == {
            200
        }
        # One user gets 139 of the 256 reads.
        with ThreadPoolExecutor(136) as pool:
            waiting = [pool.submit(request, "GET", f"{url}?offset=1&wait_ms=20000") for _ in range(136)]
            wait_until("a read is rejected", lambda: any(each.done() for each in waiting))
            request("POST", url, b"next").ok()
        assert sorted(each.result().status for each in waiting) == [200] * 135 + [429]
    assert request("GET", f"{url}?offset=1").status == 200


def test_other_origins_and_large_bodies_are_rejected(stack):
    path, other = f"/v1/topics/{stack.topic()}", {"Origin": "http://other.example"}
    assert request("POST", f"{stack.api}{path}/records", b"x", other).status == 403
    assert request("GET", f"{stack.registry}/subjects", headers={"Origin": stack.origin}).status == 403
    assert request("GET", f"{stack.api}/v1/topics", headers={"Host": "rebound.example"}).status == 403
    with pytest.raises(InvalidStatus) as raised:
        connect(
            f"ws://{authority(stack.api)}{path}/websocket",
            origin=other["Origin"],
            subprotocols=["tailwater.v1"],
            proxy=None,
        )
    assert raised.value.response.status_code == 403
    allowed = request("GET", f"{stack.api}{path}/records", headers={"Origin": stack.origin})
    assert allowed.ok()["records"] == [] and allowed.headers["Access-Control-Allow-Origin"] == stack.origin
    for url in (stack.api, stack.registry):
        with socket.create_connection(authority(url).split(":"), 60) as raw:
            raw.sendall(
                f"POST {path}/records HTTP/1.1\r\nHost: localhost\r\nContent-Length: {1 << 30}\r\n\r\n".encode()
            )
            assert raw.recv(12) == b"HTTP/1.1 413"


def test_browser_resumes_after_restarts(stack):
    class Examples(http.server.SimpleHTTPRequestHandler):
        def log_message(self, *_):
            pass

    host, port = authority(stack.origin).split(":")
    handler, topic = functools.partial(Examples, directory=ROOT / "examples"), stack.topic()
    with http.server.ThreadingHTTPServer((host, int(port)), handler) as pages, Browser() as browser:
        threading.Thread(target=pages.serve_forever, daemon=True).start()
        browser.open(f"{stack.origin}/browser.html?api={stack.api}&topic={topic}")
        browser.wait_for("live", "#status")
        browser.submit("#form", text="first")
        browser.wait_for("first", "#records")
        stack.instances[0].kill()
        stack.cli.run("produce", topic, "second")
        browser.wait_for("second", "#records")
        stack.broker.restart()
        stack.instances[0].wait_until_ready()
        browser.submit("#form", text="third")
        browser.wait_for("third", "#records")
        shown = [line.split()[1] for line in browser.text("#records").splitlines()]
        assert shown == ['{"text":"third"}', '"second"', '{"text":"first"}'] and not browser.problems, (
            shown,
            browser.problems,
        )
        pages.shutdown()
