import pytest

from system.tiered.tiered_cluster import TieredCluster


@pytest.fixture
def deployment(request, deploy, store):
    """An empty `TieredCluster` with its own prefix in `store`."""
    with deploy(request.node.name, TieredCluster, store) as deployment:
        yield deployment
