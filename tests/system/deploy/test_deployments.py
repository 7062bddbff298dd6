"""Scenarios that start brokers from the chart and from the compose file."""

import pytest

from system.deploy.chart import compose_services
from system.deploy.clients import Clients, Producer
from system.deploy.containers import Container, forward, publish
from system.deploy.release import DOMAIN, PATIENT, certificate, http_get, install
from system.deploy.use_services import use_every_service
from system.harness import network
from system.harness.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]


def restart_in_turn(release, producer):
    """Replaces the pods like a rolling update, waiting for nothing but the readiness probe."""
    for pod in reversed(release.pods):
        pod.container.stop()
        producer.wait_for_progress()
        pod.start()
        pod.wait_ready()
    producer.finish()


def wait_for_console(url):
    wait_until("the console responds", lambda: http_get(url)[0] == 200)


def test_standalone(work):
    release = install(work, {"replicas": 1, "config": {"num.partitions": 2}, "console": {"enabled": True}})
    (pod,) = release.pods
    clients = Clients(f"tailwater.{DOMAIN}:9092")
    clients.tailwater("topics", "create", "orders")
    clients.tailwater("produce", "orders", "kept")
    pod.container.stop()
    pod.start()
    pod.wait_ready()
    assert clients.values("orders") == ["kept"]
    assert clients.isrs("orders") == [{0}, {0}]
    assert "orders" in release.run_command_from_notes()
    assert http_get(f"http://{pod.address('admin')}/metrics")[0] == 401
    assert http_get(f"http://{pod.address('console')}")[0] == 0, "the console is reachable without port forwarding"


def test_rolling_restart(work):
    release = install(work, {"config": {**PATIENT, "follower.replication.throttled.rate": 1000}})
    hosts = [f"{pod.name}.tailwater-pods.{DOMAIN}:9092" for pod in release.pods]
    clients = Clients(",".join(hosts))
    wait_until("all brokers are listed", lambda: clients.brokers() == hosts)
    clients.create_topic("orders")
    restart_in_turn(release, Producer(clients, "orders", work / "producer.log"))

    # A pod that serves clients is not ready while a throttle keeps one of its replicas behind.
    pod, throttled = release.pods[2], "follower.replication.throttled.replicas"
    clients.create_topic("backlog", "--config", f"{throttled}=*")
    pod.container.stop()
    clients.tailwater("produce", "backlog", "x" * 10_000, "--count", "3000")
    pod.start()
    wait_until("the pod serves clients", lambda: pod.probe("readinessProbe", "/readyz")[0] == 200)
    wait_until("its other replicas are in sync", lambda: clients.isrs("orders") == [{0, 1, 2}] * 3)
    status, reason = pod.probe("readinessProbe")
    assert status == 503 and "not yet in sync" in reason, reason
    assert pod.container.execute(["tailwater", "check", "ready", "--in-sync"]).returncode == 2
    assert pod.probe("livenessProbe")[0] == 200
    clients.tailwater("topics", "alter", "backlog", "--reset", throttled)
    pod.wait_ready()
    assert Clients(hosts[2]).isrs("backlog") == [{0, 1, 2}] * 3


def test_secure_external(work):
    addresses = [f"kafka.example:{31000 + each}" for each in range(3)]
    publish("kafka.example", network.BRIDGE)
    values = {
        "config": PATIENT,
        "tls": {"secretName": "certificate", "admin": True},
        "sasl": {"enabled": True},
        "console": {"enabled": True, "service": True},
        "external": {"enabled": True, "type": "NodePort", "addresses": addresses},
    }
    names = [f"tailwater.{DOMAIN}", f"*.tailwater-pods.{DOMAIN}", "kafka.example"]
    release = install(work, values, {"certificate": certificate(work, names)})
    password = release.secrets["tailwater"]["admin-password"].decode()
    transport = ["security.protocol=SASL_SSL", f"ssl.ca.location={work}/ca.crt", "sasl.mechanism=SCRAM-SHA-256"]
    clients = Clients(",".join(addresses), [*transport, "sasl.username=admin", f"sasl.password={password}"])
    wait_until("all brokers are listed", lambda: clients.brokers() == addresses)
    clients.create_topic("orders")
    restart_in_turn(release, Producer(clients, "orders", work / "producer.log"))
    assert "orders" in release.run_command_from_notes()

    (work / "password").write_text(password)
    clients.tailwater("users", "add", "alice", "--password", f"file:{work}/password")
    alice = Clients(",".join(addresses), [*transport, "sasl.username=alice", f"sasl.password={password}"])
    assert alice.metadata()["topics"] == [], "a user without ACLs sees topics"

    (port,) = release.resources["Service", "tailwater-console"]["spec"]["ports"]
    wait_for_console(f"https://{release.pods[0].address(port['targetPort'])}")


def test_compose(work):
    services, containers = compose_services(), {}
    for host, (name, service) in enumerate(services.items(), 1):
        container = containers[name] = Container(
            work, name, cpus=service["cpus"], memory_bytes=int(service["mem_limit"])
        )
        container.add_disk(service["volumes"][0]["target"])
        publish(name, host)
        container.start(host, ["serve"], service["environment"])
        for port in service["ports"]:
            forward((port["host_ip"], int(port["published"])), container, port["target"])

    def wait_healthy(name):
        _, *command = services[name]["healthcheck"]["test"]
        wait_until(f"{name} is healthy", lambda: containers[name].execute(command).returncode == 0, 180)

    for name in services:
        wait_healthy(name)
    clients, inside = Clients("localhost:9092,localhost:9192"), Clients("tailwater-1:19092")
    wait_until(
        "all brokers are listed", lambda: clients.brokers() == ["localhost:9092", "localhost:9192", "localhost:9292"]
    )
    assert inside.brokers() == [f"{name}:19092" for name in services]
    clients.create_topic("orders")
    producer = Producer(clients, "orders", work / "producer.log")
    for name, container in containers.items():
        container.stop()
        producer.wait_for_progress()
        container.start(container.host, ["serve"], services[name]["environment"])
        wait_healthy(name)
    producer.finish()
    assert "orders" in containers["tailwater-1"].execute(["tailwater", "topics", "list"]).stdout
    wait_for_console("http://localhost:8080")
    use_every_service("localhost", "/data/analytics/tables")
