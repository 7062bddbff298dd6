"""Renders the Helm chart, and checks it, the compose file, the workflows and the alert rules without starting a broker."""
import json
import re
import tomllib

import kubernetes_validate
import yaml
from tools import ROOT, run, tool

CHART = ROOT / "packaging/helm/tailwater"
ALERTS, DASHBOARD = ROOT / "packaging/monitoring/alerts.yaml", ROOT / "packaging/monitoring/dashboard.json"
NAMESPACE = "streams"
KUBERNETES_VERSION = "1.32"
SERVICES = ["registry", "http", "analytics", "mqtt", "amqp", "redis", "grpc", "graphql"]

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
    "monitoring": {each: {"enabled": True, "labels": {"release": "prometheus"}} for each in ("serviceMonitor", "prometheusRule", "dashboard")},
    "antiAffinity": "preferred",
    "nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [{"matchExpressions": [{"key": "a", "operator": "Exists"}]}]}},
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
NODE_PORTS = {"external": {"enabled": True, "type": "NodePort", "addresses": ["[2001:db8::1]:31000"], "allowUnauthenticated": True}}


def helm(*arguments, values):
    return run(tool("helm"), *arguments, CHART, "--namespace", NAMESPACE, "--values", "-", input=json.dumps(values))


def render(values, *options):
    """Returns the chart's resources by kind and name."""
    resources = filter(None, yaml.safe_load_all(helm("template", "tailwater", *options, values=values)))
    return {(each["kind"], each["metadata"]["name"]): each for each in resources}


def compose_services():
    return json.loads(run(tool("docker-compose"), "-f", ROOT / "packaging/compose.yaml", "config", "--format", "json"))["services"]


def chart_matches_kubernetes_schema(_work):
    helm("lint", "--strict", values={})
    for values in ({}, {"replicas": 1, **NODE_PORTS}, EVERY_OPTION):
        for resource in render(values).values():
            # The Prometheus Operator's schemas are not part of Kubernetes.
            if not resource["apiVersion"].startswith("monitoring.coreos.com/"):
                kubernetes_validate.validate(resource, KUBERNETES_VERSION, strict=True)


def chart_rejects_bad_values(_work):
    for values, expected in [
        ({"replicas": 2}, "at least 3"),
        ({"replicaCount": 3}, "replicaCount"),
        ({"tls": {"admin": True}}, "set tls.secretName"),
        ({"console": {"service": True}}, "set console.enabled"),
        ({"config": {"advertised.listeners": "a:1"}}, "config sets advertised.listeners"),
        ({"monitoring": {"prometheusRule": {"enabled": True}}}, "set monitoring.serviceMonitor.enabled"),
        ({"services": {"enabled": ["stomp"]}}, "must be one of"),
        ({"services": {"enabled": ["http"]}, "sasl": {"enabled": True}}, "unencrypted"),
        (NODE_PORTS, "each of the 3 replicas"),
        ({"replicas": 1, "external": {"enabled": True, "addresses": ["a:1"]}}, "set sasl.enabled"),
    ]:
        try:
            render(values)
        except RuntimeError as error:
            assert expected in str(error), error
        else:
            raise AssertionError(f"the chart accepts {values}")


def only_changed_settings_restart_pods(_work):
    def pod(values):
        return render(values)["StatefulSet", "tailwater"]["spec"]["template"]

    default = pod({})
    assert pod({"replicas": 4, "apply": EVERY_OPTION["apply"]}) == default
    assert pod({"config": {"num.partitions": 6}}) != default


def hook_pods_get_no_traffic(_work):
    resources = render(EVERY_OPTION)
    selector = resources["Service", "tailwater"]["spec"]["selector"]
    for name in ("tailwater-apply", "tailwater-check-removal"):
        assert not selector.items() <= resources["Job", name]["spec"]["template"]["metadata"]["labels"].items()


def workflows_pass_actionlint(_work):
    run(tool("actionlint"), *(ROOT / ".github/workflows").iterdir())


def options_reach_their_resources(work):
    resources = render(EVERY_OPTION)
    settings = tomllib.loads(resources["ConfigMap", "tailwater"]["data"]["tailwater.toml"])
    assert repr([settings[each] for each in EVERY_OPTION["config"]]) == "[604800000, 'User:admin;User:ops', False]", settings
    assert ("Secret", "tailwater") not in resources
    assert list(resources["Service", "tailwater-external-4"]["metadata"]["annotations"].values()) == ["kafka-4.example"]
    assert json.loads(resources["ConfigMap", "tailwater-dashboard"]["data"]["tailwater.json"]) == json.loads(DASHBOARD.read_text())

    (container,) = resources["StatefulSet", "tailwater"]["spec"]["template"]["spec"]["containers"]
    variables = {each["name"]: each.get("value") for each in container["env"]}
    (keys,) = [each["mountPath"] for each in container["volumeMounts"] if each["name"] == "encryption"]
    names = ("REMOTE_STORAGE", "ENCRYPTION_KEY", "ENCRYPTION_PREVIOUS_KEY")
    assert [variables[f"TAILWATER_{each}"] for each in names] == ["s3://bucket/prefix", f"file:{keys}/new", f"file:{keys}/old"], variables
    assert container["envFrom"] == [{"secretRef": {"name": "bucket"}}]

    monitor = resources["ServiceMonitor", "tailwater"]["spec"]
    selected = monitor["selector"]["matchLabels"].items()
    (service,) = [each for (kind, _), each in resources.items() if kind == "Service" and selected <= each["metadata"]["labels"].items()]
    (endpoint,) = monitor["endpoints"]
    assert endpoint["port"] in [port["name"] for port in service["spec"]["ports"]]

    rules = resources["PrometheusRule", "tailwater"]["spec"]
    (work / "rules.yaml").write_text(yaml.safe_dump(rules))
    run(tool("promtool"), "check", "rules", work / "rules.yaml")
    # Otherwise two releases would both alert for each cluster.
    selectors = {each for rule in rules_of(rules) for each in re.findall(r'job=~?"[^"]*"', rule["expr"])}
    assert selectors == {f'job="{endpoint["relabelings"][0]["replacement"]}"'}, selectors


def versions_match_the_crate(_work):
    version = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
    assert yaml.safe_load((CHART / "Chart.yaml").read_text())["appVersion"] == version
    assert {service["image"] for service in compose_services().values()} == {f"tailwater:{version}"}


def rules_of(rule_file):
    return [rule for group in rule_file["groups"] for rule in group["rules"]]


def alerts_pass_unit_tests(_work):
    tests = ROOT / "tests/deploy/alerts.yaml"
    run(tool("promtool"), "test", "rules", tests)
    untested = [rule["alert"] for rule in rules_of(yaml.safe_load(ALERTS.read_text())) if f'"{rule["alert"]}"' not in tests.read_text()]
    assert not untested, f"no test makes these fire: {untested}"


CASES = [
    chart_matches_kubernetes_schema,
    chart_rejects_bad_values,
    only_changed_settings_restart_pods,
    hook_pods_get_no_traffic,
    workflows_pass_actionlint,
    options_reach_their_resources,
    versions_match_the_crate,
    alerts_pass_unit_tests,
]
