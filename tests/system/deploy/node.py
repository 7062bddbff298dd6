"""A real Kubernetes node: a kubelet, containerd and kube-proxy, in namespaces and cgroups of their own.

Node N is host N of harness/network.py, and its pods have the addresses 10.88.N.0/24. It needs root.
"""

import json
import os
import subprocess
import uuid
from pathlib import Path

from system.harness import network
from system.harness.host import CGROUPS, IS_CGROUP_V2
from system.harness.tools import run, tool
from system.harness.waiting import wait_until

POD_NETWORK = "10.88.0.0/16"
DNS_ADDRESS = network.address(network.BRIDGE)
PROGRAMS = ["kubelet", "kube-proxy", "containerd", "runc"]
NEEDED_CONTROLLERS = {"cpu", "cpuset", "memory", "pids"}


def obstacle():
    """Returns why this machine cannot run a kubelet, or None."""
    if os.geteuid() != 0 or Path("/proc/self/uid_map").read_text().split()[2] == "1":
        return "it needs root"
    if not all(os.access(cgroup, os.W_OK) for cgroup in parent_cgroups()):
        return f"{CGROUPS} is read-only, so use a privileged container"
    if missing := NEEDED_CONTROLLERS - available_controllers():
        return f"the cgroup controllers {', '.join(sorted(missing))} are not available"
    if "overlay" not in Path("/proc/filesystems").read_text().split():
        return "the kernel has no overlay file system"
    return None


def own_cgroups_v1():
    """Returns this process's cgroup in each hierarchy, by its controllers."""
    entries = (line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines())
    return {controllers.removeprefix("name="): path for _, controllers, path in entries if controllers}


def available_controllers():
    if IS_CGROUP_V2:
        return set((CGROUPS / "cgroup.subtree_control").read_text().split())
    return set(",".join(own_cgroups_v1()).split(","))


def parent_cgroups():
    """Returns where a node's cgroups go. In version 2, a cgroup with processes cannot delegate its controllers."""
    if IS_CGROUP_V2:
        return [CGROUPS]
    return [CGROUPS / controllers / path.lstrip("/") for controllers, path in own_cgroups_v1().items()]


def create_cgroups():
    name = f"tailwater-node-{uuid.uuid4()}"
    cgroups = [parent / name for parent in parent_cgroups()]
    for cgroup in cgroups:
        cgroup.mkdir()
        # In version 1, a new cpuset is empty, and accepts no process.
        if not IS_CGROUP_V2:
            for setting in (cgroup / "cpuset.cpus", cgroup / "cpuset.mems"):
                if setting.exists():
                    setting.write_text((cgroup.parent / setting.name).read_text())
    return cgroups


def remove_cgroup(cgroup):
    """Removes a cgroup and its descendants. Returns False while they have processes."""
    try:
        for directory, _, _ in cgroup.walk(top_down=False):
            directory.rmdir()
    except OSError:
        return False
    return True


class Node:
    """A running node. Its volumes and images are lost when it is destroyed."""

    def __init__(self, control_plane, host, zone, kubelet_settings):
        self.host, self.zone, self.name = host, zone, f"node-{host}"
        self.address, self.pod_network = network.address(host), f"10.88.{host}.0/24"
        self.directory = control_plane.work / self.name
        kubeconfig = control_plane.directory / "kubeconfig"
        for name in ("lib", "log", "cni"):
            (self.directory / name).mkdir(parents=True)

        files = {
            "labels": f"topology.kubernetes.io/zone={zone}",
            "containerd.toml": self.containerd_config(),
            "cni/pods.conflist": json.dumps(self.cni_config()),
            "kube-proxy.json": json.dumps(kube_proxy_config(kubeconfig)),
            "kubelet.json": json.dumps(KUBELET_CONFIG | kubelet_settings),
        }
        for name, text in files.items():
            (self.directory / name).write_text(text)

        # The shell joins the cgroups first, so that they become the root of the cgroup namespace.
        self.cgroups = create_cgroups()
        join = "".join(f"echo $$ >{cgroup}/cgroup.procs && " for cgroup in self.cgroups)
        namespaces = ["unshare", "--mount-proc", "--uts", "--ipc", "--cgroup", "--pid", "--kill-child"]
        init = [Path(__file__).with_name("node-init"), self.name, self.address, kubeconfig]
        path = os.pathsep.join([*(str(Path(tool(name)).parent) for name in PROGRAMS), os.environ["PATH"], "/usr/sbin"])
        with (control_plane.work / f"{self.name}.log").open("a") as log:
            self.process = subprocess.Popen(
                ["sh", "-c", f'{join}exec "$@"', "sh", *network.on(host), *namespaces, *init],
                cwd=self.directory,
                env={"PATH": path},
                stdout=log,
                stderr=log,
            )

    def containerd_config(self):
        return f"""
            version = 2
            disabled_plugins = ["io.containerd.internal.v1.opt"]
            [plugins."io.containerd.grpc.v1.cri"]
            sandbox_image = "docker.io/library/pause:1"
            # The test may lack the capability to lower a process's OOM score.
            restrict_oom_score_adj = true
            disable_apparmor = true
            [plugins."io.containerd.grpc.v1.cri".cni]
            bin_dir = "{Path(tool("ptp")).parent}"
            conf_dir = "{self.directory}/cni"
        """

    def cni_config(self):
        """Returns a network without a bridge, so that all packets of a pod pass the rules of kube-proxy."""
        addresses = {"type": "host-local", "subnet": self.pod_network, "routes": [{"dst": "0.0.0.0/0"}]}
        return {"cniVersion": "0.4.0", "name": "pods", "plugins": [{"type": "ptp", "ipam": addresses}]}

    def check_running(self):
        assert self.process.poll() is None, f"{self.name} exited with status {self.process.returncode}"

    def destroy(self):
        """Kills all processes of the node at once, as a power failure does, and deletes its files."""
        self.process.kill()
        self.process.wait()
        for cgroup in self.cgroups:
            wait_until(f"{cgroup} is empty", lambda cgroup=cgroup: remove_cgroup(cgroup), 120, 1)
        run("rm", "-rf", "--one-file-system", self.directory)


KUBELET_CONFIG = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "clusterDNS": [DNS_ADDRESS],
    "clusterDomain": "cluster.local",
    "resolvConf": "",
    # The default is in the machine's /usr.
    "volumePluginDir": "/var/lib/kubelet/volume-plugins",
    # Only the test's own network reaches the kubelet.
    "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
    "authorization": {"mode": "AlwaysAllow"},
    # The machine is not dedicated to the node, so its swap, cgroup version and free space are no reason to stop.
    "failSwapOn": False,
    "failCgroupV1": False,
    "imageGCHighThresholdPercent": 100,
    "evictionHard": {"memory.available": "10Mi"},
    "oomScoreAdj": 0,
    "makeIPTablesUtilChains": False,
}


def kube_proxy_config(kubeconfig):
    return {
        "apiVersion": "kubeproxy.config.k8s.io/v1alpha1",
        "kind": "KubeProxyConfiguration",
        "clientConnection": {"kubeconfig": str(kubeconfig)},
        "mode": "nftables",
        "clusterCIDR": POD_NETWORK,
        # Zero leaves the kernel's settings as they are.
        "conntrack": {"maxPerCore": 0, "tcpEstablishedTimeout": "0s", "tcpCloseWaitTimeout": "0s"},
        "oomScoreAdj": 0,
    }
