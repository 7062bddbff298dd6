"""Compiled code under the restrictions of the packages."""

import base64
import signal

import pytest

from system.analytics.modules import copying_module
from system.analytics.processors import signal_workers
from system.harness.cli import BINARY
from system.harness.confined import Confinement


@pytest.fixture(scope="module")
def service(new_service):
    with Confinement(BINARY) as confinement:
        service = new_service()
        service.spawn(confinement.launcher, "services", *service.flags)
        service.wait_until_ready()
        yield service
        service.kill()


def test_module_is_compiled_once_and_runs_without_writable_code(broker, service, cli, transforms):
    broker.produce(topic := broker.topic(), ["first"])
    name = transforms.create(topic=topic, module=copying_module())
    assert transforms.values(name) == [b"first"]
    [cached] = service.directory.glob("state/*/sha256:*")
    written_ns = cached.stat().st_mtime_ns

    signal_workers(service, signal.SIGKILL)
    broker.produce(topic, ["second"])
    assert transforms.values(name) == [b"first", b"second"]
    assert cached.stat().st_mtime_ns == written_ns

    # An upgrade replaces the cached code, and the new module is stopped at its limit on CPU time.
    (broker.work / "slow.wasm").write_bytes(base64.b64decode(copying_module(spins=0)))
    cli.run("transforms", "alter", name, "--wasm", broker.work / "slow.wasm")
    broker.produce(topic, ["third"])
    transforms.wait_for_state(name, "failed", "endless loop")
    assert not cached.exists()

    cli.run("transforms", "delete", name, "-y")
    broker.wait("the cache is deleted", lambda: not cached.parent.exists())
