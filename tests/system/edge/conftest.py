import pytest

from system.edge.sites import Site
from system.harness.web import authority, local_url


@pytest.fixture(scope="module")
def hub(unstarted_broker):
    """An upstream broker with ACLs, whose services at `urls` require a password."""
    hub = unstarted_broker.enable_acls().start()
    hub.urls = {name: local_url() for name in ("console", "http", "registry")}
    flags = [
        "--services",
        ",".join(hub.urls),
        "--services-listener",
        "SASL_PLAINTEXT",
        "--registry-client-config",
        hub.properties(hub.root),
    ]
    hub.node.stop()
    return hub.start(*flags, *(word for name, url in hub.urls.items() for word in (f"--{name}", authority(url))))


@pytest.fixture
def new_site(deploy, cleanup):
    """A function that returns an enrolled `Site`, which has not started."""

    def create(hub, file=None, options=(), original=None, kind=Site):
        return cleanup.enter_context(deploy("site", kind, hub, file, options, original))

    return create


@pytest.fixture
def site(hub, new_site):
    """A running site that forwards the topic `a`."""
    return new_site(hub).start().expect()
