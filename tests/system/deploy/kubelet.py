"""A model of the kubelet and cluster DNS. It runs the pods of a real API server, and reports their status."""

import datetime
import os
import threading
import time
import traceback

from system.deploy.containers import Container, publish
from system.deploy.control_plane import CORE
from system.deploy.release import DOMAIN, environment_of, http_get
from system.harness import network

HOOK_HOST = network.HOSTS[-1]
SYNC_INTERVAL_S = 0.5


class Kubelet:
    """Unlike the real one, it does not restart a container that exits."""

    def __init__(self, work, api):
        self.work, self.api = work, api
        # By pod name. A container outlives its pod, like the volume that it has.
        self.containers = {}
        self.running = {}  # the names of the brokers' pods, by UID
        self.starts = []  # their names, in the order in which they started
        threading.Thread(target=self.run, daemon=True).start()

    def run(self):
        try:
            while True:
                self.sync()
                time.sleep(SYNC_INTERVAL_S)
        except Exception:  # noqa: BLE001 - Helm would otherwise wait until its timeout
            traceback.print_exc()
            os._exit(1)

    def sync(self):
        pods = {pod["metadata"]["uid"]: pod for pod in self.api.get(f"{CORE}/pods")["items"]}
        for uid in self.running.keys() - pods.keys():
            container = self.containers[self.running.pop(uid)]
            if container.process.poll() is None:
                container.stop()
        for uid, pod in pods.items():
            if uid in self.running:
                self.probe(pod)
            elif pod["spec"]["restartPolicy"] == "Always":
                self.start_broker(pod)
            elif pod["status"]["phase"] == "Pending":
                self.report(pod, {"phase": "Running"})
                threading.Thread(target=self.run_hook, args=(pod,), daemon=True).start()

    def start(self, pod, spec, host):
        name, volumes = pod["metadata"]["name"], {each["name"]: each for each in pod["spec"]["volumes"]}
        if is_new := name not in self.containers:
            self.containers[name] = Container(self.work, name, cpus=1, memory_bytes=1 << 30)
        container = self.containers[name]
        for mount in spec["volumeMounts"]:
            volume, path = volumes[mount["name"]], mount["mountPath"]
            if source := volume.get("secret"):
                container.set_files(path, self.api.secret(source["secretName"]), source["defaultMode"])
            elif source := volume.get("configMap"):
                files = self.api.get(f"{CORE}/configmaps/{source['name']}")["data"]
                container.set_files(path, {key: text.encode() for key, text in files.items()}, source["defaultMode"])
            elif is_new:
                container.add_disk(path)
        environment = environment_of(spec, name, pod["metadata"]["labels"])
        for source in spec.get("envFrom", []):
            environment |= self.api.secret(source["secretRef"]["name"])
        container.start(host, spec["args"], environment)
        return container

    def start_broker(self, pod):
        metadata, spec = pod["metadata"], pod["spec"]
        host = int(metadata["labels"]["apps.kubernetes.io/pod-index"]) + 1
        publish(f"{spec['hostname']}.{spec['subdomain']}.{DOMAIN}", host)
        self.start(pod, spec["containers"][0], host)
        self.running[metadata["uid"]] = metadata["name"]
        self.starts.append(metadata["name"])

    def run_hook(self, pod):
        specs = pod["spec"].get("initContainers", []) + pod["spec"]["containers"]
        is_ok = all(self.start(pod, spec, HOOK_HOST).process.wait() == 0 for spec in specs)
        self.report(pod, {"phase": "Succeeded" if is_ok else "Failed"})

    def probe(self, pod):
        (spec,), host = pod["spec"]["containers"], self.containers[pod["metadata"]["name"]].host
        request = spec["readinessProbe"]["httpGet"]
        (port,) = [each["containerPort"] for each in spec["ports"] if each["name"] == request["port"]]
        is_ready = http_get(f"{request['scheme'].lower()}://{network.address(host)}:{port}{request['path']}")[0] == 200
        if [each["status"] for each in pod["status"].get("conditions", [])] == [str(is_ready)]:
            return
        # The bootstrap Service leads to the first pod, which is never removed.
        if is_ready and host == 1:
            publish(f"tailwater.{DOMAIN}", host)
        now = datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds")
        self.report(
            pod,
            {"phase": "Running", "conditions": [{"type": "Ready", "status": str(is_ready), "lastTransitionTime": now}]},
        )

    def report(self, pod, status):
        name, uid = pod["metadata"]["name"], pod["metadata"]["uid"]
        code, body = self.api.request(
            "PATCH", f"{CORE}/pods/{name}/status", {"metadata": {"uid": uid}, "status": status}
        )
        # The pod may have been deleted or replaced.
        assert code in (200, 404) or "metadata.uid" in body, body
