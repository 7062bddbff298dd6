import pytest

from system.harness.cluster import Standalone

SETTINGS = {
    "offsets.topic.num.partitions": 3,
    "transaction.state.log.num.partitions": 3,
    "group.initial.rebalance.delay.ms": 0,
}


@pytest.fixture
def new(deploy, cleanup):
    """A function that takes a name and a class, and returns a `Deployment` that is not running yet."""
    return lambda name, kind=Standalone: cleanup.enter_context(deploy(name, kind)).configure(SETTINGS)


@pytest.fixture
def east(new):
    """A broker whose topic `orders` has one partition with the record `first`."""
    east = new("east").start()
    east.cli.run("produce", "orders", "first")
    return east


@pytest.fixture
def west(new):
    """An empty broker on the glommio engine."""
    west = new("west")
    west.node.engine, west.node.shards = "glommio", 2
    return west.start()
