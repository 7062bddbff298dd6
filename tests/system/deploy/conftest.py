"""The slow tests start brokers. They need Linux 6.6, and root or unprivileged user namespaces.

Each has its own network, mount and PID namespaces, so it sends no traffic outside them and leaves no process behind.
"""

import contextlib

import pytest

from system.deploy import kubernetes, node
from system.harness.tools import tool

TOOLS = ["helm", "docker-compose", "prometheus", "promtool", "etcd", "kube-apiserver", "kube-controller-manager"]


@pytest.fixture
def work(namespace_work):
    return namespace_work


@pytest.fixture(autouse=True)
def installed_tools(request):
    """Installs the programs before a slow test is isolated, because its namespaces have no network."""
    if request.node.get_closest_marker("slow"):
        for name in TOOLS:
            tool(name)
    if request.node.get_closest_marker("kubelet"):
        if reason := node.obstacle():
            pytest.fail(f"not tested, because this machine cannot run a kubelet: {reason}", pytrace=False)
        kubernetes.install()


@pytest.fixture
def k8s(work):
    """A `Kubernetes` without images and nodes. Mark the test's module with `kubelet`."""
    with contextlib.closing(kubernetes.Kubernetes(work)) as cluster:
        yield cluster
