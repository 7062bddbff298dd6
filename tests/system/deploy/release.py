"""Runs the rendered chart: a model of what the kubelet, the StatefulSet controller and cluster DNS do with it."""

import base64
import re
import ssl
import urllib.error
import urllib.request

from system.deploy.chart import NAMESPACE, helm, render
from system.deploy.containers import Container, forward, publish
from system.harness import network
from system.harness.tools import run
from system.harness.waiting import wait_until

DOMAIN = f"{NAMESPACE}.svc.cluster.local"
# Keeps a busy test machine from causing failovers and ISR changes.
PATIENT = {
    "broker.session.timeout.ms": 5000,
    "controller.quorum.election.timeout.ms": 1000,
    "replica.stall.time.max.ms": 0,
}


def http_get(url):
    """Returns the status and the body, or 0 if there is no response. Like the kubelet, it verifies no certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context))
    try:
        with opener.open(url, timeout=30) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()
    except OSError as error:
        return 0, str(error)


def environment_of(container, pod_name, labels):
    fields = {"metadata.name": pod_name, **{f"metadata.labels['{key}']": value for key, value in labels.items()}}
    variables = {}
    for each in container.get("env", []):
        value = each["value"] if "value" in each else fields[each["valueFrom"]["fieldRef"]["fieldPath"]]
        variables[each["name"]] = re.sub(r"\$\((\w+)\)", lambda match: variables[match[1]], value)
    return variables


class Pod:
    def __init__(self, release, work, ordinal):
        self.release, self.ordinal, self.name = release, ordinal, f"tailwater-{ordinal}"
        template = release.stateful_set["template"]
        (self.spec,) = template["spec"]["containers"]
        self.labels = {
            **template["metadata"]["labels"],
            "statefulset.kubernetes.io/pod-name": self.name,
            "apps.kubernetes.io/pod-index": str(ordinal),
        }
        limits = self.spec["resources"]["limits"]
        self.container = Container(
            work, self.name, cpus=limits["cpu"], memory_bytes=int(limits["memory"].removesuffix("Gi")) << 30
        )
        volumes = {each["name"]: each for each in template["spec"]["volumes"]}
        claims = [each["metadata"]["name"] for each in release.stateful_set["volumeClaimTemplates"]]
        for mount in self.spec["volumeMounts"]:
            if mount["name"] in claims or "emptyDir" in volumes[mount["name"]]:
                self.container.add_disk(mount["mountPath"])
                continue
            self.container.set_files(mount["mountPath"], *release.files_of(volumes[mount["name"]]))

    def start(self):
        """Starts the pod. Like a replaced pod, it has another IP address than before."""
        first, second = self.ordinal + 1, self.ordinal + 4
        host = second if self.container.host == first else first
        headless = self.release.resources["Service", self.release.stateful_set["serviceName"]]
        if headless["spec"].get("publishNotReadyAddresses") and self.is_selected_by(headless):
            publish(f"{self.name}.{headless['metadata']['name']}.{DOMAIN}", host)
        self.container.start(host, self.spec["args"], environment_of(self.spec, self.name, self.labels))

    def is_selected_by(self, service):
        return service["spec"]["selector"].items() <= self.labels.items()

    def port(self, name):
        (number,) = [each["containerPort"] for each in self.spec["ports"] if each["name"] == name]
        return number

    def address(self, port):
        return f"{network.address(self.container.host)}:{self.port(port)}"

    def probe(self, kind, path=None):
        self.container.check_running()
        request = self.spec[kind]["httpGet"]
        return http_get(f"{request['scheme'].lower()}://{self.address(request['port'])}{path or request['path']}")

    def wait_ready(self):
        try:
            wait_until(f"{self.name} is ready", lambda: self.probe("readinessProbe")[0] == 200, 120)
        except TimeoutError as error:
            raise AssertionError(f"the probe returns {self.probe('readinessProbe')}") from error
        assert self.probe("livenessProbe")[0] == 200
        if self.is_selected_by(self.release.resources["Service", "tailwater"]):
            publish(f"tailwater.{DOMAIN}", self.container.host)


class Release:
    def __init__(self, work, values, secrets=None):
        """`secrets` has the files of each Secret that exists before the installation."""
        self.values, self.resources, self.secrets = values, render(values), dict(secrets or {})
        for (kind, name), resource in self.resources.items():
            if kind == "Secret":
                self.secrets[name] = {key: base64.b64decode(value) for key, value in resource["data"].items()}
        self.stateful_set = self.resources["StatefulSet", "tailwater"]["spec"]
        self.pods = [Pod(self, work, ordinal) for ordinal in range(self.stateful_set["replicas"])]

    def files_of(self, volume):
        """Returns the files of a ConfigMap or Secret volume, and their mode."""
        if "secret" in volume:
            return self.secrets[volume["secret"]["secretName"]], volume["secret"]["defaultMode"]
        data = self.resources["ConfigMap", volume["configMap"]["name"]]["data"]
        return {name: text.encode() for name, text in data.items()}, 0o644

    def install(self):
        for pod in self.pods:
            pod.start()
            if self.stateful_set.get("podManagementPolicy") != "Parallel":
                pod.wait_ready()
        for pod in self.pods:
            pod.wait_ready()
        for (kind, _), service in self.resources.items():
            if kind == "Service" and service["spec"].get("type") == "NodePort":
                (port,), (pod,) = service["spec"]["ports"], [pod for pod in self.pods if pod.is_selected_by(service)]
                forward(
                    (network.address(network.BRIDGE), port["nodePort"]), pod.container, pod.port(port["targetPort"])
                )

    def run_command_from_notes(self):
        """Runs the first `kubectl exec` command that Helm prints after the installation, and returns its output."""
        notes = helm("install", "--dry-run=client", "tailwater", values=self.values)
        name, command = re.search(r"kubectl .* exec (\S+) -- (.*)", notes).groups()
        (pod,) = [pod for pod in self.pods if pod.name == name]
        done = pod.container.execute(command.split())
        assert done.returncode == 0, done.stderr
        return done.stdout


def install(work, values, secrets=None):
    release = Release(work, values, secrets)
    release.install()
    return release


def certificate(work, names, addresses=()):
    """Returns the files of a TLS Secret."""
    request = [
        "openssl",
        "req",
        "-x509",
        "-newkey",
        "ec",
        "-pkeyopt",
        "ec_paramgen_curve:P-256",
        "-nodes",
        "-days",
        "1",
    ]
    run(*request, "-subj", "/CN=CA", "-addext", "keyUsage=keyCertSign", "-keyout", "ca.key", "-out", "ca.crt", cwd=work)
    extensions = [
        "-addext",
        "basicConstraints=CA:FALSE",
        "-addext",
        "subjectAltName=" + ",".join([f"DNS:{name}" for name in names] + [f"IP:{address}" for address in addresses]),
    ]
    run(
        *request,
        "-subj",
        "/CN=broker",
        "-keyout",
        "tls.key",
        "-out",
        "tls.crt",
        "-CA",
        "ca.crt",
        "-CAkey",
        "ca.key",
        *extensions,
        cwd=work,
    )
    return {name: (work / name).read_bytes() for name in ("tls.crt", "tls.key", "ca.crt")}
