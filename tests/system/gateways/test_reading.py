"""What every gateway does with undecodable records, compression bombs and open transactions."""

import gzip
import itertools
import re
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import urlsplit

import grpc
import pytest
import redis
from proton.utils import LinkDetached

from system.gateways import amqp_support, mqtt_client
from system.gateways.api_clients import Graphql, Grpc, grpc_fails, metric
from system.gateways.mqtt_gateway import PERSISTENT, Gateway, payloads_before
from system.gateways.redis_support import RedisEndpoint, without_times
from system.harness.batches import batch, record, zigzag
from system.harness.deployment import unique
from system.harness.services import ServicesProcess
from system.harness.web import authority, events, open_request, request

GZIP = 1
ROUTES = "--services-routes=" + ",".join(
    f"{it}/#={it}" for it in ("live", "tiny", "open", "retained", "committed", "stuck")
)
NAMED = "offset 1 of partition 0"


class Gateways(ServicesProcess):
    def __init__(self, broker):
        super().__init__(broker, ["mqtt", "amqp", "redis", "grpc", "graphql", "http"], ROUTES)
        self.redis = RedisEndpoint(urlsplit(self.urls["redis"]).port)

    def amqp(self):
        return amqp_support.Client(f"amqp://{authority(self.urls['amqp'])}")

    def mqtt(self, topic_filter, **options):
        client = self.broker.cleanup.enter_context(mqtt_client.Client(self.urls["mqtt"])).connected(**options)
        assert client.subscribe(topic_filter, qos=1) == [1]
        return client

    def peak_bytes(self):
        return int(re.search(r"VmHWM:\s+(\d+)", Path(f"/proc/{self.process.pid}/status").read_text())[1]) << 10


@pytest.fixture(scope="module")
def services(broker):
    return Gateways(broker).start()


def next_body(receiver):
    # Proton's body is a view that is valid only while its message lives.
    message = receiver.receive()
    return bytes(message.body)


def write_batch(broker, topic, records):
    data = batch(records, int(time.time() * 1000), attributes=GZIP, step=0, records=gzip.compress(b"".join(records), 4))
    response = broker.node.call(
        0,
        9,
        {
            "acks": -1,
            "timeout_ms": 60_000,
            "topic_data": [{"name": topic, "partition_data": [{"index": 0, "records": data}]}],
        },
    )
    assert response["responses"][0]["partition_responses"][0]["error_code"] == 0


def write_undecodable(broker, topic, headers=2_200_000):
    """Writes one batch of "before", a record with too many empty headers, and "after"."""
    body = b"\0\0" + zigzag(1) + zigzag(-1) * 2 + zigzag(headers) + bytes(2 * headers)
    write_batch(broker, topic, [record(0, 0, None, b"before"), zigzag(len(body)) + body, record(2, 0, None, b"after")])


@pytest.fixture(scope="module")
def topic(broker):
    write_undecodable(broker, topic := broker.topic())
    return topic


def test_subscribers_pass_an_undecodable_record(broker, services):
    online, offline = services.mqtt("live", **PERSISTENT), services.mqtt("live", **PERSISTENT)
    offline.disconnect()
    with services.redis.raw() as raw:
        raw.call("SUBSCRIBE live")
        write_undecodable(broker, "live")
        assert [raw.reply(), raw.reply()] == ["*3 message live before", "*3 message live after"]
    assert payloads_before(online, b"after") == [b"before"]
    uncached = Gateway(broker, ROUTES).start()
    assert payloads_before(uncached.resume(offline), b"after") == [b"before"]
    online.ping()
    for client in online, offline:
        notices = [uncached.resume(client).connack.properties.get("reason_string") for _ in range(2)]
        assert notices == ["messages may be lost: offset 1 of live-0 cannot be decoded", None]
    for process, name in (services, "mqtt"), (services, "redis"), (uncached, "mqtt"):
        assert metric(process, name, "dropped_messages_total") == 1
        broker.wait(
            "the record is logged",
            lambda log=process.log: re.search(
                'cannot decode records topic="?live"? partition=0 offset=1', log.read_text()
            ),
        )
    uncached.stop()


def test_redis_stream_names_an_undecodable_entry(services, topic):
    with services.redis.client(decode_responses=True) as client:
        before, after = client.xrange(topic, count=1), client.xrevrange(topic, count=1)
        assert [fields["value"] for _, fields in before + after] == ["before", "after"]
        with pytest.raises(redis.ResponseError) as caught:
            client.xrange(topic)
        first, undecodable = before[0][0], str(caught.value).split()[-1]
        assert client.xlen(topic) == 3
        assert client.xrange(topic, max=first) == client.xread({topic: 0})[0][1] == before
        assert client.xrange(topic, f"({undecodable}") == client.xread({topic: undecodable})[0][1] == after
        for read in (
            lambda: client.xrange(topic),
            lambda: client.xrevrange(topic, count=2),
            lambda: client.xread({topic: first}),
        ):
            with pytest.raises(redis.ResponseError, match=rf"{NAMED}.*ID \d+-2$"):
                read()


def test_amqp_stream_resumes_after_an_undecodable_record(services, topic):
    with services.amqp() as client:
        receiver = client.receiver(f"/topics/{topic}", amqp_support.start_at("first"))
        assert next_body(receiver) == b"before"
        with pytest.raises(LinkDetached, match=f"decode-error.*{NAMED}") as caught:
            receiver.receive()
        position = re.search(r"position ([\w.]+)", str(caught.value))[1]
        assert next_body(client.receiver(f"/topics/{topic}", amqp_support.start_at(position))) == b"after"


def test_grpc_resumes_after_an_undecodable_record(services, topic):
    call = Grpc(services)
    pages = [call("Read", topic=topic, offset=offset) for offset in (0, 2)]
    assert [([it.value for it in page.records], page.next_offset) for page in pages] == [
        ([b"before"], 1),
        ([b"after"], 3),
    ]
    with grpc_fails("DATA_LOSS", NAMED):
        call("Read", topic=topic, offset=1)
    stream = call("Subscribe", topic=topic, from_earliest=True)
    assert [next(stream).record.value for _ in range(2)] == [b"", b"before"]
    with pytest.raises(grpc.RpcError, match=NAMED):
        next(stream)
    stream = call("Subscribe", topic=topic, position=stream.details().split()[-1])
    assert [next(stream).record.value for _ in range(2)] == [b"", b"after"]
    stream.cancel()


def test_json_marks_an_undecodable_record_as_omitted(services, topic):
    url = f"{services.urls['http']}/v1/topics/{topic}"
    records = request("GET", f"{url}/records").ok()["records"]
    assert [(it["offset"], it["value_encoding"]) for it in records] == [(0, "text"), (1, "omitted"), (2, "text")]
    assert request("GET", f"{url}/records?limit=1").ok()["next_offset"] == 1
    with open_request("GET", f"{url}/events?from=earliest") as response:
        assert (
            list(itertools.islice((data for _, _, data in events(response) if data and "offset" in data), 3)) == records
        )
    page = Graphql(services)("query($t: String!) { records(topic: $t) { records { omitted } } }", t=topic)
    assert [it["omitted"] for it in page["records"]["records"]] == [False, True, False]


def test_rest_proxy_can_seek_past_an_undecodable_record(services, topic):
    def post(url, **body):
        return request("POST", url, body, {"Content-Type": "application/vnd.kafka.v2+json"})

    def read():
        return request("GET", f"{instance}/records", headers={"Accept": "application/vnd.kafka.binary.v2+json"})

    instance = post(f"{services.urls['http']}/consumers/{unique('group')}", **{"auto.offset.reset": "earliest"}).ok()[
        "base_uri"
    ]
    post(f"{instance}/assignments", partitions=[{"topic": topic, "partition": 0}]).ok(204)
    assert [it["offset"] for it in read().ok()] == [0]
    for _ in range(2):
        read().rejected(50002, f"offset 1 of {topic}-0")
    post(f"{instance}/positions", offsets=[{"topic": topic, "partition": 0, "offset": 2}]).ok(204)
    assert [it["offset"] for it in read().ok()] == [2]


@pytest.mark.slow
def test_readers_of_a_compression_bomb_share_limited_memory(broker, cleanup):
    write_batch(broker, topic := broker.topic(), [record(0, 0, None, bytes(100 << 20)), record(1, 0, None, b"after")])
    services = Gateways(broker).start()
    cleanup.callback(services.kill)
    before = services.peak_bytes()

    def read(_):
        with open_request("GET", f"{services.urls['http']}/v1/topics/{topic}/events?from=earliest") as response:
            assert any(data and data.get("value") == "after" for _, _, data in events(response))
        with services.redis.client() as client:
            assert client.xlen(topic) == 2

    with ThreadPoolExecutor(16) as pool:
        list(pool.map(read, range(16)))
    assert services.peak_bytes() - before < 300 << 20


@pytest.mark.slow
def test_batch_of_tiny_records_is_read_completely(broker, services):
    count, subscriber = 300_000, services.mqtt("tiny/wanted")
    wanted = range(0, count, 997)
    write_batch(
        broker,
        "tiny",
        [
            record(it, 0, b"tiny/wanted", b"%d" % it) if it in wanted else record(it, 0, None, None)
            for it in range(count)
        ],
    )
    assert [int(subscriber.message().payload) for _ in wanted] == list(wanted)
    with services.redis.client() as client:
        assert client.xlen("tiny") == count
        assert without_times(client.xrevrange("tiny", count=1)) == [(f"T-{count}", {})]


def test_header_key_that_is_not_utf8_can_be_read_but_not_written(broker, services):
    topic, call = broker.topic(), Grpc(services)
    with grpc_fails("INVALID_ARGUMENT", "UTF-8"):
        call("Produce", topic=topic, records=[{"headers": [{"raw_key": b"\xfe"}]}])
    with services.redis.client() as client:
        with pytest.raises(redis.ResponseError, match="UTF-8"):
            client.xadd(topic, {b"\xfe": 1})
        write_batch(broker, topic, [record(0, 0, None, None, [(b"\xfe", b"1")])])
        assert [fields for _, fields in client.xrange(topic)] == [{b"\xfe": b"1"}]
    assert call("Read", topic=topic).records[0].headers[0].raw_key == b"\xfe"


def open_transaction(broker, topic):
    producer = broker.producer({"transactional.id": unique("id")})
    producer.init_transactions()
    producer.list_topics(broker.topic(name=topic))
    producer.begin_transaction()
    producer.produce(topic, "uncommitted")
    producer.flush()
    return producer


@pytest.mark.slow
def test_new_subscribers_get_nothing_from_behind_an_open_transaction(broker, services):
    producer = open_transaction(broker, "open")
    broker.produce("open", ["old"])
    mqtt, stream = services.mqtt("open"), Grpc(services)("Subscribe", topic="open")
    with (
        services.redis.raw() as channel,
        services.redis.raw() as blocked,
        services.amqp() as amqp,
        Graphql(services).socket() as graphql,
    ):
        next(stream)
        channel.call("SUBSCRIBE open")
        blocked.send("XREAD BLOCK 0 STREAMS open $")
        receiver = amqp.receiver("/topics/open")
        graphql.subscribe(topic="open")
        graphql.event()
        broker.wait("XREAD is blocked", lambda: metric(services, "redis", "blocked_clients") == 1)
        broker.produce("open", ["new"])
        producer.commit_transaction()
        assert [mqtt.message().payload, next(stream).record.value, next_body(receiver)] == [b"new"] * 3
        assert channel.reply() == "*3 message open new"
        assert without_times(blocked.reply()) == "*1 *2 open *1 *2 T-3 *2 value new"
        assert graphql.event()["record"]["value"]["text"] == "new"
    stream.cancel()


@pytest.mark.slow
def test_retained_message_behind_an_open_transaction_arrives_once(broker, services):
    producer, publisher = open_transaction(broker, "retained"), services.mqtt("live/unused")
    publisher.publish("retained", b"kept", 1, retain=True)
    subscriber = services.mqtt("retained")
    producer.commit_transaction()
    publisher.publish("retained", b"end", 1)
    assert payloads_before(subscriber, b"end") == [b"kept"]


@pytest.mark.parametrize("commits", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_unsubscribe_waits_for_messages_behind_an_open_transaction(broker, services, commits):
    producer = open_transaction(broker, name := "committed" if commits else "stuck")
    with services.redis.raw() as channel:
        channel.call(f"SUBSCRIBE {name}")
        broker.produce(name, ["earlier"])
        channel.send("PING", "UNSUBSCRIBE")
        assert channel.reply() == "*2 pong "
        if not commits:
            assert channel.reply().startswith("-TRYAGAIN")
            channel.send("UNSUBSCRIBE")
        producer.commit_transaction()
        assert list(iter(channel.reply, f"*3 unsubscribe {name} :0")) == [f"*3 message {name} earlier"]
