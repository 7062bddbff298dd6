"""A site behind a bad link to a secured cluster of three nodes."""

import os
import subprocess

import pytest

from system.edge.sites import Site, numbers
from system.harness import network
from system.harness.node import NamespaceNode

pytestmark = pytest.mark.slow
HUB_HOSTS, SITE_HOST = (1, 2, 3), 4


class RemoteSite(Site):
    shapes = (("glommio", 1),)

    def add(self, node_id, *flags):
        address = f"h{SITE_HOST}:{network.CLIENT_PORT}"
        self.nodes[node_id] = NamespaceNode(self, node_id, ["--listen", address, *flags], SITE_HOST)
        return self.nodes[node_id]


@pytest.fixture
def hub(namespace_cluster):
    return namespace_cluster.start_secure()


def test_forwards_each_record_once_through_outages_and_failovers(hub, new_site):
    sent = []

    def produce():
        site.produce("a", values := numbers(len(sent), len(sent) + 5000))
        sent.extend(values)

    responses = [(host, SITE_HOST) for host in HUB_HOSTS]
    # The site accepts no connection from the cluster.
    with network.dropping(responses, f"ipproto tcp dport {network.CLIENT_PORT}"):
        site = new_site(hub, kind=RemoteSite).start().expect()
        for node in hub.nodes.values():
            produce()
            node.kill()
            produce()
            node.start()
            hub.wait_until_replicated()
        site.forwarded(sent[-1])
    # In the second outage requests arrive, and only their responses are lost.
    for outage, restarts in ((network.partition(SITE_HOST, HUB_HOSTS), True), (network.dropping(responses), False)):
        produce()
        with outage:
            produce()
            site.expect("offline")
            if restarts:
                site.restart()
        assert site.forwarded(sent[-1]) == sent
        site.expect(lag=0, lost=0, resets=0)


def test_record_that_outlasts_the_transaction_timeout_arrives(hub, new_site):
    site = new_site(hub, kind=RemoteSite).start().expect()
    shaper = ["tc", "qdisc", "add", "dev", "eth0", "root", "tbf", "rate", "160kbit", "burst", "4kb", "latency", "200ms"]
    subprocess.run([*network.on(SITE_HOST), *shaper], check=True)
    site.produce("a", values := [os.urandom(310_000).hex(), "end"])
    site.node.wait_for_log("forwarding a: ")
    assert site.forwarded("end") == values
