"""Three nodes whose disks are much smaller than what is written to them."""

import contextlib
import os

import pytest

from system.harness.host import LoopVolume
from system.tiered.records import Sequence

DISK_BYTES = 200 << 20
PARTITIONS = 6

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="loop devices need root")


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize(("mode", "megabytes"), [("hybrid", 300), ("diskless", 500)])
def test_local_copies_are_evicted_before_a_write_is_rejected(deployment, mode, megabytes):
    """The total retention, the segment size and the intervals of tiered storage are the defaults."""
    with contextlib.ExitStack() as stack:
        deployment.disk_reserve, deployment.wal_size = "16MiB", "32MiB"
        deployment.environment = {**deployment.environment, "TAILWATER_LOG": "info"}
        nodes = deployment.add_voters("--remote-storage", (deployment.work / "bucket").as_uri())
        for node in nodes:
            volume = stack.enter_context(contextlib.closing(LoopVolume(DISK_BYTES)))
            (volume.mount / "data").mkdir()
            node.data.symlink_to(volume.mount / "data")
            node.start()
            stack.callback(node.kill)
        deployment.wait_until_replicated()

        # The records are an hour old, so a diskless topic's ten minutes of local retention would cache none.
        caching = ["-c", "local.retention.ms=86400000"] if mode == "diskless" else []
        deployment.command("topics", "create", "events", "-p", PARTITIONS, "--storage-mode", mode, *caching)
        deployment.command("topics", "create", "local", "-p", PARTITIONS)
        events = Sequence(deployment.bootstrap, "events", [0] * PARTITIONS)
        local = Sequence(deployment.bootstrap, "local", [0] * PARTITIONS)
        events.write(0.1)

        for _ in range(megabytes // 50):
            events.write(50)
        local.write(30)
        events.write(50)

        for node in nodes:
            assert node.metric("requests_rejected_total", reason="disk_full") == 0
        assert sum(node.metric("remote_evicted_bytes_total") for node in nodes) > DISK_BYTES
        deployment.leader("events", 0).wait_for_log("disk space is low")
        events.check()
        local.check()
