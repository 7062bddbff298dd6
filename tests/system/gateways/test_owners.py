"""Strangers and greedy users together cannot exclude a modest user or the administrator from any service."""

import base64
import contextlib
import re
import resource
import socket
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psycopg
import pytest
from confluent_kafka.admin import ScramCredentialInfo, ScramMechanism, UserScramCredentialUpsertion

from system.gateways.api_clients import Graphql, Grpc, metric
from system.gateways.mqtt_client import Client, varint
from system.gateways.redis_support import RedisEndpoint
from system.harness.cluster import StableCluster, Standalone
from system.harness.deployment import unique
from system.harness.ports import free_port
from system.harness.services import ServicesProcess, create_service_users
from system.harness.waiting import wait_until
from system.harness.web import authority, request

NAMES = ["mqtt", "amqp", "redis", "grpc", "graphql", "http", "console", "analytics"]
MEMORY_BYTES = 256 << 20
UPGRADE = (
    b"GET /mqtt HTTP/1.1\r\nHost: localhost\r\nConnection: upgrade\r\nUpgrade: websocket\r\n"
    b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: MDEyMzQ1Njc4OWFiY2RlZg==\r\nSec-WebSocket-Protocol: mqtt\r\n\r\n"
)
# The listener, and the start of a handshake that never ends.
UNFINISHED = {
    "mqtt": ("mqtt", b"\x10" + varint(250_000) + b"\0\4MQTT\5" + bytes(200_000)),
    "websocket": ("mqtt", UPGRADE + b"\x82\xff" + (250_000).to_bytes(8) + b"mask" + bytes(200_000)),
    "amqp": ("amqp", b"AMQP\3\1\0\0\0\0"),
    "redis": ("redis", b"AUTH " + b"x" * 18_000),
    "grpc": ("grpc", b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0"),
    "http": ("http", b"GET /v1/topics HTTP/1.1\r\nPadding: " + b"x" * 60_000),
    "postgres": ("postgres", (1000).to_bytes(4)),
    "console": (
        "console",
        b"POST /sign-in HTTP/1.1\r\nHost: localhost\r\nOrigin: http://localhost\r\nContent-Length: 9\r\n\r\n",
    ),
}


@pytest.fixture(scope="module", params=["one-node", pytest.param("three-nodes", marks=pytest.mark.slow)])
def deployment(request, deploy):
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    with deploy("owners", Standalone if request.param == "one-node" else StableCluster) as broker:
        broker.enable_acls()
        if request.param == "one-node":
            broker.start()
        else:
            for node in broker.add_voters("--cluster-secret-file", broker.secret_file()):
                broker.sasl_bootstrap = f"127.0.0.1:{free_port()}"
                node.listeners = f"PLAINTEXT://{node.address},SASL_PLAINTEXT://{broker.sasl_bootstrap}"
                node.start()
            broker.wait_until_replicated()
        broker.topic(name="messages")
        yield broker


class Services(ServicesProcess):
    """All listeners in one process with little memory, and a modest user whose device is connected."""

    def __init__(self, broker, memory_bytes=MEMORY_BYTES):
        self.postgres_port = free_port()
        super().__init__(broker, NAMES, *create_service_users(broker, NAMES), f"--services-memory={memory_bytes}")
        self.flags += ["--analytics-postgres", f"127.0.0.1:{self.postgres_port}"]
        self.flags += ["--analytics-dir", self.log.with_suffix("")]
        self.redis = RedisEndpoint(self.port("redis"))
        self.modest = broker.user(unique("modest"), "topic:messages=read,write")

        # The administrator is not a super user.
        self.administrator = broker.user(unique("administrator"), "cluster=alter", "topic:messages=read,write")

    def port(self, name):
        return self.postgres_port if name == "postgres" else int(authority(self.urls[name]).split(":")[1])

    def used_bytes(self):
        """Returns the resident anonymous memory, which is what --services-memory limits."""
        return int(re.search(r"RssAnon:\s+(\d+)", Path(f"/proc/{self.process.pid}/status").read_text())[1]) << 10

    def postgres(self, user):
        return psycopg.connect(f"postgresql://{user}@127.0.0.1:{self.postgres_port}", autocommit=True)

    def check_all_serve(self, device):
        """Uses each listener as the administrator and as the modest user, with large messages."""
        assert device.publish("a", bytes(900_000), qos=1).reason == 0
        for user in self.administrator, self.modest:
            query = {"sql": "SELECT repeat('x', 500000)"}
            assert request("POST", self.urls["analytics"] + "/v1/query", query, user=user).ok()["rows"]
            # GraphQL reserves up to 132 times a request's size, and the administrators' reserve is 8 MiB here.
            assert Graphql(self, user).produce("messages", "x" * 20_000)
            Grpc(self, user).produce("messages", bytes(500_000))
            request("GET", self.urls["http"] + "/v1/topics", user=user).ok()
            with self.redis.client(user) as client:
                assert len(client.echo(bytes(2 << 20))) == 2 << 20
            with self.postgres(user) as session:
                assert session.execute("SELECT 1").fetchall() == [(1,)]
            with Client(self.urls["mqtt"]) as client:
                client.connected(user=user)
        assert request("GET", self.urls["console"] + "/sign-in").status == 200


@pytest.fixture(scope="module")
def services(deployment):
    return Services(deployment).start()


@pytest.fixture
def device(services, cleanup):
    return cleanup.enter_context(Client(services.urls["mqtt"])).connected(user=services.modest)


def create_users(broker, count):
    """Creates users without ACLs in one request, and returns them as NAME:PASSWORD."""
    names = [unique("user") for _ in range(count)]
    credential = ScramCredentialInfo(ScramMechanism.SCRAM_SHA_256, 4096)
    upsertions = [UserScramCredentialUpsertion(name, credential, b"password", b"salt" * 4) for name in names]
    for future in broker.admin.alter_user_scram_credentials(upsertions, request_timeout=120).values():
        future.result()
    return [f"{name}:password" for name in names]


@pytest.mark.parametrize("protocol", UNFINISHED)
def test_unfinished_handshakes_displace_only_each_other(services, device, cleanup, protocol):
    listener, start = UNFINISHED[protocol]
    for index in range(1250):
        source = (f"127.0.1.{1 + index % 5}", 0)
        with contextlib.suppress(ConnectionError):
            stranger = socket.create_connection(("127.0.0.1", services.port(listener)), source_address=source)
            cleanup.enter_context(stranger).sendall(start)

    services.check_all_serve(device)

    # The evicted connections' pages go back within a second. After 10 s, the others would have timed out.
    wait_until("memory is not short", lambda: services.used_bytes() < MEMORY_BYTES * 3 // 4, seconds=5)


def fill_buffers(deployment, services, cleanup):
    """Lets several users send Redis commands that they never finish."""
    for user in create_users(deployment, 8):
        # The smaller commands take what the larger ones leave.
        for size in [4 << 20] * 12 + [256 << 10] * 24 + [32 << 10] * 24:
            with contextlib.suppress(ConnectionError):
                greedy = cleanup.enter_context(services.redis.raw(user))
                greedy.socket.sendall(b"*2\r\n$4\r\nECHO\r\n$%d\r\n%s" % (size, bytes(size - 1)))


def test_unfinished_commands_of_several_users_leave_memory_for_others(deployment, services, device, cleanup):
    fill_buffers(deployment, services, cleanup)
    services.check_all_serve(device)


def test_administrators_query_runs_while_others_fill_the_least_memory(deployment, cleanup):
    def query(sql, user):
        return request("POST", small.urls["analytics"] + "/v1/query", {"sql": sql}, user=user)

    small = Services(deployment, 128 << 20).start()
    cleanup.callback(small.kill)
    fill_buffers(deployment, small, cleanup)
    for user in create_users(deployment, 3):
        query("SELECT 1", user).ok()

    # This query is larger than the others' idle workers, and runs for long enough to be measured.
    assert query("SELECT count(DISTINCT value) FROM range(100000)", small.administrator).ok()["rows"] == [[100000]]


def test_unfinished_bodies_of_several_users_leave_memory_for_others(deployment, services, device, cleanup):
    size, before = 4 << 20, services.used_bytes()
    head = b"POST /v1/topics/messages/records HTTP/1.1\r\nHost: localhost\r\nAuthorization: Basic %s\r\n"
    for user in create_users(deployment, 8):
        start = head % base64.b64encode(user.encode()) + b"Content-Length: %d\r\n\r\n" % size
        for _ in range(14):
            with contextlib.suppress(ConnectionError):
                greedy = cleanup.enter_context(socket.create_connection(("127.0.0.1", services.port("http"))))
                greedy.sendall(start + bytes(size - 1))

    assert services.used_bytes() - before < MEMORY_BYTES * 5 // 8, "buffers may take half of the memory"
    services.check_all_serve(device)


def test_users_who_take_all_sessions_lose_some_to_others(deployment, services, device, cleanup):
    for user in create_users(deployment, 3):
        with pytest.raises(psycopg.OperationalError, match="connections for one user"):
            for _ in range(128):
                cleanup.enter_context(contextlib.closing(services.postgres(user)))

    services.check_all_serve(device)


@pytest.mark.slow
def test_each_device_can_have_its_own_user(deployment, services, device, cleanup):
    with ThreadPoolExecutor(8) as threads:
        for connection in threads.map(services.redis.raw, create_users(deployment, 1100)):
            cleanup.enter_context(connection)

    assert metric(services, "redis", "logins", deployment.root) >= 1100
    with services.redis.raw(deployment.user(unique("newcomer"))), services.redis.raw(deployment.root):
        services.check_all_serve(device)
