"""Many devices with their own users: what they cost while idle, and that they survive failures.

`--devices N` sets the size of the fleet.
"""

import hashlib
import json
import os
import resource
import ssl
import time
import zlib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from system.gateways.intruder import OtherServices
from system.gateways.mqtt_client import PUBACK, Client
from system.gateways.mqtt_gateway import NOT_AUTHORIZED, PERSISTENT, closing_reason
from system.gateways.redis_support import RedisEndpoint
from system.harness.cluster import StableCluster, Standalone
from system.harness.mosquitto import self_signed_certificate
from system.harness.process import TIMEOUT_S
from system.harness.services import ServicesProcess, create_service_users
from system.harness.waiting import wait_until
from system.harness.web import authority

SCRAM_SHA_256, ITERATIONS = 1, 4096
USERS_PER_REQUEST = 200


@pytest.fixture(scope="module", autouse=True)
def many_files():
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)


def in_parallel(function, items):
    with ThreadPoolExecutor(400) as pool:
        return list(pool.map(function, items))


def create_users(broker, names):
    """Creates users with different passwords, and returns them as NAME:PASSWORD."""
    passwords = {name: os.urandom(12).hex() for name in names}

    def upsertion(name):
        salt = os.urandom(16)
        salted = hashlib.pbkdf2_hmac("sha256", passwords[name].encode(), salt, ITERATIONS)
        return {
            "name": name,
            "mechanism": SCRAM_SHA_256,
            "iterations": ITERATIONS,
            "salt": salt,
            "salted_password": salted,
        }

    for start in range(0, len(names), USERS_PER_REQUEST):
        upsertions = in_parallel(upsertion, names[start : start + USERS_PER_REQUEST])
        results = broker.running()[0].call(51, 0, {"deletions": [], "upsertions": upsertions})["results"]
        assert {result["error_code"] for result in results} == {0}
    return [f"{name}:{password}" for name, password in passwords.items()]


def allow_devices(broker):
    broker.cli.run("acls", "allow", "User:*", "publish", "mqtt:devices/%u/telemetry")
    broker.cli.run("acls", "allow", "User:*", "subscribe", "mqtt:devices/%u/commands")


def cpu_seconds(process):
    user, system = Path(f"/proc/{process.process.pid}/stat").read_text().rpartition(")")[2].split()[11:13]
    return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")


def measure_idle(broker, gateways, polls):
    """Waits until the gateways have asked for changes `polls` times, and returns the brokers' requests and logins."""

    def total(name, **labels):
        return sum(node.metric(name, **labels) for node in broker.running())

    def counts():
        return total("request_seconds_count"), total("authentications_total")

    def has_polled():
        time.sleep(2)  # Scraping costs the brokers CPU time.
        return total("request_seconds_count", api="ApiVersions") >= polled + polls

    processes = [*gateways, *broker.running()]
    before, polled = counts(), total("request_seconds_count", api="ApiVersions")
    started, cpu = time.monotonic(), list(map(cpu_seconds, processes))
    wait_until("the gateways have polled", has_polled, TIMEOUT_S)
    seconds = time.monotonic() - started
    percent = [f"{it}: {100 * (cpu_seconds(it) - used) / seconds:.2f}%" for it, used in zip(processes, cpu)]
    requests, logins = (after - earlier for after, earlier in zip(counts(), before))
    broker.say(f"idle for {seconds:.0f} s: {requests:.0f} requests, {logins:.0f} logins, CPU of {', '.join(percent)}")
    return requests, logins


@pytest.mark.slow
def test_idle_users_cost_no_requests_and_no_audit_entries(deploy, cleanup):
    def device_entries():
        entries = [json.loads(line) for log in logs for line in log.read_text().split("\n")[:-1]]
        return [it for it in entries if it["message"] == "authentication" and "device-" in json.dumps(it)]

    with deploy("idle", Standalone) as broker:
        logs = [broker.work / "broker.audit", broker.work / "services.audit"]
        broker.enable_acls().start("--audit-log", logs[0]).topic(name="messages")
        allow_devices(broker)
        flags = [*create_service_users(broker, ["mqtt"]), "--services-audit-log", logs[1]]
        services = ServicesProcess(broker, ["mqtt", "redis"], *flags).start()
        redis = RedisEndpoint(authority(services.urls["redis"]).split(":")[1])

        def connect(user):
            client = cleanup.enter_context(Client(services.urls["mqtt"])).connected(user=user, **PERSISTENT)
            assert client.subscribe(f"devices/{user.split(':')[0]}/commands", qos=1) == [1]
            return client, cleanup.enter_context(redis.raw(user))

        # The second wait outlasts the minute after which other services would verify a login.
        users = create_users(broker, [f"device-{number}" for number in range(200)])
        connections = in_parallel(connect, users[:10])
        few_requests, few_logins = measure_idle(broker, [services], polls=30)
        connections += in_parallel(connect, users[10:])
        measure_idle(broker, [services], polls=10)
        audited = device_entries()
        requests, logins = measure_idle(broker, [services], polls=120)
        assert requests / 120 < 1.5 * few_requests / 30 and logins <= 4 * few_logins + 4
        assert audited and device_entries() == audited

        # Neither a new user, nor a rule or an ACL for all users, makes the fleet log in again.
        logins = broker.node.metric("authentications_total")
        broker.user("newcomer", "topic:messages=read")
        broker.cli.run("acls", "allow", "User:*", "subscribe", "mqtt:news/#")
        broker.cli.run("acls", "allow", "User:*", "read", "topic:public")
        broker.cli.run("users", "remove", "device-7", "-y")
        mqtt_client, redis_client = connections[7]
        assert closing_reason(mqtt_client) == NOT_AUTHORIZED and redis_client.rest().startswith("-WRONGPASS")
        measure_idle(broker, [services], polls=6)
        assert broker.node.metric("authentications_total") - logins < 20

        # A standalone broker counts its versions anew after a restart.
        broker.node.kill()
        broker.node.start_and_wait()
        broker.cli.run("users", "remove", "device-8", "-y")
        assert connections[8][1].rest().startswith("-WRONGPASS")
        assert connections[9][1].call("PING") == "+PONG"


class Device:
    """A client that connects to its gateway, or to the other one, whenever it has no connection."""

    def __init__(self, user, gateways, tls):
        self.user, self.name, self.gateways, self.tls = user, user.split(":")[0], gateways, tls
        self.client, self.has_session, self.received = None, False, set()

    def close(self):
        if self.client:
            self.client.close()
        self.client = None

    def retry(self, action):
        """Calls `action` with a connection until that lasts."""

        def attempt():
            try:
                if self.client or self.connect():
                    return [action(self.client)]
            except ConnectionError, ssl.SSLError:
                pass
            return self.close()

        return wait_until(f"{self.name} is served", attempt, TIMEOUT_S, pause_max_s=1)[0]

    def connect(self):
        gateway = next(it for it in self.gateways if it.process)
        source = f"127.0.1.{1 + zlib.crc32(self.name.encode()) % 200}"
        self.client = Client(gateway.urls["mqtt"], ca=self.tls, timeout_s=TIMEOUT_S, source=source)
        connack = self.client.connect(self.name, user=self.user, **PERSISTENT)
        assert connack.reason not in (0x86, NOT_AUTHORIZED), connack
        assert connack.reason or connack.session_present or not self.has_session, f"{self.name} has lost its session"
        return connack.reason == 0

    def join(self, neighbor):
        filters = [f"devices/{it}/commands" for it in (self.name, neighbor.name, "+")]
        assert self.retry(lambda client: client.subscribe(*filters, "#", qos=1)) == [1, *[NOT_AUTHORIZED] * 3]
        self.has_session = True

    def receive_and_report(self, command):
        """Waits for a command, asserts that all messages are for this device, and reports it as telemetry."""

        def receive(client):
            while command not in self.received:
                message = client.message()
                assert message.topic == f"devices/{self.name}/commands", message
                self.received.add(message.payload.decode())
            return client.publish(f"devices/{self.name}/telemetry", f"{command} done", 1).reason

        assert self.retry(receive) == 0


@pytest.mark.slow
@pytest.mark.timeout(3600)
def test_fleet_survives_the_loss_of_a_gateway_and_a_node(pytestconfig, deploy, cleanup):
    def command_all(command):
        def send(client):
            names = [f"devices/{it.name}/commands" for it in batch]
            client.send(*(client.encode.publish(name, command, 1, id=id) for id, name in enumerate(names, 1)))
            assert {client.expect(PUBACK).reason for _ in batch} == {0}

        for start in range(0, len(devices), 500):
            batch = devices[start : start + 500]
            backend.retry(send)
        in_parallel(lambda device: device.receive_and_report(command), devices)
        cluster.say(f"all devices have reported {command}")

    count = pytestconfig.getoption("devices")
    with deploy("fleet", StableCluster) as cluster:
        cluster.configure({"broker.session.timeout.ms": 12_000}).enable_acls().start()
        cluster.topic(partitions=3, name="messages")
        allow_devices(cluster)
        ca, key = self_signed_certificate(cluster.work)
        flags = [*create_service_users(cluster, ["mqtt"]), "--services-tls-cert", ca, "--services-tls-key", key]
        gateways = []
        for node in cluster.running()[:2]:
            cluster.sasl_bootstrap = node.listeners.rpartition("//")[2]
            gateways.append(ServicesProcess(cluster, ["mqtt"], *flags, ca=ca).start())

        tls = ssl.create_default_context(cafile=ca)
        users = create_users(cluster, [f"device-{number}" for number in range(count)])
        devices = [Device(user, gateways[:: 1 if number % 2 else -1], tls) for number, user in enumerate(users)]
        backend = Device(cluster.user("backend", "mqtt:devices/+/commands=publish"), gateways, tls)
        for device in [backend, *devices]:
            cleanup.callback(device.close)
        cluster.say(f"{count} users exist")

        in_parallel(lambda number: devices[number].join(devices[number - 1]), range(count))
        cluster.say("all devices have subscribed")
        command_all("first")
        # The first measurement includes the storing of the sessions' acknowledgements.
        for polls in (20, 40):
            measure_idle(cluster, gateways, polls)

        used = sum(map(cpu_seconds, gateways))
        for device in devices:
            device.retry(Client.ping)
        cluster.say(
            f"a ping of every device has cost the gateways {sum(map(cpu_seconds, gateways)) - used:.2f} s of CPU"
        )

        # The lost node is the surviving gateway's only bootstrap server, tells it of changes, and leads the state topic.
        lost = cluster.nodes[1]
        cluster.move_leader("_tailwater_mqtt", 0, lost)
        gateways[1].kill()
        lost.kill()
        cluster.say(f"killed a gateway and {lost}")
        command_all("second")

        keys = {
            (it.key().decode(), it.value().decode()) for index in range(3) for it in cluster.consume("messages", index)
        }
        reports = {(f"devices/{it.name}/telemetry", f"{word} done") for it in devices for word in ("first", "second")}
        assert reports <= keys
        measure_idle(cluster, gateways[:1], polls=30)

        revoked = devices[-1]
        revoked.retry(Client.ping)
        cluster.cli.run("users", "remove", revoked.name, "-y")
        cluster.say("removed a user")
        assert revoked.client.until_closed()[-1].reason == NOT_AUTHORIZED
        cluster.say("its connection is closed")

        # Close the connections first, because Proton's `select` fails on file descriptors above 1,023.
        for device in devices:
            device.close()
        others = OtherServices(cluster).start()
        for device in devices[: -1 : count // 2]:
            others.assert_locked_out(device.user, f"devices/{device.name}/telemetry", "second done")
