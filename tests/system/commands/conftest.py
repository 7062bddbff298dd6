import signal

import pytest

from system.harness.cli import Cli
from system.harness.cluster import TwoShardBroker
from system.harness.kafka import Kafka


@pytest.fixture(scope="package", autouse=True)
def interruptible_commands():
    """A shell starts a job in the background with SIGINT ignored, which the commands would inherit."""
    signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.fixture(scope="module")
def tailwater(deploy):
    with deploy("tailwater", TwoShardBroker) as broker:
        yield broker.start()


@pytest.fixture(scope="package")
def kafka(deploy):
    """One Kafka with ACLs for all modules, because a JVM starts slowly."""
    with deploy("kafka", Kafka) as broker:
        broker.enable_acls().start()
        broker.wait("Kafka has started", lambda: broker.cli.start("topics", "list").wait() == 0)
        yield broker


@pytest.fixture
def target(request):
    """The shared broker: Tailwater, unless one of the marks in marks.py selects Kafka."""
    return request.getfixturevalue(getattr(request, "param", "tailwater"))


@pytest.fixture
def cli(target, work):
    """A command line for `target`, with its own profiles, history and environment."""
    cli = Cli(target.cli.name, target.bootstrap, str(work))
    if target.is_tailwater:
        cli.environment["TAILWATER_ADMIN_URL"] = target.node.admin
    return cli


@pytest.fixture
def own_broker(deploy):
    """A broker for one test, which is not running yet."""
    with deploy("own", TwoShardBroker) as broker:
        yield broker
