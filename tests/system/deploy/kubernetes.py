"""A real Kubernetes cluster on one machine, which runs the project's own images.

    the test and its clients, the control plane, CoreDNS        10.0.0.254
      |
      +-- node-1: kubelet, containerd, kube-proxy               10.0.0.1, with pods in 10.88.1.0/24
      +-- node-2 ...

The test resolves the cluster's DNS names, and reaches its pods and Services. Nothing reaches the machine's network.
"""

import contextlib
import http.client
import os
import threading
import traceback
from pathlib import Path

from system import ROOT
from system.deploy import node
from system.deploy.chart import NAMESPACE
from system.deploy.control_plane import SERVICE_NETWORK, ControlPlane
from system.deploy.release import PATIENT
from system.deploy.volumes import Provisioner
from system.harness import network
from system.harness.tools import from_debian, run, tool
from system.harness.waiting import wait_until

ZONES = ["zone-a", "zone-b", "zone-c"]
SYNC_INTERVAL_S = 1
# Values of the chart with which several brokers fit on a small and busy machine.
SMALL_BROKERS = {
    "config": {**PATIENT, "wal-size": "32MiB", "disk-reserve": "32MiB"},
    "resources": {"requests": {"cpu": "200m", "memory": "768Mi"}, "limits": {"cpu": 1, "memory": "768Mi"}},
    "minReadySeconds": 0,
}
COREFILE = """
. {
    kubernetes cluster.local {
        kubeconfig kubeconfig test
    }
}
"""


def install():
    """Installs the programs. Call it before the test is isolated, because its namespaces have no network."""
    run(ROOT / "tests/tools", "nft", "umoci", "jq", "ca-certificates")
    for name in (*node.PROGRAMS, "ptp", "kube-scheduler", "coredns", "kubectl"):
        tool(name)
    # The one on the PATH may not be linked statically.
    from_debian("busybox")


class Kubernetes(ControlPlane):
    """Build the images before adding nodes, which load them at startup. `close` removes the nodes' cgroups and files."""

    def __init__(self, work):
        super().__init__(work, controllers="*")
        self.nodes = {}  # the running ones, by name
        self.unused_hosts = list(network.HOSTS)
        self.images = work / "images"
        self.images.mkdir()
        self.spawn("kube-scheduler", self.kubeconfig, "--leader-elect=false", "--secure-port=0")
        self.start_dns()
        self.build_pause_image()

        # The lock keeps the provisioner from using a node that is being destroyed.
        self.lock, self.closing = threading.Lock(), threading.Event()
        self.provisioner = Provisioner(self, self.nodes)
        threading.Thread(target=self.sync, daemon=True).start()

    def start_dns(self):
        (self.directory / "Corefile").write_text(COREFILE)
        self.spawn("coredns")
        resolver = self.directory / "resolv.conf"
        resolver.write_text(f"nameserver {node.DNS_ADDRESS}\n")
        run("mount", "--bind", resolver, "/etc/resolv.conf")

    def build_pause_image(self):
        """Builds the image of the process that holds a pod's namespaces."""
        layout = self.directory / "pause"
        image = f"--image={layout}:1"
        run("umoci", "init", f"--layout={layout}")
        run("umoci", "new", image)
        run("umoci", "insert", image, from_debian("busybox"), "/sleep")
        run("umoci", "config", image, "--config.entrypoint=/sleep", "--config.cmd=infinity")
        run("tar", "-cf", self.images / "pause.tar", "-C", layout, ".")

    def build_image(self, binary, tag, *flags):
        """Builds an image with packaging/image, without the debug information that every node would have to unpack."""
        stripped = self.images / Path(binary).name
        run("strip", "-o", stripped, binary)
        environment = {**os.environ, "SOURCE_DATE_EPOCH": "0"}
        run(ROOT / "packaging/image", *flags, stripped, tag, f"{stripped}-{tag}.tar", env=environment)
        stripped.unlink()

    def add_nodes(self, count, kubelet_settings=None):
        """Starts nodes in the zones that have the fewest, and waits until they are ready."""
        for _ in range(count):
            occupied = [each.zone for each in self.nodes.values()]
            zone = min(ZONES, key=occupied.count)
            added = node.Node(self, self.unused_hosts.pop(0), zone, kubelet_settings or {})
            with self.lock:
                self.nodes[added.name] = added
        self.update_routes()
        wait_until("the nodes are ready", self.are_nodes_ready, 600, 1)

    def are_nodes_ready(self):
        for each in self.nodes.values():
            each.check_running()
        # The controllers remove the taints of a node once it is ready.
        ready = {
            each["metadata"]["name"] for each in self.get("/api/v1/nodes")["items"] if not each["spec"].get("taints")
        }
        return ready >= self.nodes.keys()

    def destroy_node(self, name):
        """Destroys a node's machine and volumes. As on real hardware, its Node resource remains until it is deleted."""
        with self.lock:
            destroyed = self.nodes.pop(name)
            self.update_routes()
            network.ip(destroyed.host, "link set eth0 down")
            destroyed.destroy()

    def update_routes(self):
        """Routes to each pod through its node, and from the test to Services through any node."""
        for source in (None, *(each.host for each in self.nodes.values())):
            others = [each for each in self.nodes.values() if each.host != source]
            routes = [f"route replace {each.pod_network} via {each.address}" for each in others]
            if source:
                routes.append(f"route replace default via {network.address(network.BRIDGE)}")
                run(*network.on(source), "sh", "-c", "echo 1 >/proc/sys/net/ipv4/ip_forward")
            elif others:
                routes.append(f"route replace {SERVICE_NETWORK} via {others[0].address}")
            network.ip(source, *routes)

    def sync(self):
        while not self.closing.wait(SYNC_INTERVAL_S):
            try:
                with self.lock:
                    self.keep_pod_logs()
                    self.provisioner.sync()
            except OSError, http.client.HTTPException, AssertionError:
                # A test may have killed the API server.
                with (self.work / "provisioner.log").open("a") as log:
                    traceback.print_exc(file=log)

    def keep_pod_logs(self):
        """Links the containers' logs into the test's directory, where they outlive their pods and a failure shows them."""
        for each in self.nodes.values():
            for log in each.directory.glob("log/pods/*/*/*.log"):
                _, pod, uid = log.parent.parent.name.split("_")
                with contextlib.suppress(FileExistsError, FileNotFoundError):
                    (self.work / f"{pod}.{uid[:8]}.{log.parent.name}.{log.name}").hardlink_to(log)

    def kubectl_command(self, *arguments):
        cache = f"--cache-dir={self.directory}/cache"
        return [tool("kubectl"), self.kubeconfig, cache, f"--namespace={NAMESPACE}", *map(str, arguments)]

    def kubectl(self, *arguments, **options):
        """Runs kubectl in the tests' namespace, and returns its output."""
        return run(*self.kubectl_command(*arguments), **options)

    def close(self):
        self.closing.set()
        for name in list(self.nodes):
            self.destroy_node(name)
        run("rm", "-rf", self.images)
