"""Tests the dashboard and the alert rules with a real Prometheus, which scrapes a cluster from the chart."""

import contextlib
import json
import re
import subprocess

import pytest
import yaml

from system.deploy import prometheus
from system.deploy.chart import ALERTS, DASHBOARD, rules_of
from system.deploy.clients import Clients, Producer
from system.deploy.release import DOMAIN, PATIENT, http_get, install
from system.harness.cli import BINARY
from system.harness.foreground import Foreground
from system.harness.tools import run
from system.harness.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]

TIERED_BROKER = "127.0.0.1:9192"
VARIABLES = {"$job": "tailwater", "$instance": ".*", "$topic": ".*", "$group": ".*", "$__rate_interval": "1m"}


def start_tiered_broker(work):
    """Starts a broker with a tiered topic, because the pods share no bucket. Returns a job for the series of that topic and of links."""
    address, admin = TIERED_BROKER, "127.0.0.1:9744"
    flags = [
        "--listen",
        address,
        "--admin",
        admin,
        "--shards",
        "1",
        "--wal-size",
        "64MiB",
        "--remote-storage",
        f"file://{work}/bucket",
    ]
    Foreground(work / "tiered.log", ["serve", "--data-dir", work / "tiered", *flags])
    wait_until("the tiered broker is ready", lambda: http_get(f"http://{admin}/readyz")[0] == 200)
    run(BINARY, "topics", "create", "archive", "-c", "remote.storage.enable=true", "-b", address)
    return {
        "job_name": "tiered",
        "static_configs": [{"targets": [admin], "labels": {"job": "tailwater"}}],
        "metric_relabel_configs": [
            {"source_labels": ["__name__"], "regex": "tailwater_(topic_remote|topic_upload|link)_.*", "action": "keep"}
        ],
    }


def start_prometheus(work, release):
    job = {
        "job_name": "tailwater",
        "authorization": {"credentials": release.secrets["tailwater"]["admin-token"].decode()},
        "static_configs": [
            {"targets": [f"{pod.name}.tailwater-pods.{DOMAIN}:9644"], "labels": {"instance": pod.name}}
            for pod in release.pods
        ],
    }
    prometheus.start(work, [job, start_tiered_broker(work)], yaml.safe_load(ALERTS.read_text()))


def query(expression):
    """Runs a query that may have the dashboard's variables."""
    for name, value in VARIABLES.items():
        expression = expression.replace(name, value)
    return prometheus.query(expression)


def required_data():
    """Returns each query that must return data, with the labels that it must have."""
    dashboard = json.loads(DASHBOARD.read_text())
    targets = [target for panel in dashboard["panels"] for target in panel.get("targets", [])]
    queries = [(each["expr"], re.findall(r"{{(\w+)}}", each["legendFormat"])) for each in targets]
    queries += [(each["expr"], []) for each in dashboard["annotations"]["list"]]
    for variable in dashboard["templating"]["list"]:
        if variable["type"] == "query":
            selector, label = re.fullmatch(r"label_values\((.*), (\w+)\)", variable["query"]).groups()
            queries.append((selector, [label]))
    # A rule returns nothing while all is well, and `or` can hide an empty operand, so each selector is queried too.
    # test_kubelet.py scrapes the services.
    groups = [group for group in yaml.safe_load(ALERTS.read_text())["groups"] if group["name"] != "tailwater-services"]
    expressions = [each["expr"] for each in targets + rules_of({"groups": groups})]
    return queries + [(selector, []) for each in expressions for selector in re.findall(r"\w+{[^}]*}", each)]


def check_queries():
    pending = required_data()

    def have_data():
        pending[:] = [
            (text, labels) for text, labels in pending if not any(set(labels) <= set(each) for each in query(text))
        ]
        return not pending

    with contextlib.suppress(TimeoutError):
        wait_until("all queries return data", have_data, 90)
    assert not pending, "no data for:\n" + "\n".join(f"{text} {labels}" for text, labels in pending)


def wait_for_alerts(*expected, instance=None):
    """Waits until exactly these alerts fire. Those that depend on the machine's speed or on history are ignored."""
    ignored = "Tailwater(ProduceLatencyHigh|LatencyBudgetSpent|ShardSaturated|DiskFillingUp|FrequentControllerElections|Link.*)"
    firing = []

    def is_expected():
        firing[:] = query(f'ALERTS{{alertstate="firing", alertname!~"{ignored}"}}')
        is_elsewhere = any(each.get("instance", instance) != instance for each in firing)
        return not is_elsewhere and {each["alertname"] for each in firing} == {f"Tailwater{name}" for name in expected}

    try:
        wait_until(f"the alerts are {expected}", is_expected, 120)
    except TimeoutError as error:
        raise AssertionError(f"firing: {firing}") from error


def test_prometheus(work):
    release = install(work, {"config": {**PATIENT, "latency-target": "1s"}})
    start_prometheus(work, release)
    clients = Clients(",".join(f"{pod.name}.tailwater-pods.{DOMAIN}:9092" for pod in release.pods))
    clients.create_topic("orders")
    Producer(clients, "orders", work / "producer.log")
    for group in ("--group=billing", "--share-group=workers"):
        subprocess.Popen([BINARY, "consume", "orders", group, "--follow", *clients.options], stdout=subprocess.DEVNULL)
    # A client that keeps causing errors, by asking for a topic that does not exist.
    missing = 'while :; do kcat -L -t missing -X allow.auto.create.topics=false "$@"; sleep 1; done'
    subprocess.Popen(
        ["sh", "-c", missing, "sh", *clients.options], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
    )
    run(
        BINARY,
        "links",
        "create",
        "pods",
        "--from",
        f"{release.pods[0].name}.tailwater-pods.{DOMAIN}:9092",
        "--topics",
        "orders",
        "-b",
        TIERED_BROKER,
    )
    check_queries()
    wait_for_alerts()

    first, second, third = release.pods
    third.container.process.kill()
    wait_for_alerts("BrokerDown", "BrokerFenced", "UnderReplicatedPartitions", instance=third.name)
    third.start()
    wait_for_alerts()

    # Leave half of the reserve.
    disk = first.container.root / "data"
    filler = disk / "filler"
    free = int(run("df", "--output=avail", "-B1", disk).split()[1])
    run("fallocate", "--length", free - (16 << 20), filler)
    wait_for_alerts("DiskFull", "DiskSpaceLow", "UnderReplicatedPartitions", instance=first.name)
    filler.unlink()
    wait_for_alerts()

    for pod in (second, third):
        pod.container.process.kill()
    wait_until("the lost quorum alerts", lambda: query('ALERTS{alertname="TailwaterNoActiveController"}'), 120)
