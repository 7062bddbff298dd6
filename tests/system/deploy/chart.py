"""Renders the Helm chart and the compose file."""

import json

import yaml

from system import ROOT
from system.harness.tools import run, tool

CHART = ROOT / "packaging/helm/tailwater"
OPERATOR_CHART = ROOT / "packaging/helm/tailwater-operator"
ALERTS, DASHBOARD = ROOT / "packaging/monitoring/alerts.yaml", ROOT / "packaging/monitoring/dashboard.json"
NAMESPACE = "streams"
SERVICES = ["registry", "http", "analytics", "mqtt", "amqp", "redis", "grpc", "graphql"]


def helm(*arguments, values, chart=CHART, namespace=NAMESPACE):
    return run(tool("helm"), *arguments, chart, "--namespace", namespace, "--values", "-", input=json.dumps(values))


def render(values, *options, chart=CHART):
    """Returns the chart's resources by kind and name."""
    resources = filter(None, yaml.safe_load_all(helm("template", "tailwater", *options, values=values, chart=chart)))
    return {(each["kind"], each["metadata"]["name"]): each for each in resources}


def compose_services():
    return json.loads(run(tool("docker-compose"), "-f", ROOT / "packaging/compose.yaml", "config", "--format", "json"))[
        "services"
    ]


def rules_of(rule_file):
    return [rule for group in rule_file["groups"] for rule in group["rules"]]
