"""Scenarios that run the chart and the project's image on real Kubernetes nodes."""

import json
import re

import pytest

from system.deploy import prometheus
from system.deploy.chart import SERVICES, render
from system.deploy.clients import Clients, Producer
from system.deploy.control_plane import CORE
from system.deploy.hub import enroll_site
from system.deploy.kubernetes import SMALL_BROKERS
from system.deploy.release import DOMAIN, certificate
from system.harness.cli import BINARY
from system.harness.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.kubelet, pytest.mark.timeout(1800)]

BOOTSTRAP_HOST = f"tailwater.{DOMAIN}"
VALUES = {**SMALL_BROKERS, "image": {"tag": "test"}}
SHARED_CPUS_WARNING = "deploy.md#exclusive-cpus"


def in_pod(k8s, *arguments, **options):
    return k8s.kubectl("exec", "--stdin", "tailwater-0", "--", "tailwater", *arguments, **{"input": "", **options})


def check_commands_in_pod(k8s, notes):
    """Checks that commands need no flags in a pod, and reach all three brokers."""
    in_pod(k8s, "topics", "create", "greetings", "--partitions=3")
    in_pod(k8s, "produce", "greetings", "hello", "--count=30")
    assert in_pod(k8s, "consume", "greetings", "--offsets=start:end").split() == ["hello"] * 30

    # Run the commands that Helm has printed, without the shell's redirection.
    outputs = {}
    for command in re.findall(r"kubectl .* exec .* -- tailwater ([^>\n]*)", notes):
        name, *flags = command.split()
        # Without a terminal, `top` prints tables until it is stopped.
        outputs[name] = in_pod(k8s, name, *flags, *(["--once"] if name == "top" else []))
    assert "greetings" in outputs["topics"]
    assert "socket_queue" in outputs["latency"]
    assert {row["broker"] for row in json.loads(in_pod(k8s, "top", "--once", "--format=json"))} == {0, 1, 2}

    # The command fails if a part is missing.
    assert len(json.loads(outputs["bundle"])["nodes"]) == 3
    for secret in k8s.secret("tailwater").values():
        assert secret.decode() not in outputs["bundle"]
    # Without `-o`, the command needs a directory that it can write to.
    in_pod(k8s, "bundle")


def evict(k8s, pod):
    """Evicts a pod as `kubectl drain` does. Returns False if the disruption budget forbids that."""
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
    status, body = k8s.request("POST", f"{CORE}/pods/{pod}/eviction", eviction)
    assert status in (201, 429), body
    return status == 201


def test_commands_and_maintenance(k8s, work):
    k8s.build_image(BINARY, "test")
    k8s.add_nodes(3)
    notes = k8s.upgrade(VALUES, "--wait")
    nodes = {pod["metadata"]["name"]: pod["spec"]["nodeName"] for pod in k8s.get(f"{CORE}/pods")["items"]}
    assert sorted(nodes.values()) == sorted(k8s.nodes)
    assert "WARNING: The pods cannot have exclusive CPUs" in notes
    assert SHARED_CPUS_WARNING in k8s.kubectl("logs", "tailwater-0")
    check_commands_in_pod(k8s, notes)

    clients = Clients(f"{BOOTSTRAP_HOST}:9092")
    clients.create_topic("orders")
    producer = Producer(clients, "orders", work / "producer.log")

    # The drained broker cannot leave its volume's node, so the budget protects the others until that node is back.
    k8s.kubectl("drain", nodes["tailwater-1"], "--delete-emptydir-data")
    producer.wait_for_progress()
    assert not evict(k8s, "tailwater-2")
    k8s.kubectl("uncordon", nodes["tailwater-1"])
    wait_until("the budget allows the next eviction", lambda: evict(k8s, "tailwater-2"), 300, 1)

    k8s.upgrade({**VALUES, "config": {**VALUES["config"], "num.partitions": 2}}, "--wait")
    producer.wait_for_progress()
    producer.finish()


def test_exclusive_cpus(k8s):
    k8s.build_image(BINARY, "test")
    # The settings of docs/deploy.md.
    k8s.add_nodes(1, {"cpuManagerPolicy": "static", "reservedSystemCPUs": "0"})
    resources = {"cpu": 1, "memory": "1Gi"}
    notes = k8s.upgrade({**VALUES, "replicas": 1, "resources": {"requests": resources, "limits": resources}}, "--wait")

    assert "WARNING" not in notes
    log = k8s.kubectl("logs", "tailwater-0")
    assert SHARED_CPUS_WARNING not in log and re.search(r"shards +1 on CPUs [1-9]", log), log


def wait_for_alerts(*expected):
    """Waits until exactly these alerts of brokers that are down and of services fire."""
    selector = 'ALERTS{alertstate="firing", alertname=~"Tailwater(BrokerDown|ServiceDown|JobFailing)"}'

    def is_expected():
        return {alert["alertname"].removeprefix("Tailwater") for alert in prometheus.query(selector)} == set(expected)

    wait_until(f"the alerts are {expected}", is_expected, 300, 1)


def start_prometheus(k8s, values, target_count):
    """Scrapes a release as its ServiceMonitor says. That is only rendered, because there is no Prometheus Operator."""
    monitoring = {
        "serviceMonitor": {"enabled": True, "userSecretName": "prometheus"},
        "prometheusRule": {"enabled": True},
    }
    resources = render({**values, "monitoring": monitoring})
    jobs = prometheus.jobs_of(resources["ServiceMonitor", "tailwater"], k8s)
    prometheus.start(k8s.work, jobs, resources["PrometheusRule", "tailwater"]["spec"])

    wait_until("all targets are up", lambda: len(prometheus.query("up == 1")) == target_count, 300, 1)
    wait_for_alerts()


def prepare_secure_release(k8s):
    """Starts one node and creates the Secrets. Returns values with TLS, SASL and a user for Prometheus."""
    k8s.build_image(BINARY, "test")
    k8s.add_nodes(1)
    k8s.create_secret("certificate", certificate(k8s.work, [BOOTSTRAP_HOST, f"*.tailwater-pods.{DOMAIN}"]))
    k8s.create_secret("prometheus", {"username": b"prometheus", "password": b"the password of Prometheus"})
    file = {
        "users": {"prometheus": {"password": "env:password"}},
        "acls": [{"principal": "User:prometheus", "resource": "cluster", "allow": ["describe"]}],
    }
    return {
        **VALUES,
        "antiAffinity": "preferred",
        "resources": {"requests": {"cpu": "200m"}},
        "tls": {"secretName": "certificate", "admin": True},
        "sasl": {"enabled": True},
        # The user of docs/deploy.md.
        "apply": {"secretName": "prometheus", "file": file, "flags": ["--allow-lockout"]},
    }


def test_secure_commands_and_scraping(k8s):
    values = prepare_secure_release(k8s) | {"services": {"enabled": ["registry", "http"]}}
    check_commands_in_pod(k8s, k8s.upgrade(values, "--wait"))
    start_prometheus(k8s, values, target_count=3 * 3)
    in_pod(k8s, "schemas", "list")

    in_pod(k8s, "users", "remove", "prometheus", "--execute")
    wait_for_alerts("ServiceDown")


def test_every_service_is_scraped_and_a_failing_job_alerts(k8s, work):
    values = prepare_secure_release(k8s)
    _, upstream = enroll_site(work)
    login = ["security.protocol=SASL_SSL", "sasl.username=admin", "ssl.ca.location=/etc/tailwater/tls/ca.crt"]
    local = "\n".join([*login, "sasl.password=file:/etc/tailwater/secrets/admin-password"])
    k8s.create_secret("site", {"upstream.properties": upstream, "client.properties": local.encode()})
    k8s.create_secret("jobs", {"url": b"http://127.0.0.1:1/unreachable"})
    values |= {"services": {"enabled": SERVICES, "jobSecretName": "jobs"}, "edge": {"secretName": "site"}}
    k8s.upgrade(values, "--wait")
    # Each pod has a broker and the services, and the first one also the edge service.
    start_prometheus(k8s, values, target_count=3 * (1 + len(SERVICES)) + 1)

    pipeline = {"source": {"http": {"url_secret": "url"}}, "output": {"topic": "polled"}}
    in_pod(k8s, "apply", "--file=-", input=json.dumps({"topics": {"polled": {}}, "pipelines": {"poll": pipeline}}))
    wait_for_alerts("JobFailing")
    in_pod(k8s, "pipelines", "delete", "poll", "--yes")
    wait_for_alerts()
