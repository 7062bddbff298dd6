"""The Redis gateway's mapping to Kafka, permissions, limits and failures."""

import json
import resource
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis

from system.gateways.redis_support import RedisEndpoint, RedisGateway, ids_of, parse_id, without_times
from system.harness.cluster import Standalone
from system.harness.deployment import unique
from system.harness.foreground import SMALL
from system.harness.services import SupervisedServices

ROUTES = "sensors/#=sensors,slow/#=slow,gap/#=gap,shrunk/#=shrunk,#=messages"
LARGE = "x" * 900_000


@pytest.fixture(scope="module")
def broker(unstarted_broker):
    return unstarted_broker.enable_acls().configure({"log.cleaner.backoff.ms": 100}).start()


@pytest.fixture(scope="module")
def gateway(broker):
    broker.topic(3, name="sensors")
    return RedisGateway(broker, "--services-routes", ROUTES, "--services-audit-log", broker.work / "audit.json").start()


@pytest.fixture
def client(broker, gateway):
    with gateway.client(broker.root, decode_responses=True) as client:
        yield client


@pytest.fixture
def raw(broker, gateway):
    with gateway.raw(broker.root) as connection:
        yield connection


def check_stream(broker, client, topic):
    """Compares every way of reading with a Kafka consumer."""
    expected = ids_of(client.xrange(topic))
    assert [parse_id(it)[1] - 1 for it in expected] == [it.offset() for it in broker.consume(topic)]
    assert client.xlen(topic) == len(expected)
    for count in None, 1, 2:
        assert [it for it, _ in client.xrange(topic, count=count)] == expected[:count]
        assert [it for it, _ in client.xrevrange(topic, count=count)] == expected[::-1][:count]
        assert [it for it, _ in client.xread({topic: 0}, count)[0][1]] == expected[:count]
    assert [it for it, _ in client.xread({topic: "+"})[0][1]] == expected[-1:]


def test_entry_is_a_record(broker, client):
    topic = unique("stream")
    for fields in {"trace": "t", "key": "k", "value": "v"}, {"key": "k"}, {"key": "k", "a": "1"}:
        client.xadd(topic, fields)
    assert [(it.key(), it.value(), it.headers()) for it in broker.consume(topic)] == [
        (b"k", b"v", [("trace", b"t")]),
        (b"k", None, None),
        (b"k", b"", [("a", b"1"), ("redis.layout", b"1,0,")]),
    ]


def test_any_record_is_an_entry(broker, client):
    broker.produce(topic := broker.topic(), [None])
    broker.produce(topic, ["real"], headers=[("value", "forged"), ("null", None), ("redis.layout", "1,,0")])
    assert without_times(client.xrange(topic)) == [
        ("T-1", {}),
        ("T-2", {"value": "real", "null": "", "redis.layout": "1,,0"}),
    ]


def test_any_record_is_a_message(broker, raw):
    raw.call("PSUBSCRIBE sensors*")
    broker.produce("sensors", [("sensors/a", None), (None, "1"), (b"\xff", "2"), ("sensors-forged", "3")], partition=2)
    assert [raw.reply().removeprefix("*4 pmessage sensors* ") for _ in range(4)] == [
        "sensors/a ",
        "sensors 1",
        "sensors 2",
        "sensors 3",
    ]


def test_stream_is_one_partition(broker, raw):
    topic = broker.topic(2)
    first, second = f"{topic}@partition=0", f"{topic}@partition=1"
    commands = [f"XADD {second} 1-0 value a", f"XLEN {first}", f"XLEN {second}", f"XGROUP CREATE {second} g 0"]
    assert [raw.call(it) for it in commands] == ["1-0", ":0", ":1", "+OK"]
    assert raw.call(f"XINFO GROUPS {first}") == "*0" and raw.call(f"XGROUP CREATE {first} g 0") == "+OK"
    assert "cannot be deleted" in raw.call(f"DEL {first}")
    for command in (
        f"XLEN {topic}",
        f"XADD {topic} * a 1",
        f"XADD {topic}@partition=2 * a 1",
        f"DEL {topic}",
        f"XACK {topic} g 1",
    ):
        assert f"from {first} to {second}" in raw.call(command)


def test_only_committed_records_are_entries(broker, gateway, client, raw):
    topic, producer = broker.topic(), broker.producer({"transactional.id": unique("id")})
    producer.init_transactions()
    producer.list_topics(topic)

    def write(count):
        producer.begin_transaction()
        for _ in range(count):
            producer.produce(topic, "a")
        producer.flush()

    raw.send(f"XREAD BLOCK 0 STREAMS {topic} $")
    gateway.wait_for_blocked(1)
    for count, end in [(20, producer.abort_transaction), (1, producer.commit_transaction)] * 2 + [
        (20, producer.abort_transaction)
    ]:
        write(count)
        end()
    write(3)
    assert "*2 T-22 *2 value a" in without_times(raw.reply()) and client.xlen(topic) == 2
    check_stream(broker, client, topic)


@pytest.mark.slow
def test_compacted_stream(broker, client):
    topic = broker.topic(configs={"cleanup.policy": "compact", "segment.ms": 100, "min.cleanable.dirty.ratio": 0})
    broker.produce(topic, [("first", "a"), *[("repeated", "a")] * 5000])

    def is_compacted():
        # The new key rolls the segment. The ID shows how many offsets are in use.
        _, offsets = parse_id(client.xadd(topic, {"key": unique("key"), "value": "a"}))
        return client.xlen(topic) == offsets - 4999

    broker.wait("the topic is compacted", is_compacted)
    check_stream(broker, client, topic)


def test_length_is_cached_and_follows_retention_and_recreation(broker, gateway, client):
    topic = broker.topic()
    for round_number in range(1, 4):
        broker.produce(topic, ["a"] * 100)
        assert client.xlen(topic) == 100 * round_number
    fetches = gateway.metric("stream_fetches_total")
    assert client.xlen(topic) == 300 and gateway.metric("stream_fetches_total") == fetches
    broker.delete_records(topic, 150)
    check_stream(broker, client, topic)
    assert without_times(client.xadd(topic, {"a": 1})) == "T-301"
    broker.delete_topic(topic)
    assert client.xlen(topic) == 0
    assert without_times(client.xadd(topic, {"a": 1})) == "T-1" and client.xlen(topic) == 1
    for _ in range(2):
        broker.delete_topic(topic)
        assert without_times(client.pipeline().xadd(topic, {"a": 1}).xlen(topic).execute()) == ["T-1", 1]


def test_publish_recreates_a_deleted_topic_with_fewer_partitions(broker, client):
    def publish_all(payload):
        for number in range(16):
            client.publish(f"shrunk/{number}", payload)

    broker.topic(3, name="shrunk")
    publish_all("old")
    broker.delete_topic("shrunk")
    publish_all("new")
    assert [it.value() for it in broker.consume("shrunk")] == [b"new"] * 16


def test_unsupported_and_excessive_commands(broker, raw):
    topic = broker.topic()
    for command, says in {
        "SET a 1": "unknown command 'SET'",
        f"XDEL {topic} 1-0": "cannot be deleted from a log",
        f"XSETID {topic} 1-0": "not supported",
        f"XADD {topic} {1 << 62}-0 a 1": "below 2^62",
        f"XLEN {'a' * 1025}": "at most 1024",
        f"EXISTS {'a ' * 1025}": "at most 1024",
        f"XGROUP CREATE {topic} {'a' * 257} $": "at most 256",
        r'PUBLISH "\xff" a': "UTF-8",
        f"SUBSCRIBE {'a' * 1025}": "at most 1024",
        f"PSUBSCRIBE {'*a' * 128}": "at most 127",
        f"PSUBSCRIBE {' '.join(map(str, range(4097)))}": "distinct patterns",
        f"SUBSCRIBE {' '.join(map(str, range(10_001)))}": "at most 10000",
        f"XREAD STREAMS {'0 ' * 130}": "at most 64",
    }.items():
        assert says in raw.call(command), command[:40]
    assert raw.call(f"XLEN {topic}") == ":0"


def test_hostile_pattern_takes_linear_time(client, raw):
    raw.call(f"PSUBSCRIBE {'a*' * 100}b")
    assert [client.publish("a" * 1000 + end, "") for end in "ab"] == [0, 1]


def test_oversized_requests_close_the_connection(broker, gateway):
    for user, sent in (
        (None, "*1\r\n$30000"),
        (None, "*1000"),
        (broker.root, "*1\r\n$9000000"),
        (broker.root, "a" * 70_000),
    ):
        with gateway.raw(user) as raw:
            raw.send(sent)
            assert raw.rest().startswith("-ERR Protocol error")


def test_input_of_a_blocked_client_is_limited(raw):
    raw.send("XREAD BLOCK 0 STREAMS missing $", "a" * (64 << 20))
    assert "can wait to be executed" in raw.rest()


def test_client_that_has_closed_its_sending_side_gets_its_replies(broker, raw):
    raw.socket.sendall(f"XADD {broker.topic()} 1-0 a 1\n".encode())
    raw.socket.shutdown(socket.SHUT_WR)
    assert raw.rest() == "$3\r\n1-0\r\n"


def test_transaction_is_written_whole_or_not_at_all(broker, client):
    topic = broker.topic()
    for commands, says in [
        ([("XADD", "other", "*", "a", 1)], "one stream or channel"),
        ([("XADD", topic, "*", "a", LARGE)] * 2, "(?i)large"),
        ([("ECHO", LARGE)] * 10, "bytes fit in a transaction"),
        ([("XLEN", topic)] * 17, "reads fit in a transaction"),
    ]:
        pipeline = client.pipeline().xadd(topic, {"a": 1})
        for command in commands:
            pipeline.execute_command(*command)
        with pytest.raises(redis.ResponseError, match=says):
            pipeline.execute()
    assert without_times(client.pipeline().xadd(topic, {"a": 1}).execute()) == ["T-1"]


def test_rejected_record_fails_no_other(broker, raw):
    topic = broker.topic(configs={"cleanup.policy": "compact"})
    raw.send(*(f"XADD {topic} * {fields}" for fields in ("key a value 1", "value keyless", "key b value 2")))
    assert [without_times(raw.reply())[:4] for _ in range(3)] == ["T-1", "-ERR", "T-2"]


def test_slow_subscriber_misses_nothing_and_large_range_is_an_error(client, raw):
    raw.call("SUBSCRIBE slow/a")
    for number in range(40):
        client.publish("slow/a", f"{number} {LARGE}")
    client.publish("slow/b", "early")
    raw.send("SUBSCRIBE slow/b")
    assert [it[3] for it in (raw.reply().split() for _ in range(41)) if it[1] == "message"] == list(map(str, range(40)))
    client.publish("slow/b", "late")
    assert raw.reply() == "*3 message slow/b late"
    for read in client.xrange, client.xrevrange:
        with pytest.raises(redis.ResponseError, match="smaller COUNT"):
            read("slow")
    assert len(client.xread({"slow": 0})[0][1]) == (32 << 20) // len(LARGE)


def test_subscriber_behind_retention_gets_an_error(broker, client, raw):
    raw.call("SUBSCRIBE gap")
    for _ in range(30):
        client.publish("gap", LARGE)
    broker.delete_records("gap", 30)
    assert raw.rest().splitlines()[-1].startswith("-ERR reading gap-0")


def test_authentication(broker, gateway):
    with gateway.raw() as raw:
        commands = [
            "PING",
            "HELLO 3",
            "PUBLISH a b",
            "MULTI",
            "AUTH nobody wrong",
            f"HELLO 3 AUTH {broker.root.replace(':', ' ')}",
            "SUBSCRIBE a",
            "AUTH a b",
            "RESET",
            "XLEN a",
        ]
        raw.send(*commands)
        assert [raw.reply().split()[0] for _ in commands] == ["-NOAUTH"] * 4 + [
            "-WRONGPASS",
            "%7",
            ">3",
            "-ERR",
            "+RESET",
            "-NOAUTH",
        ]


def test_acls_decide_and_denials_are_audited(broker, gateway, client):
    readable, writable, missing, name = broker.topic(), broker.topic(), unique("missing"), unique("user")
    user = broker.user(
        name, f"topic:{readable}=read", f"topic:{writable}=write", f"topic:{missing}=write", "topic:sensors=read"
    )
    with gateway.raw(user) as raw:
        assert without_times(raw.call(f"XADD {writable} * a 1")) == "T-1"
        assert [raw.call(f"XLEN {readable}"), client.xlen(writable)] == [":0", 1]
        for command in (
            f"XADD {readable} * a 1",
            f"XLEN {writable}",
            f"XREAD STREAMS {writable} $",
            f"XADD {missing} * a 1",
            "PUBLISH sensors/a 1",
            "SUBSCRIBE sensors/a b",
            "PSUBSCRIBE *",
        ):
            assert raw.call(command).startswith("-NOPERM"), command
        assert [raw.call(it).split()[0] for it in ("MULTI", f"XADD {readable} * a 1", "EXEC")] == [
            "+OK",
            "+QUEUED",
            "-NOPERM",
        ]
        assert raw.call("PSUBSCRIBE sensors/*") == "*3 psubscribe sensors/* :1"

    def denials():
        entries = map(json.loads, (broker.work / "audit.json").read_text().split("\n")[:-1])
        return {
            (it["api"]["operation"], it["resources"][0]["name"])
            for it in entries
            if it["message"] == "denial" and it["actor"]["user"]["name"] == name
        }

    broker.wait(
        "the denials are audited",
        lambda: denials() >= {("Write", readable), ("Read", writable), ("Create", missing), ("Read", "messages")},
    )


@pytest.mark.slow
def test_revoked_acl_ends_subscriptions_and_blocked_reads(broker, gateway):
    user = broker.user(name := unique("user"), "topic:sensors=read")
    with gateway.raw(user) as subscriber, gateway.raw(user) as reader:
        subscriber.call("SUBSCRIBE sensors/a")
        reader.send("XREAD BLOCK 0 STREAMS sensors@partition=0 $")
        gateway.wait_for_blocked(1)
        broker.cli.run("acls", "remove", name, "-y")
        assert subscriber.rest().startswith("-NOPERM") and reader.reply().startswith("-NOPERM")


@pytest.mark.slow
def test_silent_clients_and_deleted_users_are_disconnected(broker, gateway, raw):
    user = broker.user(name := unique("user"))
    with gateway.raw() as anonymous, gateway.raw(broker.root) as stalled, gateway.raw(user) as deleted:
        anonymous.send("")
        stalled.send("*1")
        broker.cli.run("users", "remove", name, "-y")
        assert (
            anonymous.rest().startswith("-NOAUTH")
            and "in time" in stalled.rest()
            and deleted.rest().startswith("-WRONGPASS")
        )
    assert raw.call("PING") == "+PONG"


@pytest.mark.slow
def test_one_user_leaves_connections_for_others(broker, cleanup):
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    gateway, user = RedisGateway(broker).start(), broker.user(unique("user"))
    cleanup.callback(gateway.kill)
    for _ in range(4687):
        cleanup.enter_context(gateway.raw(user))
    with gateway.raw() as excess, gateway.raw(broker.root) as other:
        assert "connections" in excess.call(f"AUTH {user.replace(':', ' ')}") and other.call("PING") == "+PONG"


def test_clients_are_listed(broker, gateway):
    with gateway.client(broker.root, client_name="listed", protocol=3) as client:
        client.xadd(topic := broker.topic(), {"a": 1})
        client.xrange(topic)
        [listed] = gateway.get("/clients?search=listed").ok()["clients"]
    assert (listed["user"], listed["records_in"], listed["records_out"]) == ("root", 1, 1) and listed[
        "details"
    ].startswith("RESP3 redis-py")


def test_tls(deploy):
    with deploy("redis-tls", Standalone) as broker:
        services = SupervisedServices(broker.enable_secure_mode(), ["redis"]).start()
        endpoint, password = (
            RedisEndpoint(services.urls["redis"].rpartition(":")[2]),
            (broker.secure / "admin.password").read_text().strip(),
        )
        assert endpoint.redis_cli(
            "--tls",
            "--cacert",
            broker.ca,
            "--user",
            "admin",
            "--pass",
            password,
            "-x",
            "XADD",
            "s",
            "1-0",
            "a",
            stdin=LARGE,
        ) == ["1-0"]
        assert endpoint.client(f"admin:{password}", ssl=True, ssl_ca_certs=broker.ca).xrange("s") == [
            (b"1-0", {b"a": LARGE.encode()})
        ]


def test_playground(started):
    with started("serve", "--playground", "--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0", *SMALL) as playground:
        endpoint = RedisEndpoint(playground.shown(r"redis://127.0.0.1:(\d+)\n"))
        assert endpoint.redis_cli("PUBLISH", "greetings", "hello") == ["0"]


@pytest.mark.slow
def test_nothing_is_acknowledged_while_the_broker_is_down(deploy):
    with deploy("redis-down", Standalone) as broker:
        gateway = RedisGateway(broker.start()).start()
        with gateway.raw() as writer, gateway.raw() as reader, gateway.raw() as subscriber:
            subscriber.call("SUBSCRIBE a")
            assert writer.call("XADD s 1-0 a 1") == "1-0"
            broker.node.kill()
            writer.send("XADD s * a 2")
            assert reader.call("XLEN s").startswith("-TRYAGAIN") and writer.reply().startswith(
                ("-TRYAGAIN", "-ERR the write may")
            )
            broker.start()
            assert [reader.call("XLEN s"), writer.call("PUBLISH a back"), subscriber.reply()] == [
                ":1",
                ":1",
                "*3 message a back",
            ]


@pytest.mark.slow
def test_acknowledged_messages_survive_the_loss_of_the_leader(cluster):
    cluster.start().create_topic("messages", 1, 3)
    first, second = RedisGateway(cluster).start(), RedisGateway(cluster).start()
    acknowledged = []

    def publish(writer):
        for number in range(300):
            if writer.call(f"PUBLISH a {number}") == ":0":
                acknowledged.append(number)

    with first.raw() as writer, second.raw() as subscriber, ThreadPoolExecutor() as pool:
        subscriber.call("SUBSCRIBE a")
        leader, publishing = cluster.leader("messages", 0), pool.submit(publish, writer)
        received = [subscriber.reply() for _ in range(20)]
        leader.kill()
        publishing.result()
        stored = [int(it[b"value"]) for _, it in second.client().xrange("messages")]
        received += [subscriber.reply() for _ in stored[20:]]
    assert acknowledged[-1] == 299 and stored == sorted({*stored, *acknowledged}) == [
        int(it.split()[-1]) for it in received
    ]
