"""The same scripts against the Redis gateway and against Redis."""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis

from system import ROOT
from system.gateways.redis_support import RedisGateway, RedisServer
from system.harness.deployment import unique


@pytest.fixture(scope="module", params=[RedisGateway, pytest.param(RedisServer, marks=pytest.mark.slow)])
def server(request, unstarted_broker):
    return request.param(unstarted_broker.start() if request.param is RedisGateway else unstarted_broker).start()


@pytest.fixture(params=[2, 3], ids=["resp2", "resp3"])
def client(request, server):
    with server.client(protocol=request.param, client_name="tests") as client:
        yield client


@pytest.fixture
def raw(server):
    with server.raw() as connection:
        yield connection


@pytest.fixture
def name():
    return unique("name")


def test_example_with_default_settings(server):
    printed = subprocess.check_output(
        [sys.executable, ROOT / "examples/gateways/redis_streams.py", f"redis://127.0.0.1:{server.port}"], text=True
    )
    assert printed.endswith(" order-1 shipped\nsensors/kitchen 21.5\n")


def test_handshake(client):
    assert client.ping() and client.client_id() > 0 and client.client_getname() in ("tests", b"tests")
    assert client.info()["loading"] == 0 and client.select(0)


def test_redis_cli(server, name):
    assert server.redis_cli("PUBLISH", name, "hello") == ["0"]
    [entry] = server.redis_cli("-3", "XADD", name, "*", "a", "1")
    assert server.redis_cli(stdin=f"XRANGE {name} - +\n") == [entry, "a", "1"]
    assert server.redis_cli("--pipe", stdin=f"XADD {name} * a 2\r\n" * 500)[-4:] == ["errors:", "0,", "replies:", "500"]
    assert server.redis_cli("XLEN", name) == ["501"]


def test_inline_commands(raw):
    raw.send(
        "", "*0", "*-1", "  ping", r'ECHO "a b\x41\t\"\xg"', r"ECHO 'it\'s\n'", 'ECHO ""', 'ECHO a"b c"', "QUIT", "PING"
    )
    assert [raw.reply() for _ in range(6)] == ["+PONG", 'a bA\t"xg', r"it's\n", "", "ab c", "+OK"]
    assert raw.rest() == ""


def test_errors_leave_the_connection_usable(raw):
    for command, error in {
        "NOSUCH a": "ERR unknown command 'NOSUCH'",
        r'"A\r\n+OK"': "ERR unknown command",
        "CLIENT NOSUCH": "ERR unknown subcommand 'NOSUCH'",
        "CLIENT SETNAME 'a b'": "ERR Client names cannot",
        "PUBLISH a": "ERR wrong number of arguments for 'publish' command",
        "XADD s * a b c": "ERR wrong number of arguments for 'xadd' command",
        "XRANGE s 1-x +": "ERR Invalid stream ID",
        "XRANGE s 18446744073709551616 +": "ERR Invalid stream ID",
        "XRANGE s (- +": "ERR Invalid stream ID",
        "XRANGE s - + COUNT": "ERR syntax error",
        "XRANGE s - + COUNT x": "ERR value is not an integer",
        "XREAD BLOCK -1 STREAMS s 0": "ERR timeout is negative",
        "XREAD STREAMS a b 0": "ERR Unbalanced",
        "SELECT 99": "ERR DB index is out of range",
        "HELLO 4": "NOPROTO",
        "EXEC": "ERR EXEC without MULTI",
    }.items():
        assert raw.call(command).startswith(f"-{error}"), command
    assert raw.call("PING") == "+PONG"


@pytest.mark.parametrize(
    "sent", ["*1\r\n" * 1000, "*99999999999", "*1\r\n$99999999999", "*1\r\n$-1", 'ECHO "a', "ECHO 'a'b"], ids=range(6)
)
def test_malformed_request_closes_the_connection_after_earlier_replies(raw, name, sent):
    raw.send(f"PUBLISH {name} a", sent)
    assert raw.rest().startswith(":0\r\n-ERR Protocol error")


@pytest.mark.parametrize("head", ["POST / HTTP/1.1", "PUT / HTTP/1.1\r\nHost: localhost"])
def test_web_page_cannot_send_commands(server, raw, name, head):
    raw.send(head, "", f"XADD {name} * a 1")
    raw.rest()
    assert server.client().xlen(name) == 0


def test_messages_are_binary_and_in_order(client, name):
    payloads = [b"", bytes(range(256)), b"x" * 300_000, *(b"%d" % it for it in range(200))]
    with client.pubsub() as subscriber:
        subscriber.subscribe(name)
        messages = subscriber.listen()
        assert next(messages)["type"] == "subscribe"
        pipeline = client.pipeline(transaction=False)
        for payload in payloads:
            pipeline.publish(name, payload).publish(f"{name}:other", payload)
        assert pipeline.execute() == [1, 0] * len(payloads)
        assert [next(messages)["data"] for _ in payloads] == payloads


def test_resp2_subscriber(server, raw, name):
    assert raw.call("UNSUBSCRIBE") == "*3 unsubscribe $-1 :0"
    raw.send(f"SUBSCRIBE {name} {name}", f"PSUBSCRIBE {name}*", "PING", "PING a")
    assert [raw.reply() for _ in range(5)] == [f"*3 subscribe {name} :1"] * 2 + [
        f"*3 psubscribe {name}* :2",
        "*2 pong ",
        "*2 pong a",
    ]
    assert "allowed in this context" in raw.call("XLEN a")
    assert server.client().publish(name, "both") == 2
    assert [raw.reply(), raw.reply()] == [f"*3 message {name} both", f"*4 pmessage {name}* {name} both"]
    assert raw.call("UNSUBSCRIBE") == f"*3 unsubscribe {name} :1"
    assert server.client().publish(name, "one") == 1
    assert raw.reply() == f"*4 pmessage {name}* {name} one"
    assert [raw.call(it) for it in ("RESET", "PING", f"PUBLISH {name} none")] == ["+RESET", "+PONG", ":0"]


def test_resp3_subscriber_gets_pushes_also_while_blocked(server, raw, name):
    assert raw.call("HELLO 3").startswith("%7 server")
    assert [raw.call(f"SUBSCRIBE {name}"), raw.call("PING")] == [f">3 subscribe {name} :1", "+PONG"]
    raw.send(f"XREAD BLOCK 0 STREAMS {name} $")
    server.wait_for_blocked(1)
    server.client().publish(name, "a")
    assert raw.reply() == f">3 message {name} a"
    entry = server.client().xadd(name, {"a": 1}).decode()
    assert raw.reply() == f"%1 {name} *1 *2 {entry} *2 a 1"


def test_patterns(server, raw, name):
    client, channels = server.client(), ["a", "b", "ab", "a/b/b", "*", "]", "é", "+/#"]
    for pattern, expected in {
        "*": " ".join(channels),
        "?": "a b * ]",
        "??": "ab é",
        "a**b": "ab a/b/b",
        "[b-a]": "a b",
        "[^a*]": "b ]",
        r"\*": "*",
        r"[\]]": "]",
        "[ab": "a b",
        "[]": "",
        "+/#": "+/#",
    }.items():
        raw.call(f"PSUBSCRIBE {name}{pattern}")
        assert [it for it in channels if client.publish(name + it, it)] == expected.split(), pattern
        assert sorted(raw.reply().split()[-1] for _ in expected.split()) == sorted(expected.split())
        assert raw.call("PUNSUBSCRIBE").endswith(":0")


def test_entries_keep_order_and_repeated_fields(raw, name):
    for fields in (
        "a 1",
        "value v",
        "key k",
        "value v key k",
        "key k a 1",
        "a 1 value v a 2 value w b 3",
        "value v redis.layout 1,,0",
        "redis.layout 1,,",
    ):
        entry = raw.call(f"XADD {name} * {fields}")
        assert raw.call(f"XREVRANGE {name} + - COUNT 1") == f"*1 *2 {entry} *{len(fields.split())} {fields}"


def test_binary_fields(client, name):
    fields = {"é\r\n".encode(): b"\0", b"": b"", b"value": bytes(range(256))}
    entry = client.xadd(name, fields)
    assert client.xrange(name) == [(entry, fields)]


def test_range_bounds(server, name):
    client = server.client(decode_responses=True)
    for number in range(1, 6):
        assert client.xadd(name, {"n": number}, number) == f"{number}-0"
    for bounds, expected in {
        "- +": "12345",
        "2 4": "234",
        "2-0 4-0": "234",
        "2-1 4-1": "34",
        "(2-0 (4-0": "3",
        "(2 (4": "34",
        "0 (4-1": "1234",
        "4 2": "",
        "+ -": "",
        "6 +": "",
        "0-0 0": "",
        "5 18446744073709551615-18446744073709551615": "5",
    }.items():
        first, last = bounds.split()
        for count in None, 2:
            assert "".join(it["n"] for _, it in client.xrange(name, first, last, count)) == expected[:count], bounds
            assert "".join(it["n"] for _, it in client.xrevrange(name, last, first, count)) == expected[::-1][:count], (
                bounds
            )


@pytest.mark.parametrize("protocol, nulls", [(2, ["$-1", "*-1", "*-1"]), (3, ["_"] * 3)])
def test_missing_stream(raw, name, protocol, nulls):
    raw.call(f"HELLO {protocol}")
    raw.send(
        f"XADD {name} NOMKSTREAM * a 1",
        f"XREAD STREAMS {name} 0",
        f"XREAD BLOCK 1 STREAMS {name} $",
        f"XLEN {name}",
        f"XRANGE {name} - +",
    )
    assert [raw.reply() for _ in range(5)] == [*nulls, ":0", "*0"]


def test_read_of_several_streams_blocks_later_commands(server, raw, name):
    a, b, c = (raw.call(f"XADD {name}{it} * n 1") for it in "112")
    assert (
        raw.call(f"XREAD COUNT 1 STREAMS {name}1 {name}2 0 0")
        == f"*2 *2 {name}1 *1 *2 {a} *2 n 1 *2 {name}2 *1 *2 {c} *2 n 1"
    )
    assert raw.call(f"XREAD BLOCK 0 STREAMS {name}1 {name}2 {a} $") == f"*1 *2 {name}1 *1 *2 {b} *2 n 1"
    raw.send(f"XREAD BLOCK 0 STREAMS {name}1 {name}2 {b} $", "PING")
    server.wait_for_blocked(1)
    d = server.client().xadd(f"{name}2", {"n": 2}).decode()
    assert [raw.reply(), raw.reply()] == [f"*1 *2 {name}2 *1 *2 {d} *2 n 2", "+PONG"]


def test_blocked_read_ends_with_its_connection(server, name):
    with server.raw() as raw:
        raw.send(f"XREAD BLOCK 0 STREAMS {name} $")
        server.wait_for_blocked(1)
    server.wait_for_blocked(0)


@pytest.mark.parametrize("block_ms", [0, 1])
def test_blocked_readers_get_each_entry_once(server, name, block_ms):
    client = server.client()
    first = client.xadd(name, {"a": 1})

    def follow():
        seen = [first]
        while len(seen) <= 30:
            seen += [entry for _, entries in client.xread({name: seen[-1]}, block=block_ms) for entry, _ in entries]
        return seen[1:]

    with ThreadPoolExecutor(3) as pool:
        readers = [pool.submit(follow) for _ in range(3)]
        added = [client.xadd(name, {"a": 1}) for _ in range(30)]
        assert [it.result() for it in readers] == [added] * 3


@pytest.mark.parametrize("transaction", [True, False])
def test_pipeline_sees_exactly_its_earlier_writes(client, name, transaction):
    pipeline = (
        client.pipeline(transaction).xadd(name, {"a": 0}, nomkstream=True).xlen(name).xadd(name, {"a": 1}).xrange(name)
    )
    replies = pipeline.xadd(name, {"a": 2}, nomkstream=True).xlen(name).execute()
    first, second = client.xrange(name)
    assert replies == [None, 0, first[0], [first], second[0], 2]
    assert client.pipeline(transaction).publish(name, "a").ping().publish(name, "b").execute() == [0, True, 0]


@pytest.mark.parametrize("transaction", [True, False])
def test_pipelines_trim_and_acknowledge(client, name, transaction):
    pipeline = client.pipeline(transaction)
    for number in 1, 2, 2, 3:
        pipeline.xadd(name, {"a": 1}, number, maxlen=2, approximate=False).xlen(name)
    replies = pipeline.xadd(name, {"a": 1}, 4).xtrim(name, minid=3, approximate=False).exists(name).execute(False)
    assert isinstance(replies.pop(4), redis.ResponseError)
    assert replies == [b"1-0", 1, b"2-0", 2, 2, b"3-0", 2, b"4-0", 1, 1]

    client.xgroup_create(name, "group", 0)
    client.xreadgroup("group", "ann", {name: ">"})
    pipeline.xack(name, "group", 3).xack(name, "missing", 4).xack(name, "group", 3, 4)
    assert pipeline.execute() == [1, 0, 1]


def test_approximate_xtrim_removes_hundreds(client, name):
    pipeline = client.pipeline(transaction=False)
    for number in range(1, 451):
        pipeline.xadd(name, {"a": 1}, number)
    pipeline.execute()
    assert [client.xtrim(name, 400), client.xtrim(name, 0, limit=100), client.xtrim(name, minid=333)] == [0, 100, 200]
    assert (
        client.xtrim(name, 0, approximate=False) == 150 and client.xinfo_stream(name)["last-generated-id"] == b"450-0"
    )


def test_descriptions_of_a_stream_and_its_groups(client, name):
    for number in 1, 2, 3:
        client.xadd(name, {"n": number}, number)
    client.xgroup_create(name, "group", 0)
    assert [client.xgroup_createconsumer(name, "group", "ann") for _ in range(2)] == [1, 0]
    client.xreadgroup("group", "bob", {name: ">"}, count=2)

    [group] = client.xinfo_groups(name)
    assert list(group.values()) == [b"group", 2, 2, b"2-0", 2, 1]
    consumers = client.xinfo_consumers(name, "group")
    assert [(consumer["name"], consumer["pending"]) for consumer in consumers] == [(b"ann", 0), (b"bob", 2)]
    stream = client.xinfo_stream(name)
    assert (stream["length"], stream["groups"], stream["last-entry"]) == (3, 1, (b"3-0", {b"n": b"3"}))
    full = client.xinfo_stream(name, full=True)
    assert (len(full["entries"]), full["groups"][0]["pel-count"], len(full["groups"][0]["consumers"])) == (3, 2, 2)


def test_read_of_several_groups_delivers_nothing_if_one_is_missing(raw, name):
    a, b = f"{name}:a", f"{name}:b"
    for command in f"XADD {a} 1 n 1", f"XADD {b} 2 n 2", f"XGROUP CREATE {a} g 0":
        raw.call(command)
    assert raw.call(f"XREADGROUP GROUP g c STREAMS {a} {b} > >").startswith("-NOGROUP")
    raw.call(f"XGROUP CREATE {b} g 0")
    assert raw.call(f"XREADGROUP GROUP g c STREAMS {a} {b} > 0") == f"*2 *2 {a} *1 *2 1-0 *2 n 1 *2 {b} *0"


def test_pubsub_describes_subscriptions(server, raw, name):
    client = server.client(decode_responses=True)
    raw.call(f"SUBSCRIBE {name}#1")
    raw.call(f"PSUBSCRIBE {name}*")
    assert client.pubsub_channels(f"{name}*") == [f"{name}#1"] and client.pubsub_numpat() >= 1
    assert client.pubsub_numsub(f"{name}#1", name) == [(f"{name}#1", 1), (name, 0)]


def test_transactions_do_not_interleave(server, name):
    client = server.client()

    def write(writer):
        pipeline = client.pipeline()
        for _ in range(50):
            pipeline.xadd(name, {"writer": writer})
        return pipeline.execute()

    with ThreadPoolExecutor(4) as pool:
        written = list(pool.map(write, range(8)))
    stored = [entry for entry, _ in client.xrange(name)]
    assert sorted(written) == sorted(stored[at : at + 50] for at in range(0, 400, 50))


def test_failed_or_discarded_transaction_writes_nothing(server, raw, name):
    with pytest.raises(redis.ResponseError, match="unknown command"):
        server.client().pipeline().xadd(name, {"a": 1}).execute_command("NOSUCH").execute()
    assert [raw.call(it) for it in ("MULTI", f"XADD {name} * a 1", "DISCARD", f"XLEN {name}")] == [
        "+OK",
        "+QUEUED",
        "+OK",
        ":0",
    ]


def test_pipeline_beyond_the_socket_buffers_does_not_deadlock(server):
    pipeline, text = server.client().pipeline(transaction=False), b"x" * (1 << 20)
    for _ in range(50):
        pipeline.echo(text)
    assert pipeline.execute().count(text) == 50


def test_earlier_messages_precede_the_confirmation_of_unsubscribe(server, raw, name):
    raw.call(f"SUBSCRIBE {name}")
    with server.client() as client:
        # This exceeds the socket's buffers.
        for _ in range(20):
            client.publish(name, "x" * 900_000)
    raw.send("UNSUBSCRIBE")
    assert len(list(iter(raw.reply, f"*3 unsubscribe {name} :0"))) == 20
