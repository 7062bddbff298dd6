"""The operator on real Kubernetes nodes, from its own image and chart, and the resources that it manages."""

import contextlib
import json
import os
import signal
import subprocess
from pathlib import Path

from system import ROOT
from system.deploy.chart import NAMESPACE, OPERATOR_CHART, helm
from system.harness.waiting import wait_until

OPERATOR_NAMESPACE = "operator"
ACCOUNT = f"system:serviceaccount:{OPERATOR_NAMESPACE}:tailwater-operator"
API_VERSION = "tailwater.dev/v1alpha1"
# No check depends on speed, so this only limits how long a failing test hangs.
TIMEOUT_S = 900


def build():
    """Builds the operator, unless OPERATOR_BIN names a binary. An isolated test inherits that variable."""
    if "OPERATOR_BIN" in os.environ:
        return
    target = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
    subprocess.run(["cargo", "build", "-q", "--locked", f"--target-dir={target}"], cwd=ROOT / "operator", check=True)
    os.environ["OPERATOR_BIN"] = str(target / "debug/tailwater-operator")


class Operator:
    """Create it before adding nodes, so that they load its image, and then call `install`."""

    def __init__(self, k8s):
        self.k8s = k8s
        k8s.build_image(os.environ["OPERATOR_BIN"], "test", "--name=tailwater-operator")
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        k8s.create("/api/v1/namespaces", {"metadata": {"name": OPERATOR_NAMESPACE, "labels": labels}})

    def install(self, values):
        """Installs or upgrades the operator's chart."""
        arguments = ["upgrade", "--install", "operator", self.k8s.kubeconfig, "--wait", "--timeout=9m"]
        helm(
            *arguments, values={"image": {"tag": "test"}, **values}, chart=OPERATOR_CHART, namespace=OPERATOR_NAMESPACE
        )

    def kill(self):
        """Kills all its processes. Their pods are replaced, because the kubelet would wait longer for each restart."""
        # The test has its own PID namespace, so it sees only the processes of its own nodes.
        for command_line in Path("/proc").glob("[0-9]*/cmdline"):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                if command_line.read_bytes().startswith(b"/usr/bin/tailwater-operator\0"):
                    os.kill(int(command_line.parent.name), signal.SIGKILL)
        self.k8s.delete(f"/api/v1/namespaces/{OPERATOR_NAMESPACE}/pods")

    def may(self, verb, resource, namespace):
        """Returns whether RBAC allows the operator a request in the core API group."""
        attributes = {"verb": verb, "resource": resource, "namespace": namespace}
        review = {"spec": {"user": ACCOUNT, "resourceAttributes": attributes}}
        status, body = self.k8s.request("POST", "/apis/authorization.k8s.io/v1/subjectaccessreviews", review)
        assert status == 201, body
        return json.loads(body)["status"]["allowed"]


class Resource:
    """A new Cluster, Topic, User or ApplyFile."""

    def __init__(self, k8s, kind, name, spec, namespace=NAMESPACE):
        self.k8s, self.description = k8s, f"{kind} {name}"
        collection = f"/apis/{API_VERSION}/namespaces/{namespace}/{kind.lower()}s"
        self.path = f"{collection}/{name}"
        resource = {"apiVersion": API_VERSION, "kind": kind, "metadata": {"name": name}, "spec": spec}
        k8s.create(f"{collection}?fieldValidation=Strict", resource)

    def change(self, spec):
        """Merges these fields into the specification."""
        self.k8s.patch(f"{self.path}?fieldValidation=Strict", {"spec": spec})

    def status(self):
        """Returns the status, which is empty until the operator has seen the latest specification."""
        resource = self.k8s.get(self.path)
        status = resource.get("status", {})
        return status if status.get("observedGeneration") == resource["metadata"]["generation"] else {}

    def condition(self, kind, status):
        """Returns a condition of the latest specification if it has this status, or else None."""
        conditions = self.status().get("conditions", [])
        return next((each for each in conditions if each["type"] == kind and each["status"] == str(status)), None)

    def wait_for(self, kind, status=True, meanwhile=lambda: None):
        """Waits for a condition, and returns it. Calls `meanwhile` before each poll."""

        def poll():
            meanwhile()
            return self.condition(kind, status)

        try:
            return wait_until(f"{self.description} has {kind}={status}", poll, TIMEOUT_S, 0.5)
        except TimeoutError as error:
            raise AssertionError(f"the status is {self.k8s.get(self.path).get('status')}") from error
