"""The GraphQL gateway with gql, and with hostile documents and WebSocket clients."""

import asyncio
import contextlib
import subprocess
import urllib.parse

import gql
import graphql
import pytest
from confluent_kafka import Consumer
from websockets.exceptions import InvalidStatus

from system.gateways.api_clients import CURRENT, EXAMPLES, LEGACY, PRODUCE, SUBSCRIBE, Graphql, graphql_fails, metric
from system.harness.deployment import unique
from system.harness.services import ServicesProcess
from system.harness.web import request
from system.services.schemas import record


@pytest.fixture(scope="module")
def services(broker):
    return ServicesProcess(broker, ["graphql", "http", "registry"], "--graphql-origins=https://app.example").start()


@pytest.fixture(scope="module")
def api(services):
    return Graphql(services)


def aliases(count, field):
    return " ".join(f"a{index}: {field}".replace("#", str(index)) for index in range(count))


def test_example(api):
    output = subprocess.check_output([EXAMPLES / "graphql.sh", api.url], text=True)
    assert '{"text":"hello"}' in output and "errors" not in output


def test_introspection_gives_a_valid_schema(api):
    client = api.client(fetch_schema_from_transport=True)
    with client:
        graphql.assert_valid_schema(client.schema)
        client.validate(gql.gql(SUBSCRIBE))


def test_manages_topics(api):
    name, describe = (
        unique("topic"),
        "query($n: String!) { topic(name: $n) { partitions { endOffset } configs { name value } } topics { name partitionCount } }",
    )
    changed = api(
        """mutation($n: String!) {
        createTopic(name: $n, partitions: 1, configs: [{name: "retention.ms", value: "123456"}, {name: "segment.ms", value: "999999"}])
        alterTopic(name: $n, partitions: 2, configs: [{name: "retention.ms"}])
        produce(topic: $n, records: [{partition: 1}]) { offset } }""",
        n=name,
    )
    assert changed == {"createTopic": True, "alterTopic": True, "produce": [{"offset": "0"}]}
    found = api(describe, n=name)
    configs = {each["name"]: each["value"] for each in found["topic"]["configs"]}
    assert configs["segment.ms"] == "999999" and configs["retention.ms"] != "123456"
    assert (
        found["topic"]["partitions"] == [{"endOffset": "0"}, {"endOffset": "1"}]
        and {"name": name, "partitionCount": 2} in found["topics"]
    )
    with graphql_fails("CONFLICT") as caught:
        api("mutation($n: String!) { createTopic(name: $n) deleteTopic(name: $n) }", n=name)
    assert caught.value.data == {"createTopic": None, "deleteTopic": True}
    with graphql_fails("NOT_FOUND"):
        api(describe, n=name)


def test_manages_groups(broker, api):
    topic, group = broker.topic(), unique("group")
    commit = "mutation($g: String!, $t: String!, $o: Long!) { setGroupOffsets(id: $g, offsets: [{topic: $t, partition: 0, offset: $o}]) }"
    describe, delete = (
        "query($g: String!) { group(id: $g) { offsets { offset } members { assignment { topic } } } }",
        "mutation($g: String!) { deleteGroup(id: $g) }",
    )
    api.produce(topic, "a", "b", "c")
    api(commit, g=group, t=topic, o=str(2**53 + 1))
    assert api(describe, g=group)["group"]["offsets"] == [{"offset": str(2**53 + 1)}]
    assert "data" not in api.post(commit, g=group, t=topic, o=2**53 + 1).ok()
    api(commit, g=group, t=topic, o=1)
    assert {"id": group, "state": "Empty", "lag": "2"} in api("{ groups { id state lag } }")["groups"]
    with contextlib.closing(
        Consumer({"bootstrap.servers": broker.bootstrap, "group.id": group, "group.protocol": "consumer"})
    ) as consumer:
        consumer.subscribe([topic])
        assert consumer.poll(120).value() == b"b"
        assert api(describe, g=group)["group"]["members"] == [{"assignment": [{"topic": topic}]}]
        with graphql_fails("CONFLICT"):
            api(delete, g=group)
    api(delete, g=group)
    with graphql_fails("NOT_FOUND"):
        api(describe, g=group)


def test_records_are_unchanged(broker, api):
    topic, text = broker.topic(configs={"retention.ms": "-1"}), '{ "é":\n1 }\0'
    headers = [{"key": "h", "value": {"text": "1"}}, {"key": "h", "value": None}]
    api(
        PRODUCE,
        topic=topic,
        records=[
            {"timestamp": 1},
            {"key": {"base64": "/w=="}, "value": {"text": text}, "headers": headers, "timestamp": 2**40},
            {"key": {"text": ""}},
        ],
    )
    assert [(each.key(), each.value(), each.headers()) for each in broker.consume(topic)][1:] == [
        (b"\xff", text.encode(), [("h", b"1"), ("h", None)]),
        (b"", None, None),
    ]
    page = api(
        """query($t: String!) { records(topic: $t, timestamp: 1099511627776) {
        nextOffset records { offset key { text base64 } value { text } headers { key value { text } } } } }""",
        t=topic,
    )["records"]
    assert page == {
        "nextOffset": "3",
        "records": [
            {"offset": "1", "key": {"text": None, "base64": "/w=="}, "value": {"text": text}, "headers": headers},
            {"offset": "2", "key": {"text": "", "base64": ""}, "value": None, "headers": []},
        ],
    }


def test_decodes_schemas_and_marks_oversized_records(broker, services, api):
    topic = broker.topic(configs={"max.message.bytes": "6000000"})
    schema = request("POST", f"{services.urls['registry']}/subjects/{topic}-value/versions", record("a")).ok()["id"]
    request("POST", f"{services.urls['http']}/v1/topics/{topic}/records?schema=latest", {"a": 1}).ok()
    request("POST", f"{services.urls['http']}/v1/topics/{topic}/records", bytes(5 << 20)).ok()
    pages = api(
        "query($t: String!) { %s }"
        % aliases(
            2, "records(topic: $t, offset: #, limit: 1, decode: true) { records { omitted value { text schemaId } } }"
        ),
        t=topic,
    )
    assert pages["a0"]["records"] == [{"omitted": False, "value": {"text": '{"a":1}', "schemaId": schema}}]
    assert pages["a1"]["records"] == [{"omitted": True, "value": {"text": None, "schemaId": None}}]
    with graphql_fails("TOO_LARGE", "offset 1"):
        api("query($t: String!) { records(topic: $t, offset: 1) { records { value { base64 } } } }", t=topic)
    with api.socket() as socket:
        socket.subscribe(topic=topic, earliest=True)
        assert not socket.event()["record"] and socket.event()["record"]
        assert socket.error_code() == "TOO_LARGE"


def test_failed_record_is_an_error_and_spares_the_others(broker, api):
    with graphql_fails("TOO_LARGE", "record 1") as caught:
        api.produce(broker.topic(configs={"max.message.bytes": "1000"}), "a", "x" * 2000, "b")
    assert [each and each["offset"] for each in caught.value.data["produce"]] == ["0", None, "1"]


@pytest.mark.parametrize("protocol", [CURRENT, LEGACY, None])
def test_subscribes_and_resumes(broker, services, api, protocol):
    topic, texts = broker.topic(3), [f"v{index:02}" for index in range(30)]
    api.produce(topic, "old")

    async def take(session, count, **variables):
        async with contextlib.aclosing(
            session.subscribe(gql.GraphQLRequest(SUBSCRIBE, variable_values={"topic": topic, **variables}))
        ) as events:
            return [(await anext(events))["records"] for _ in range(1 + count)]

    async def run():
        async with api.websocket_client(protocol) as session:
            [start] = await take(session, 0)
            records = [{"value": {"text": text}, "partition": index % 3} for index, text in enumerate(texts)]
            await session.execute(gql.GraphQLRequest(PRODUCE, variable_values={"topic": topic, "records": records}))
            first = await take(session, 12, position=start["position"])
            rest = await take(session, 18, position=first[-1]["position"])
            assert sorted(each["record"]["value"]["text"] for each in first[1:] + rest[1:]) == texts
            with graphql_fails("GONE"):
                await take(session, 0, topic=broker.topic(), position=start["position"])

    asyncio.run(run())
    broker.wait("the subscribers are gone", lambda: metric(services, "graphql", "subscribers") == 0)


def test_http_rules(api):
    def get(query, **params):
        return request("GET", f"{api.url}?{urllib.parse.urlencode({'query': query, **params})}")

    assert get(
        "query A { topics { name } } query B($v: Boolean!) { __typename @include(if: $v) }",
        operationName="B",
        variables='{"v": true}',
    ).ok() == {"data": {"__typename": "Query"}}
    get('mutation { deleteTopic(name: "t") }').ok(405)
    api.post(SUBSCRIBE, topic="t").ok(400)
    assert request("POST", api.url, {"query": "{", "variables": None}).ok()["errors"]
    request("POST", api.url, {"query": "{"}, {"Accept": "application/graphql-response+json"}).ok(400)
    request("POST", api.url, b'{"query": "{ __typename }"}', {"Content-Type": "text/plain"}).ok(415)
    for body, status in [
        (b"[]", 400),
        (b'{"variables": {"a": ' + b"[" * 9000, 400),
        (b'{"variables": {"a": [' + b"0," * 60_000, 413),
    ]:
        request("POST", api.url, body, {"Content-Type": "application/json"}).ok(status)
    with (
        api.socket(origin="https://app.example"),
        pytest.raises(InvalidStatus, match="403"),
        api.socket(origin="https://other.example"),
    ):
        pass


def test_banner_and_errors_say_what_to_do(services, api):
    assert api.url in services.log.read_text()
    example = request("GET", api.url).ok(400)["errors"][0]["message"].split("GET ")[1]
    assert "topics" in request("GET", services.urls["graphql"] + example).ok()["data"]
    request("POST", api.url, {}, {"Origin": "https://other.example"}).rejected(40302, "--graphql-origins")


def test_block_string_loses_only_its_indent(broker, api):
    topic = broker.topic()
    api.post(
        'mutation($t: String!) { produce(topic: $t, records: {value: {text: """\n  a\u00a0\n\n   b\n"""}}) { offset } }',
        t=topic,
    ).ok()
    assert [each.value().decode() for each in broker.consume(topic)] == ["a\u00a0\n\n b"]


def test_mutations_of_a_socket_run_in_order(broker, api):
    topic, idle = unique("topic"), broker.topic()
    payloads = [{"query": 'mutation { createTopic(name: "%s", partitions: 1) }' % topic}]
    for index in range(30):
        payloads += [
            {"query": "{" if index % 2 else "{ __typename }"},
            {"query": PRODUCE, "variables": {"topic": topic, "records": [{"value": {"text": str(index)}}]}},
        ]
    with api.socket() as socket:
        socket.subscribe("open", topic=idle)
        for index, payload in enumerate(payloads):
            socket.send("subscribe", id=str(index), payload=payload)
        for _ in payloads:
            while socket.receive()["type"] == "next":
                pass
    assert [int(each.value()) for each in broker.consume(topic)] == list(range(30))


def fragments(count, spreads):
    return (
        "{ ...F0 }"
        + "".join(f"fragment F{index} on Query {{ {f'...F{index + 1} ' * spreads} }}" for index in range(count))
        + f"fragment F{count} on Query {{ __typename }}"
    )


HOSTILE = {
    "nested fields": ("{a" * 100_000, {}, "nesting"),
    "nested lists": ("{ topic(name: " + "[" * 100_000, {}, "nesting"),
    "fragment chain": (fragments(1000, 1), {}, "32"),
    "fragment explosion": (fragments(25, 4), {}, "2000"),
    "fragment cycle": ("{ ...F } fragment F on Query { ...F }", {}, "nesting"),
    "unused fragments": (fragments(1000, 1).replace("...F0", "__typename"), {}, "nesting"),
    "indent inside a character": ('{ topic(name: """\n a\n\u3000b""") { id } }', {}, "block string"),
    "block string without indent": ('{ topic(name: """\na\n""") { id } }', {}, "block string"),
    "subscription in a fragment": ('subscription { ... { records(topic: "t") { position } } }', {}, "exactly one"),
    "deferred fragment": ("{ ... @defer { __typename } }", {}, "defer"),
    "aliases": ("{ %s }" % aliases(2001, "__typename"), {}, "2000"),
    "overlapping fields": ("{ %s }" % ("__typename " * 1000), {}, "overlapping"),
    "long alias": ("{ %s: __typename }" % ("a" * 129), {}, "name"),
    "tokens": ("{ topic(name: [%s]) }" % ("0 " * 10_000), {}, "10000"),
    "directives": ("{ __typename %s }" % ("@skip(if: false)" * 1000), {}, "directives"),
    "null condition": ("query($v: Boolean = true) { __typename @skip(if: $v) }", {"v": None}, "null"),
    "operations": ("query Q { __typename }" * 33, {}, "operations"),
    "copied variable": (
        "query($n: String!) { %s }" % aliases(500, "topic(name: $n) { id }"),
        {"n": "x" * 100_000},
        "arguments",
    ),
    "introspection": (
        "{ __schema { types { %s name %s } } }" % ("fields { type { ofType { ofType {" * 6, "}" * 24),
        {},
        "introspected",
    ),
    "calls": ("{ %s }" % aliases(201, 'topic(name: "t#") { id }'), {}, "Kafka calls"),
    "repeated mutation": ('mutation { deleteTopic(name: "t") ... { deleteTopic(name: "t") } }', {}, "repeated"),
    "two subscriptions": ("subscription { %s }" % aliases(2, 'records(topic: "t") { position }'), {}, "exactly one"),
    "subscribed type name": ("subscription { __typename }", {}, "exactly one"),
}


@pytest.mark.parametrize("name", HOSTILE)
def test_rejects_hostile_document(api, name):
    query, variables, says = HOSTILE[name]
    response = api.post(query, **variables).ok()
    assert "data" not in response and says in response["errors"][0]["message"]


def test_deepest_document_fits_the_stack(api):
    assert "errors" not in api.post("{" + "... on Query {" * 30 + "topics { name }" + "}" * 31).ok()


def test_aliases_share_a_read_and_pay_for_their_copies(broker, services, api):
    topic, query = (
        broker.topic(),
        "query($t: String!) { records(topic: $t) { records { value { %s } } } records(topic: $t) { records { offset } } }",
    )
    broker.produce(topic, ["x" * 200_000])
    before = metric(services, "graphql", "records_out_total")
    assert api(query % aliases(2, "text"), t=topic)["records"]["records"] == [
        {"offset": "0", "value": {"a0": "x" * 200_000, "a1": "x" * 200_000}}
    ]
    assert metric(services, "graphql", "records_out_total") == before + 1
    with graphql_fails("TOO_LARGE", "memory"):
        api(query % aliases(500, "text"), t=topic)


def test_protocol_violations_close_the_socket(broker, api):
    topic = broker.topic()
    for initializes, violate, code in [
        (False, lambda socket: socket.subscribe(topic=topic), 4401),
        (False, lambda socket: socket.connection.send("[" * 60_000), 4400),
        (True, lambda socket: socket.send("start", id="1", payload={}), 4400),
        (True, lambda socket: socket.send("connection_init"), 4429),
        (True, lambda socket: [socket.subscribe(topic=topic) for _ in range(2)], 4409),
        (False, lambda socket: socket.connection.socket.sendall(b"\x81\xff" + (1 << 20).to_bytes(8) + b"mask"), 4400),
    ]:
        with api.socket(initializes=initializes) as socket:
            violate(socket)
            assert socket.close_code() == code


def test_limits_operations_of_a_socket(broker, services, api):
    topic = broker.topic()
    with api.socket() as socket:
        for index in range(100):
            socket.subscribe(str(index), topic=topic)
        assert all(socket.event()["record"] is None for _ in range(100))
        socket.subscribe("100", topic=topic)
        assert socket.error_code() == "LIMIT_REACHED"
        socket.send("complete", id="0")
        socket.subscribe("0", topic=topic)
        socket.event()
        broker.wait("the completed one is gone", lambda: metric(services, "graphql", "subscribers") == 100)
        api.produce(topic, "live")
        assert {socket.receive()["id"] for _ in range(100)} == set(map(str, range(100)))
        socket.send("ping")
        assert socket.receive() == {"type": "pong"}


@pytest.mark.slow
def test_stalled_subscriber_delays_no_other_and_misses_nothing(broker, api):
    topic, texts = broker.topic(), [str(index).ljust(50_000) for index in range(200)]
    with api.socket(max_queue=1) as stalled, api.socket() as other:
        for socket in (stalled, other):
            socket.subscribe(topic=topic)
            socket.event()
        broker.produce(topic, texts)
        for socket in (other, stalled):
            assert all(socket.event()["record"]["value"]["text"] == text for text in texts)


@pytest.mark.slow
def test_silent_client_is_closed(api):
    with api.socket(initializes=False) as socket:
        assert socket.close_code() == 4408
