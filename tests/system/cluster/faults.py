"""Faults of one node, as context managers, and `inject`, which applies one while clients run."""

import contextlib
import shutil

from system.harness import network


def wait_for_failover(cluster, workload, node):
    """Waits until the other nodes have moved all leaderships off `node`, and acknowledge records without it."""

    def has_no_leadership(observer):
        return all(state["leader_id"] not in (node.id, -1) for state in observer.partitions().values())

    cluster.wait(f"{node} leads nothing", lambda: all(map(has_no_leadership, cluster.others(node))))
    workload.wait_for_acknowledgements()


def recover(cluster, workload):
    cluster.wait_until_replicated()
    workload.wait_for_progress()


@contextlib.contextmanager
def killed(_cluster, node):
    node.kill()
    yield
    node.start()


@contextlib.contextmanager
def stopped(_cluster, node):
    node.stop()
    yield
    node.start()


@contextlib.contextmanager
def replaced(_cluster, node):
    node.kill()
    shutil.rmtree(node.data)
    yield
    node.start()


@contextlib.contextmanager
def out_of_space(_cluster, node):
    ballast = node.data / "ballast"
    with ballast.open("wb", buffering=0) as file, contextlib.suppress(OSError):
        # The last write is short, and takes whatever is left.
        while True:
            file.write(bytes(1 << 20))
    yield
    ballast.unlink()


def paused(_cluster, node):
    return node.paused()


def partitioned(cluster, node):
    return network.partition(node.host, [other.host for other in cluster.others(node)])


def cut_off(_cluster, node):
    return network.cut_off(node.host)


def unable_to_connect(cluster, node):
    return network.block_connections([node.host], [other.host for other in cluster.others(node)])


def unreachable(cluster, node):
    return network.block_connections([other.host for other in cluster.others(node)], [node.host])


def inject(cluster, workload, fault, role, node):
    """Applies a fault until the cluster has failed over, then ends it and waits for full recovery."""
    cluster.say(f"{role} ({node}) is {fault.__name__.replace('_', ' ')}")
    with fault(cluster, node):
        wait_for_failover(cluster, workload, node)
    recover(cluster, workload)
