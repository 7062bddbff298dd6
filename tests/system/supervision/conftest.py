import pytest

from system.harness.cluster import Standalone


@pytest.fixture(scope="package")
def certificates(deploy):
    """The files of the CA, and of a certificate for localhost and its key, as `--secure` generates them."""
    with deploy("certificates", Standalone) as broker:
        broker.enable_secure_mode().start().node.stop()
        yield [broker.secure / name for name in ("ca.pem", "server.pem", "server-key.pem")]
