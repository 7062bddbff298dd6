"""The options and fixtures of all system tests."""
import contextlib
import functools
import os
import re
import shutil

import pytest

pytest.register_assert_rewrite("system.harness", "system.analytics", "system.cluster", "system.edge", "system.gateways", "system.links", "system.services", "system.tiered")

import brokers  # noqa: E402

from system.harness import isolation, network, stores  # noqa: E402
from system.harness.cluster import Cluster, NamespaceCluster, StableCluster, Standalone  # noqa: E402
from system.harness.kafka import Kafka  # noqa: E402

BROKERS = {"standalone": Standalone, "cluster": StableCluster, "kafka": Kafka}
# The directories of the running fixtures, whose logs a failure shows.
WORK_DIRS = pytest.StashKey[list]()
LOG_TAIL_LINES = 25


def pytest_addoption(parser):
    parser.addoption("--slow", action="store_true", help="also run the slow tests")
    parser.addoption("--kafka", action="store_true", help="also run the tests against Apache Kafka")
    parser.addoption("--set", action="append", default=[], metavar="KEY=VALUE", help="override a setting of all brokers")


def pytest_configure(config):
    config.stash[WORK_DIRS] = []
    if worker := os.environ.get("PYTEST_XDIST_WORKER"):
        brokers.partition_ports(int(worker.removeprefix("gw")), int(os.environ["PYTEST_XDIST_WORKER_COUNT"]))


def pytest_generate_tests(metafunc):
    if "unstarted_broker" in metafunc.fixturenames:
        marker = metafunc.definition.get_closest_marker("brokers")
        kinds = [pytest.param(kind, marks=pytest.mark.kafka if kind == "kafka" else ()) for kind in (marker.args if marker else ["standalone"])]
        metafunc.parametrize("unstarted_broker", kinds, indirect=True)


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    if isolation.is_inside():
        return
    excluded = [name for name in ("slow", "kafka") if not config.getoption(name)]
    deselected = [item for item in items if any(map(item.get_closest_marker, excluded))]
    config.hook.pytest_deselected(items=deselected)
    items[:] = [isolation.isolated(item) if "namespace_cluster" in item.fixturenames else item for item in items if item not in deselected]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = yield
    if report.failed:
        for log in sorted(log for work in item.config.stash[WORK_DIRS] for log in work.glob("*.log")):
            if lines := log.read_text(errors="replace").splitlines()[-LOG_TAIL_LINES:]:
                report.sections.append((f"end of {log}", "\n".join(line[:400] for line in lines)))
    return report


@pytest.fixture(scope="session")
def work_dir(pytestconfig, tmp_path_factory):
    """A context manager for a new directory. A failure shows its logs, and its subdirectories are deleted on exit."""

    @contextlib.contextmanager
    def create(name):
        work = tmp_path_factory.mktemp(re.sub(r"\W", "_", name)[:40])
        pytestconfig.stash[WORK_DIRS].append(work)
        try:
            yield work
        finally:
            pytestconfig.stash[WORK_DIRS].remove(work)
            for directory in work.glob("*/"):
                # A killed broker's services process may still create a file while it exits.
                shutil.rmtree(directory, ignore_errors=True)

    return create


@pytest.fixture(scope="session")
def deploy(pytestconfig, work_dir):
    """A context manager for a new `Deployment` of a class. On exit, it kills the processes and checks their logs."""

    @contextlib.contextmanager
    def create(name, kind, *arguments):
        with work_dir(name) as work, contextlib.closing(kind(work, *arguments)) as deployment:
            deployment.overrides = dict(each.split("=", 1) for each in pytestconfig.getoption("set"))
            yield deployment

    return create


@pytest.fixture(scope="module")
def unstarted_broker(request, deploy):
    """The `Deployment` that the marker `brokers` selects. To configure it, override `broker` in the module."""
    with deploy(request.path.stem, BROKERS[request.param]) as deployment:
        yield deployment


@pytest.fixture(scope="module")
def broker(unstarted_broker):
    """A running `Deployment` that the tests of a module share."""
    return unstarted_broker.start()


@pytest.fixture
def cluster(request, deploy):
    """An empty `Cluster` on loopback. Call `start` for three voters, or `add` nodes."""
    with deploy(request.node.name, Cluster) as cluster:
        yield cluster


@pytest.fixture
def namespace_cluster(request, deploy):
    """An empty `Cluster` whose links `harness.network` can cut. The test runs in its own process and namespaces."""
    assert isolation.is_inside(), "request this fixture as an argument, so that the test is isolated"
    with deploy(request.node.name, NamespaceCluster) as cluster:
        network.create(cluster.work)
        yield cluster


@pytest.fixture(scope="session")
def shared_store(work_dir):
    """A function that returns the one store of a class, because SeaweedFS delays writes in its first 15 seconds."""
    with contextlib.ExitStack() as running:

        @functools.cache
        def start(kind):
            return running.enter_context(contextlib.closing(kind(running.enter_context(work_dir(kind.__name__)))))

        yield start


@pytest.fixture
def store(request, shared_store):
    """An object store: "s3" (the default), or by indirect parametrization "az" or "file"."""
    return shared_store(stores.STORES[getattr(request, "param", "s3")])


@pytest.fixture
def cleanup():
    """An `ExitStack` that closes at the end of the test."""
    with contextlib.ExitStack() as stack:
        yield stack
