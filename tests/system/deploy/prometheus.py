"""A real Prometheus, and a model of how the Prometheus Operator configures it from a ServiceMonitor."""

import json
import re
import subprocess
import urllib.parse

import yaml

from system.deploy.chart import NAMESPACE, rules_of
from system.deploy.release import http_get
from system.harness.tools import tool
from system.harness.waiting import wait_until

ADDRESS = "127.0.0.1:9090"


def start(work, jobs, rules):
    """Starts Prometheus with alerts that fire at once, because the unit tests cover their delays."""
    for rule in rules_of(rules):
        rule.pop("for", None)
    (work / "rules.yaml").write_text(yaml.safe_dump(rules))
    config = {
        "global": {"scrape_interval": "2s", "evaluation_interval": "2s"},
        "rule_files": ["rules.yaml"],
        "scrape_configs": jobs,
    }
    (work / "prometheus.yaml").write_text(yaml.safe_dump(config))

    flags = ["--config.file=prometheus.yaml", "--storage.tsdb.path=tsdb", f"--web.listen-address={ADDRESS}"]
    subprocess.Popen([tool("prometheus"), *flags], cwd=work, stderr=(work / "prometheus.log").open("w"))
    wait_until("Prometheus is ready", lambda: http_get(f"http://{ADDRESS}/-/ready")[0] == 200)


def query(expression):
    """Returns the labels of the series that have a number as their value."""
    status, body = http_get(f"http://{ADDRESS}/api/v1/query?{urllib.parse.urlencode({'query': expression})}")
    assert status == 200, f"{expression}: {body}"
    return [each["metric"] for each in json.loads(body)["data"]["result"] if each["value"][1] != "NaN"]


def jobs_of(monitor, api):
    """Returns the scrape jobs of a ServiceMonitor, for the pods that its Service has now."""
    selector = ",".join(f"{key}={value}" for key, value in monitor["spec"]["selector"]["matchLabels"].items())
    path = f"/apis/discovery.k8s.io/v1/namespaces/{NAMESPACE}/endpointslices?labelSelector={selector}"
    slices = api.get(path)["items"]
    return [job_of(endpoint, slices, api) for endpoint in monitor["spec"]["endpoints"]]


def job_of(endpoint, slices, api):
    def read(reference):
        return api.secret(reference["name"])[reference["key"]].decode()

    job = {"job_name": endpoint["port"], "scheme": endpoint.get("scheme", "http"), "static_configs": []}
    for endpoint_slice in slices:
        (port,) = [each["port"] for each in endpoint_slice["ports"] if each["name"] == endpoint["port"]]
        for pod in endpoint_slice["endpoints"]:
            labels = {"__meta_kubernetes_pod_name": pod["targetRef"]["name"]}
            job["static_configs"].append({"targets": [f"{pod['addresses'][0]}:{port}"], "labels": labels})

    job["relabel_configs"] = [
        {re.sub("([A-Z])", r"_\1", key).lower(): value for key, value in relabeling.items()}
        for relabeling in endpoint["relabelings"]
    ]
    if authorization := endpoint.get("authorization"):
        job["authorization"] = {"credentials": read(authorization["credentials"])}
    if user := endpoint.get("basicAuth"):
        job["basic_auth"] = {"username": read(user["username"]), "password": read(user["password"])}
    if tls := endpoint.get("tlsConfig"):
        ca_file = api.work / f"{endpoint['port']}-ca.crt"
        ca_file.write_text(read(tls["ca"]["secret"]))
        job["tls_config"] = {"server_name": tls["serverName"], "ca_file": str(ca_file)}
    return job
