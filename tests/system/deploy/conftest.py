"""The slow tests start brokers. They need Linux 6.6, and root or unprivileged user namespaces.

Each has its own network, mount and PID namespaces, so it sends no traffic outside them and leaves no process behind.
"""

import pytest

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
