"""Renders the Helm chart, and checks it, the compose file, the workflows and the alert rules without starting a broker."""

import json
import re
import tomllib
from pathlib import Path

import kubernetes_validate
import pytest
import yaml

from system import ROOT
from system.deploy.chart import (
    ALERTS,
    CHART,
    DASHBOARD,
    OPERATOR_CHART,
    SERVICES,
    compose_services,
    helm,
    render,
    rules_of,
)
from system.harness.tools import run, tool

KUBERNETES_VERSION = "1.32"

EVERY_OPTION = {
    "replicas": 5,
    "voters": 5,
    "image": {"repository": "registry.example/tailwater", "tag": "1", "pullSecrets": [{"name": "registry"}]},
    "config": {"log.retention.ms": 604_800_000, "super.users": "User:ops", "auto.create.topics.enable": False},
    "storage": {"size": "1Ti", "className": "nvme"},
    "existingSecret": "mine",
    "remoteStorage": {"url": "s3://bucket/prefix", "secretName": "bucket"},
    "serviceAccountName": "broker",
    "encryption": {"secretName": "master-keys", "key": "new", "previousKey": "old"},
    "tls": {"secretName": "certificate", "admin": True},
    "sasl": {"enabled": True},
    "external": {
        "enabled": True,
        "addresses": [f"kafka-{each}.example:9094" for each in range(5)],
        "annotations": {"external-dns.alpha.kubernetes.io/hostname": "{host}"},
        "loadBalancerSourceRanges": ["192.0.2.0/24"],
    },
    "console": {"enabled": True, "service": True},
    "clusterSecret": {"key": "cluster-secret-2", "secondaryKey": "cluster-secret"},
    "services": {"enabled": SERVICES, "memory": "1GiB", "hosts": ["api.example"], "jobSecretName": "jobs"},
    "edge": {"secretName": "site"},
    "apply": {"file": {"topics": {"orders": {}}}, "secretName": "passwords", "flags": ["--prune"]},
    "rebalance": {"flags": ["--by-load"]},
    "monitoring": {
        "serviceMonitor": {"enabled": True, "labels": {"release": "prometheus"}, "userSecretName": "prometheus"},
        "prometheusRule": {"enabled": True, "labels": {"release": "prometheus"}},
        "dashboard": {"enabled": True, "labels": {"release": "prometheus"}},
    },
    "antiAffinity": "preferred",
    "nodeAffinity": {
        "requiredDuringSchedulingIgnoredDuringExecution": {
            "nodeSelectorTerms": [{"matchExpressions": [{"key": "a", "operator": "Exists"}]}]
        }
    },
    "nodeSelector": {"disk": "nvme"},
    "tolerations": [{"key": "dedicated", "operator": "Exists"}],
    "priorityClassName": "high",
    "seccompProfile": {"type": "Localhost", "localhostProfile": "tailwater.json"},
    "podAnnotations": {"a": "b"},
    "podLabels": {"team": "data"},
    "extraEnv": [{"name": "TAILWATER_LOG", "value": "debug"}],
    "extraVolumes": [{"name": "audit", "emptyDir": {}}],
    "extraVolumeMounts": [{"name": "audit", "mountPath": "/audit"}],
}
NODE_PORTS = {
    "external": {
        "enabled": True,
        "type": "NodePort",
        "addresses": ["[2001:db8::1]:31000"],
        "allowUnauthenticated": True,
    }
}


def test_chart_matches_kubernetes_schema():
    helm("lint", "--strict", values={})
    for values in ({}, {"replicas": 1, **NODE_PORTS}, EVERY_OPTION):
        for resource in render(values).values():
            # The Prometheus Operator's schemas are not part of Kubernetes.
            if not resource["apiVersion"].startswith("monitoring.coreos.com/"):
                kubernetes_validate.validate(resource, KUBERNETES_VERSION, strict=True)


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ({"replicas": 2}, "at least 3"),
        ({"replicaCount": 3}, "replicaCount"),
        ({"console": {"service": True}}, "set console.enabled"),
        ({"config": {"advertised.listeners": "a:1"}}, "config sets advertised.listeners"),
        ({"monitoring": {"prometheusRule": {"enabled": True}}}, "set monitoring.serviceMonitor.enabled"),
        ({"services": {"enabled": ["stomp"]}}, "must be one of"),
        ({"services": {"enabled": ["http"]}, "sasl": {"enabled": True}}, "unencrypted"),
        ({**EVERY_OPTION, "monitoring": {"serviceMonitor": {"enabled": True}}}, "needs a user to scrape the services"),
        (NODE_PORTS, "each of the 3 replicas"),
        ({"replicas": 1, "external": {"enabled": True, "addresses": ["a:1"]}}, "set sasl.enabled"),
    ],
)
def test_chart_rejects_bad_values(values, expected):
    with pytest.raises(RuntimeError, match=re.escape(expected)):
        render(values)


@pytest.mark.parametrize(
    ("requests", "limits", "reason"),
    [
        ({"cpu": 2, "memory": "1Gi"}, {"cpu": "2000m", "memory": "1024Mi"}, None),
        (None, {"cpu": 4, "memory": "8Gi"}, None),
        ({"cpu": "500m"}, {}, "the cpu request (500m) differs from the limit (1)"),
        ({"cpu": 1.5}, {"cpu": "1500m"}, "the cpu limit (1500m) is not a whole number"),
        ({"memory": "2G"}, {}, "the memory request (2G) differs from the limit (2Gi)"),
        ({}, None, "there is no cpu limit, and there is no memory limit"),
    ],
)
def test_notes_warn_without_exclusive_cpus(requests, limits, reason):
    values = {"resources": {"requests": requests, "limits": limits}}
    notes = helm("install", "--dry-run=client", "tailwater", values=values)
    warnings = re.findall(r"WARNING: The pods cannot have exclusive CPUs, because (.*)\.", notes)
    assert warnings == ([reason] if reason else [])


def test_only_changed_settings_restart_pods():
    def pod(values):
        return render(values)["StatefulSet", "tailwater"]["spec"]["template"]

    default = pod({})
    assert pod({"replicas": 4, "apply": EVERY_OPTION["apply"]}) == default
    assert pod({"config": {"num.partitions": 6}}) != default


@pytest.mark.parametrize(
    ("tls", "scheme"),
    [({}, "HTTP"), ({"secretName": "certificate"}, "HTTPS"), ({"secretName": "certificate", "admin": False}, "HTTP")],
)
def test_admin_api_uses_tls_if_there_is_a_certificate(tls, scheme):
    resources = render({"tls": tls, "monitoring": {"serviceMonitor": {"enabled": True}}})
    settings = tomllib.loads(resources["ConfigMap", "tailwater"]["data"]["tailwater.toml"])
    broker = resources["StatefulSet", "tailwater"]["spec"]["template"]["spec"]["containers"][0]
    assert settings.get("admin-tls", False) == (scheme == "HTTPS")
    assert broker["readinessProbe"]["httpGet"]["scheme"] == scheme
    assert resources["ServiceMonitor", "tailwater"]["spec"]["endpoints"][0].get("scheme", "http") == scheme.lower()


def test_console_gets_its_client_secret():
    resources = render({"console": {"enabled": True, "oidcSecretName": "client"}})
    settings = tomllib.loads(resources["ConfigMap", "tailwater"]["data"]["tailwater.toml"])
    pod = resources["StatefulSet", "tailwater"]["spec"]["template"]["spec"]
    (volume,) = [each["name"] for each in pod["volumes"] if each.get("secret", {}).get("secretName") == "client"]
    (directory,) = [each["mountPath"] for each in pod["containers"][0]["volumeMounts"] if each["name"] == volume]
    assert settings["console-oidc-client-secret"] == f"{directory}/client-secret"


def test_hook_pods_get_no_traffic():
    resources = render(EVERY_OPTION)
    selector = resources["Service", "tailwater"]["spec"]["selector"]
    for name in ("tailwater-apply", "tailwater-check-removal"):
        assert not selector.items() <= resources["Job", name]["spec"]["template"]["metadata"]["labels"].items()


def test_workflows_pass_actionlint():
    run(tool("actionlint"), *(ROOT / ".github/workflows").iterdir())


def test_options_reach_their_resources(tmp_path):
    resources = render(EVERY_OPTION)
    settings = tomllib.loads(resources["ConfigMap", "tailwater"]["data"]["tailwater.toml"])
    assert repr([settings[each] for each in EVERY_OPTION["config"]]) == "[604800000, 'User:admin;User:ops', False]", (
        settings
    )
    assert ("Secret", "tailwater") not in resources
    assert list(resources["Service", "tailwater-external-4"]["metadata"]["annotations"].values()) == ["kafka-4.example"]
    assert json.loads(resources["ConfigMap", "tailwater-dashboard"]["data"]["tailwater.json"]) == json.loads(
        DASHBOARD.read_text()
    )

    (container,) = resources["StatefulSet", "tailwater"]["spec"]["template"]["spec"]["containers"]
    variables = {each["name"]: each.get("value") for each in container["env"]}
    (keys,) = [each["mountPath"] for each in container["volumeMounts"] if each["name"] == "encryption"]
    names = ("REMOTE_STORAGE", "ENCRYPTION_KEY", "ENCRYPTION_PREVIOUS_KEY")
    assert [variables[f"TAILWATER_{each}"] for each in names] == [
        "s3://bucket/prefix",
        f"file:{keys}/new",
        f"file:{keys}/old",
    ], variables
    assert container["envFrom"] == [{"secretRef": {"name": "bucket"}}]

    monitor = resources["ServiceMonitor", "tailwater"]["spec"]
    selected = monitor["selector"]["matchLabels"].items()
    (service,) = [
        each
        for (kind, _), each in resources.items()
        if kind == "Service" and selected <= each["metadata"]["labels"].items()
    ]
    scraped = {endpoint["port"] for endpoint in monitor["endpoints"]}
    assert scraped == {"admin", "edge", *SERVICES}
    assert scraped <= {port["name"] for port in service["spec"]["ports"]}

    rules = resources["PrometheusRule", "tailwater"]["spec"]
    (tmp_path / "rules.yaml").write_text(yaml.safe_dump(rules))
    run(tool("promtool"), "check", "rules", tmp_path / "rules.yaml")
    # Otherwise two releases would both alert for each cluster.
    selectors = {each for rule in rules_of(rules) for each in re.findall(r'job=~?"[^"]*"', rule["expr"])}
    assert selectors == {f'job="{endpoint["relabelings"][0]["replacement"]}"' for endpoint in monitor["endpoints"]}, (
        selectors
    )


def test_operator_chart_matches_kubernetes_schema():
    helm("lint", "--strict", values={}, chart=OPERATOR_CHART)
    shared = ("image", "nodeSelector", "tolerations", "priorityClassName", "podAnnotations", "podLabels")
    every_option = {"watchNamespaces": ["a"], "resyncSeconds": 3600000} | {key: EVERY_OPTION[key] for key in shared}
    for values in ({}, every_option):
        for resource in render(values, chart=OPERATOR_CHART).values():
            kubernetes_validate.validate(resource, KUBERNETES_VERSION, strict=True)


def test_versions_match_the_crate():
    version = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
    for chart in (CHART, OPERATOR_CHART):
        assert yaml.safe_load((chart / "Chart.yaml").read_text())["appVersion"] == version
    assert {service["image"] for service in compose_services().values()} == {f"tailwater:{version}"}


def test_alerts_pass_unit_tests():
    tests = Path(__file__).with_name("alerts.yaml")
    run(tool("promtool"), "test", "rules", tests)
    untested = [
        rule["alert"]
        for rule in rules_of(yaml.safe_load(ALERTS.read_text()))
        if f'"{rule["alert"]}"' not in tests.read_text()
    ]
    assert not untested, f"no test makes these fire: {untested}"
