"""The options and fixtures of all system tests."""

import contextlib
import functools
import itertools
import os
import re
import shutil
from pathlib import Path

import pytest

pytest.register_assert_rewrite(
    "system.harness",
    "system.analytics",
    "system.clients",
    "system.cluster",
    "system.deploy",
    "system.edge",
    "system.exactly_once",
    "system.gateways",
    "system.links",
    "system.mirroring",
    "system.released",
    "system.services",
    "system.tiered",
)

from system.harness import isolation, network, ports, stores  # noqa: E402
from system.harness.cluster import Cluster, NamespaceCluster, StableCluster, Standalone  # noqa: E402
from system.harness.foreground import Foreground  # noqa: E402
from system.harness.kafka import Kafka  # noqa: E402

# A developer's own settings must not send a test's commands to a real cluster.
for name in list(os.environ):
    if re.fullmatch(r"TAILWATER_(BOOTSTRAP|PROFILE|COMMAND_CONFIG|\w+_URL)", name):
        del os.environ[name]

BROKERS = {"standalone": Standalone, "cluster": StableCluster, "kafka": Kafka}
# The directories of the running fixtures, whose logs a failure shows.
WORK_DIRS = pytest.StashKey[list]()
LOG_TAIL_LINES = 25
# A test that has one of these fixtures runs in its own process and namespaces.
ISOLATING_FIXTURES = {"namespace_cluster", "namespace_work"}


def pytest_addoption(parser):
    parser.addoption("--slow", action="store_true", help="also run the slow tests")
    parser.addoption("--kafka", action="store_true", help="also run the tests against Apache Kafka")
    parser.addoption(
        "--set", action="append", default=[], metavar="KEY=VALUE", help="override a setting of all brokers"
    )
    parser.addoption(
        "--address",
        metavar="HOST:PORT",
        help="clients/test_matrix.py, differential/test_responses.py: test this running broker",
    )
    parser.addoption(
        "--records", type=int, help="commands, exactly_once, mirroring: the number of records in the large tests"
    )
    parser.addoption("--devices", type=int, default=100, help="gateways: the size of the MQTT fleet")
    parser.addoption("--kills", type=int, default=10, help="exactly_once: the number of kills in each test")
    parser.addoption("--screenshots", type=Path, metavar="DIR", help="console: save every page in both themes")
    parser.addoption(
        "--bounds", type=Path, default="counts/bounds-dev.tsv", metavar="FILE", help="counts: the limits per request"
    )


def pytest_configure(config):
    config.stash[WORK_DIRS] = []
    if worker := os.environ.get("PYTEST_XDIST_WORKER"):
        ports.partition_ports(int(worker.removeprefix("gw")), int(os.environ["PYTEST_XDIST_WORKER_COUNT"]))


def pytest_generate_tests(metafunc):
    if "unstarted_broker" in metafunc.fixturenames:
        marker = metafunc.definition.get_closest_marker("brokers")
        kinds = [
            pytest.param(kind, marks=pytest.mark.kafka if kind == "kafka" else ())
            for kind in (marker.args if marker else ["standalone"])
        ]
        metafunc.parametrize("unstarted_broker", kinds, indirect=True)


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    if isolation.is_inside():
        return
    excluded = [name for name in ("slow", "kafka") if not config.getoption(name)]
    deselected = [item for item in items if any(map(item.get_closest_marker, excluded))]
    config.hook.pytest_deselected(items=deselected)
    items[:] = [
        isolation.isolated(item) if ISOLATING_FIXTURES & set(item.fixturenames) else item
        for item in items
        if item not in deselected
    ]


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


@pytest.fixture
def work(request, work_dir):
    """A new directory for one test."""
    with work_dir(request.node.name) as work:
        yield work


@pytest.fixture
def started(work):
    """A function that starts a `Foreground` command from its arguments, with its log in `work`."""
    numbers = itertools.count(1)
    return lambda *words, **options: Foreground(work / f"tailwater{next(numbers)}.log", words, **options)


@pytest.fixture
def report(subtests):
    """A function that records one named check of a scenario as a subtest. The scenario continues after a failure."""

    def report(name, has_passed, details=""):
        with subtests.test(name):
            assert has_passed, details

    return report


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


@pytest.fixture
def namespace_work(pytestconfig, tmp_path):
    """A directory for a test that has its own namespaces and the hosts of `harness.network`, and may mount file systems."""
    assert isolation.is_inside(), "request this fixture as an argument, so that the test is isolated"
    # Unlike `work_dir`, this deletes nothing: the directory may have bind mounts of the machine's /dev and /sys.
    pytestconfig.stash[WORK_DIRS].append(tmp_path)
    os.umask(0o022)
    network.create(tmp_path)
    return tmp_path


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
