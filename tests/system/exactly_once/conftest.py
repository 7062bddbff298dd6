import os
from pathlib import Path

import pytest

from system.exactly_once.applications import Applications
from system.harness.cluster import TwoShardBroker


@pytest.fixture
def broker(request, deploy):
    with deploy(request.node.name, TwoShardBroker) as broker:
        yield broker.configure(
            {"group.consumer.session.timeout.ms": 6000, "group.consumer.heartbeat.interval.ms": 500}
        ).start()


@pytest.fixture
def applications(broker):
    return Applications(broker)


@pytest.fixture
def kills(pytestconfig):
    return pytestconfig.getoption("kills")


@pytest.fixture(scope="package")
def lines(pytestconfig):
    """The input: the first lines of the dependencies' source code, which is repeated if it is too short."""
    count = pytestconfig.getoption("records") or 1_000_000
    home = Path(os.environ.get("CARGO_HOME") or Path.home() / ".cargo")
    files = sorted((home / "registry" / "src").rglob("*.rs"))
    assert files, "no sources in the cargo registry; build the project first"
    lines = []
    while len(lines) < count:
        for file in files:
            lines += file.read_text("utf-8", "ignore").replace("\r", "").split("\n")
            if len(lines) >= count:
                break
    return lines[:count]
