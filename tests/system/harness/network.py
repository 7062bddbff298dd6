"""The test network: hosts h1 to h6, each a network namespace, on a bridge in the namespace of the test and its clients.

Call `create` only in a process that was started with `isolate`.
"""

import contextlib
import os
import subprocess

from system.harness.process import CHILD

HOSTS = range(1, 7)
BRIDGE = 254  # the host number of the test and its clients
CLIENT_PORT, CLUSTER_PORT = 9092, 9093
# Packets routed by this table go to a gateway that does not exist. Unlike with a blackhole route, the sender gets no error.
DROP_TABLE = 100


def isolate():
    """Returns the prefix that runs a command as the init process of new namespaces, which end when it or the caller does."""
    user = [] if os.geteuid() == 0 else ["--user", "--map-root-user"]
    return [*CHILD, "unshare", *user, "--net", "--mount-proc", "--pid", "--kill-child"]


def address(host):
    return f"10.0.0.{host}"


def on(host):
    """Returns the prefix that runs a command on a host, without an intermediate process."""
    return ["nsenter", f"--net=/run/netns/h{host}"]


def ip(host, *commands):
    prefix = on(host) if host else []
    subprocess.run([*prefix, "ip", "-batch", "-"], input="\n".join(commands) + "\n", text=True, check=True)


def create(work):
    names = [f"{address(host)} h{host}\n" for host in HOSTS]
    (work / "hosts").write_text("".join(["127.0.0.1 localhost\n", *names]))
    subprocess.run(["mount", "--bind", work / "hosts", "/etc/hosts"], check=True)
    subprocess.run(["mount", "-t", "tmpfs", "tmpfs", "/run"], check=True)
    ip(None, "link set lo up", "link add name br0 up type bridge", f"address add {address(BRIDGE)}/24 dev br0")
    for host in HOSTS:
        ip(None, f"netns add h{host}", f"link add name port{host} master br0 up type veth peer name eth0 netns h{host}")
        ip(
            host,
            "link set lo up",
            "link set eth0 up",
            f"address add {address(host)}/24 dev eth0",
            f"neighbour add {address(253)} lladdr 02:00:00:00:00:fd dev eth0 nud permanent",
            f"route add default via {address(253)} table {DROP_TABLE}",
        )


@contextlib.contextmanager
def dropping(links, selector=""):
    """Silently drops the packets that match `selector` on the given (source, destination) links."""
    rules = [(source, f"to {address(destination)} {selector} lookup {DROP_TABLE}") for source, destination in links]
    for host, rule in rules:
        ip(host, f"rule add {rule}")
    yield
    for host, rule in rules:
        ip(host, f"rule del {rule}")


def partition(host, others):
    """Separates a host from the others in both directions. Clients still reach all of them."""
    return dropping([link for other in others for link in ((host, other), (other, host))])


def cut_off(host):
    """Makes a host silent to all others and to the clients."""
    others = [other for other in HOSTS if other != host]
    return dropping([(host, BRIDGE), *((host, other) for other in others), *((other, host) for other in others)])


def block_connections(sources, destinations):
    """Blocks the connections that `sources` open to the cluster listeners of `destinations`, but not the opposite ones."""
    links = [(source, destination) for source in sources for destination in destinations]
    return dropping(links, f"ipproto tcp dport {CLUSTER_PORT}")
