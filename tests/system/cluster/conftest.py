import pytest


@pytest.fixture
def cluster(namespace_cluster):
    """An empty cluster in network namespaces, with settings for `workload` and `replicas`."""
    namespace_cluster.configure(
        {
            "group.consumer.heartbeat.interval.ms": 3000,
            "group.initial.rebalance.delay.ms": 0,
            # Each replica compacts on its own schedule, after which their batches could not be compared.
            "log.cleaner.min.compaction.lag.ms": 86_400_000,
        }
    )
    return namespace_cluster
