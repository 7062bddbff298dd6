"""Runs stock Kafka clients against a fresh broker, and compares every byte that they consume.

The slow variant tests three nodes, with topics that have three replicas.
"""

import pytest

from system.clients import matrix
from system.clients.target import Target
from system.harness.cluster import StableCluster, TwoShardBroker


@pytest.fixture(scope="module", params=["standalone", pytest.param("cluster", marks=pytest.mark.slow)])
def target(request, deploy, work_dir):
    if address := request.config.getoption("address"):
        with work_dir("matrix") as work:
            yield Target(address, work)
    elif request.param == "cluster":
        with deploy("matrix", StableCluster) as cluster:
            cluster.shapes = ((None, 2),)
            cluster.start()
            yield Target(cluster.nodes[1].address, cluster.work, node_count=3)
    else:
        with deploy("matrix", TwoShardBroker) as broker:
            yield Target(broker.start().bootstrap, broker.work)


@pytest.mark.parametrize("client", matrix.RECORDS)
def test_records(target, subtests, client):
    matrix.RECORDS[client](target, subtests)


@pytest.mark.parametrize("client", matrix.TRANSACTIONS)
def test_transactions(target, subtests, client):
    matrix.TRANSACTIONS[client](target, subtests)


def test_console_tools(target, subtests):
    matrix.console_tools(target, subtests)
