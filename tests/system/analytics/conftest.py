import functools

import pytest

from system.analytics.captures import Database
from system.analytics.indexes import Indexes
from system.analytics.jobs import Jobs
from system.analytics.lake import Lake
from system.analytics.postgres import Postgres
from system.analytics.processors import Processors
from system.analytics.queries import Queries
from system.analytics.seaweedfs import Lakehouse
from system.analytics.service import AnalyticsService
from system.harness.services import create_service_users


@pytest.fixture(scope="module")
def new_service(broker):
    """A function that takes flags, and returns an `AnalyticsService` for `broker` that is not running yet."""
    credentials = create_service_users(broker, AnalyticsService.NAMES) if broker.sasl_bootstrap else []
    return functools.partial(AnalyticsService, broker, *credentials)


@pytest.fixture(scope="module")
def service(new_service):
    """The running instance that the tests of a module share. To add flags, override this in the module."""
    return new_service().start()


@pytest.fixture
def start_service(new_service, cleanup):
    """A function that starts another instance until the end of the test. Jobs may be assigned to it for 10 more seconds."""

    def start(*flags, ca=None):
        other = new_service(*flags, ca=ca)
        cleanup.callback(other.kill)
        return other.start()

    return start


@pytest.fixture(scope="module")
def cli(broker, service):
    broker.cli.environment["TAILWATER_ANALYTICS_URL"] = service.url
    return broker.cli


@pytest.fixture
def queries(service, cleanup):
    return Queries(service, cleanup)


@pytest.fixture
def jobs(service, cleanup):
    return Jobs(service, cleanup)


@pytest.fixture
def indexes(service, cleanup):
    return Indexes(service, cleanup)


@pytest.fixture
def transforms(service, cleanup):
    return Processors("transform", service, cleanup)


@pytest.fixture
def pipelines(service, cleanup):
    return Processors("pipeline", service, cleanup)


@pytest.fixture
def views(service, cleanup):
    return Processors("view", service, cleanup)


@pytest.fixture(scope="session")
def lakehouse(shared_store):
    return shared_store(Lakehouse)


@pytest.fixture
def lake(service, lakehouse, cleanup):
    return Lake(service, lakehouse, cleanup)


@pytest.fixture(scope="module")
def database_server():
    with Postgres.ready() as server:
        yield server


@pytest.fixture
def database(database_server, service, cli, cleanup):
    return Database(database_server, service, cli, cleanup)
