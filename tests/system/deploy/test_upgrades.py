"""Scenarios that install and upgrade the chart with Helm, on a real API server."""

import re

import pytest

from system.deploy.chart import SERVICES
from system.deploy.clients import Clients, Producer
from system.deploy.control_plane import APPS, CORE, ControlPlane
from system.deploy.hub import enroll_site
from system.deploy.kubelet import Kubelet
from system.deploy.release import DOMAIN, PATIENT, certificate, http_get
from system.deploy.use_services import use_every_service
from system.harness.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]

BOOTSTRAP_HOST = f"tailwater.{DOMAIN}"
HOSTS = [f"tailwater-{ordinal}.tailwater-pods.{DOMAIN}" for ordinal in range(3)]
BROKERS = ",".join(f"{host}:9092" for host in HOSTS)
VALUES = {"config": PATIENT, "minReadySeconds": 0}


def fails(message):
    return pytest.raises(RuntimeError, match=re.escape(message))


def start_kubernetes(work):
    api = ControlPlane(work)
    return api, Kubelet(work, api)


def test_helm_scaling(work):
    api, kubelet = start_kubernetes(work)
    values = {
        **VALUES,
        "apply": {"file": {"topics": {"orders": {"partitions": 4, "configs": {"retention.ms": 2_592_000_000}}}}},
    }
    api.upgrade(values, "--wait")
    clients = Clients(BROKERS)
    assert len(clients.isrs("orders")) == 4
    producer = Producer(clients, "orders", work / "producer.log")
    with fails("broker 3 is not running"):
        clients.tailwater("check", "brokers", "--running", "0,3")

    # Without --wait, the hook starts before the new broker has joined.
    api.upgrade({**values, "replicas": 4})
    wait_until("the new broker has its share", lambda: sum(3 in isr for isr in clients.isrs("orders")) == 3)
    with fails("check-removal"):
        api.upgrade(values)
    assert "broker 3 has 3 replicas" in next(work.glob("tailwater-check-removal-*.log")).read_text()
    with fails("check-removal"):
        api.helm("rollback", "1")
    assert api.get(f"{APPS}/statefulsets/tailwater")["spec"]["replicas"] == 4
    # Helm leaves a refused rollback pending, which blocks upgrades.
    api.helm("rollback", "2")

    clients.tailwater("cluster", "decommission", "3", "--yes")
    api.upgrade(values, "--wait")
    wait_until("the pod is gone", lambda: len(kubelet.running) == 3)
    assert len(kubelet.starts) == 4, f"scaling restarted a pod: {kubelet.starts}"
    with fails("Forbidden"):
        api.upgrade({**values, "replicas": 5, "voters": 5})
    producer.finish()


def test_helm_rotation(work):
    api, kubelet = start_kubernetes(work)
    api.upgrade(VALUES, "--wait")
    installed, clients = api.secret("tailwater"), Clients(BROKERS)
    clients.create_topic("orders")
    producer = Producer(clients, "orders", work / "producer.log")
    old, new = "cluster-secret", "cluster-secret-2"
    for key, secondary in ((old, new), (new, old), (new, "")):
        kubelet.starts.clear()
        api.upgrade({**VALUES, "clusterSecret": {"key": key, "secondaryKey": secondary}}, "--wait")
        assert kubelet.starts == ["tailwater-2", "tailwater-1", "tailwater-0"], kubelet.starts
        producer.wait_for_progress()
    producer.finish()
    for container in kubelet.containers.values():
        assert container.environment["TAILWATER_CLUSTER_SECRET_FILE"].endswith(new)
        assert "different cluster secret" not in container.log.read_text()

    api.helm("uninstall")
    kept = api.secret("tailwater")
    assert kept.pop(new) != kept[old] and kept == installed
    assert len(api.get(f"{CORE}/persistentvolumeclaims")["items"]) == 3


def test_helm_services(work):
    api, _ = start_kubernetes(work)
    hub, upstream = enroll_site(work)
    login = ["security.protocol=SASL_SSL", "sasl.mechanism=SCRAM-SHA-256", "sasl.username=admin"]
    local = [
        *login,
        "sasl.password=file:/etc/tailwater/secrets/admin-password",
        "ssl.ca.location=/etc/tailwater/tls/ca.crt",
    ]
    api.create_secret("site", {"upstream.properties": upstream, "client.properties": "\n".join(local).encode()})
    api.create_secret("certificate", certificate(work, [BOOTSTRAP_HOST, f"*.tailwater-pods.{DOMAIN}"]))
    api.create_secret("jobs", {"url": b"http://127.0.0.1:9644/healthz"})
    file = {
        "topics": {"polled": {}},
        "schemas": {"names": {"type": "avro", "schema": '"string"'}},
        "pipelines": {"poll": {"source": {"http": {"url_secret": "url"}}, "output": {"topic": "polled"}}},
    }
    values = {
        **VALUES,
        "tls": {"secretName": "certificate", "admin": False},
        "sasl": {"enabled": True},
        "console": {"enabled": True, "service": True},
        "services": {"enabled": SERVICES, "jobSecretName": "jobs"},
        "edge": {"secretName": "site"},
        "apply": {"file": file},
    }
    api.upgrade(values, "--wait")
    password = api.secret("tailwater")["admin-password"].decode()
    use_every_service(BOOTSTRAP_HOST, "/data/analytics/tables", work / "ca.crt", password)

    clients = Clients(BROKERS, [*login, f"sasl.password={password}", f"ssl.ca.location={work}/ca.crt"])
    wait_until("the pipeline has used its secret", lambda: clients.values("polled"))
    for host in HOSTS:
        assert "names" in clients.tailwater("schemas", "list", f"--registry-url=https://{host}:8081")
        assert "amqp" in clients.tailwater("search", "messages", "writer:amqp", f"--analytics-url=https://{host}:8084")
        assert http_get(f"https://{host}:8081/subjects")[0] == 401
        assert http_get(f"https://{host}:8080")[0] == 200
        assert bool(http_get(f"https://{host}:8085/ready")[0]) == (host == HOSTS[0])
    assert "mqtt" in hub("consume", "sites.site.messages", "-o", "start", "--follow", "-n", "6")
