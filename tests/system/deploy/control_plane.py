"""A real Kubernetes control plane: etcd, the API server and the controllers.

kubernetes.py adds real nodes to it, and kubelet.py a model of one.
"""

import base64
import contextlib
import http.client
import json
import ssl
import subprocess

from system.deploy.chart import NAMESPACE, helm
from system.deploy.release import certificate
from system.harness import network
from system.harness.tools import run, tool
from system.harness.waiting import wait_until

TOKEN = "test"
ADDRESS = network.address(network.BRIDGE)
SERVICE_NETWORK = "10.96.0.0/24"
# The address of the Service "kubernetes", at which pods reach the API server.
SERVICE_ADDRESS = "10.96.0.1"
CORE, APPS = f"/api/v1/namespaces/{NAMESPACE}", f"/apis/apps/v1/namespaces/{NAMESPACE}"


class ControlPlane:
    """Its processes end with the test's PID namespace."""

    def __init__(self, work, controllers="statefulset,job,serviceaccount,garbagecollector"):
        self.work, self.directory = work, work / "control-plane"
        self.directory.mkdir()
        run("mount", "-t", "tmpfs", "tmpfs", self.directory)
        certificate(self.directory, ["localhost", "kubernetes.default.svc"], [ADDRESS, SERVICE_ADDRESS])
        self.tls = ssl.create_default_context(cafile=self.directory / "ca.crt")
        (self.directory / "tokens.csv").write_text(f"{TOKEN},admin,1,system:masters\n")
        config = {
            "clusters": [
                {"name": "test", "cluster": {"server": f"https://{ADDRESS}:6443", "certificate-authority": "ca.crt"}}
            ],
            "users": [{"name": "test", "user": {"token": TOKEN}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        (self.directory / "kubeconfig").write_text(json.dumps(config))
        self.kubeconfig = f"--kubeconfig={self.directory}/kubeconfig"
        self.spawn("etcd")
        self.start_api_server()
        self.spawn(
            "kube-controller-manager",
            self.kubeconfig,
            f"--controllers={controllers}",
            # The default is in the machine's /usr.
            "--flex-volume-plugin-dir=volume-plugins",
            "--root-ca-file=ca.crt",
            "--service-account-private-key-file=tls.key",
            "--leader-elect=false",
            "--secure-port=0",
        )
        self.create(
            "/api/v1/namespaces",
            {"metadata": {"name": NAMESPACE, "labels": {"pod-security.kubernetes.io/enforce": "restricted"}}},
        )

    def start_api_server(self):
        self.api_server = self.spawn(
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            f"--advertise-address={ADDRESS}",
            f"--service-cluster-ip-range={SERVICE_NETWORK}",
            "--kubelet-preferred-address-types=InternalIP",
            "--authorization-mode=RBAC",
            # Some distributions enable this plugin, with which an owner reference needs further permissions.
            "--enable-admission-plugins=OwnerReferencesPermissionEnforcement",
            # Copies a node's zone to the labels of its pods, which is the default since Kubernetes 1.35.
            "--feature-gates=PodTopologyLabelsAdmission=true",
            "--token-auth-file=tokens.csv",
            "--tls-cert-file=tls.crt",
            "--tls-private-key-file=tls.key",
            "--service-account-issuer=https://localhost",
            "--service-account-key-file=tls.crt",
            "--service-account-signing-key-file=tls.key",
        )
        wait_until("the API server is ready", self.is_ready, 240, 1)

    def kill_api_server(self):
        self.api_server.kill()
        self.api_server.wait()

    def spawn(self, name, *flags):
        with (self.work / f"{name}.log").open("a") as log:
            return subprocess.Popen([tool(name), *flags], cwd=self.directory, stdout=log, stderr=log)

    def request(self, method, path, body=None):
        """Returns the status and the body."""
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        with contextlib.closing(http.client.HTTPSConnection("localhost", 6443, context=self.tls)) as connection:
            connection.request(
                method, path, body and json.dumps(body), {"Authorization": f"Bearer {TOKEN}", "Content-Type": kind}
            )
            response = connection.getresponse()
            return response.status, response.read().decode()

    def is_ready(self):
        with contextlib.suppress(OSError):
            return self.request("GET", "/readyz")[0] == 200

    def get(self, path):
        status, body = self.request("GET", path)
        assert status == 200, body
        return json.loads(body)

    def create(self, path, resource):
        status, body = self.request("POST", path, resource)
        assert status == 201, body

    def patch(self, path, changes):
        status, body = self.request("PATCH", path, changes)
        assert status == 200, body

    def delete(self, path):
        status, body = self.request("DELETE", path)
        assert status in (200, 202), body

    def secret(self, name):
        return {key: base64.b64decode(value) for key, value in self.get(f"{CORE}/secrets/{name}")["data"].items()}

    def create_secret(self, name, files):
        self.create(
            f"{CORE}/secrets",
            {"metadata": {"name": name}, "stringData": {key: value.decode() for key, value in files.items()}},
        )

    def helm(self, command, *arguments):
        return run(tool("helm"), command, "tailwater", *arguments, self.kubeconfig, "--namespace", NAMESPACE)

    def upgrade(self, values, *flags):
        """Installs or upgrades the chart, and returns what Helm prints."""
        return helm("upgrade", "--install", "tailwater", self.kubeconfig, "--timeout=9m", *flags, values=values)
