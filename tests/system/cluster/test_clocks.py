"""A node whose clock is wrong, and what its operators see. The simulator covers the other cases."""

import subprocess
from pathlib import Path

from system.harness.cluster import StableCluster

DAY = 86_400


def test_node_with_a_wrong_clock_keeps_its_records_and_is_reported(deploy):
    with deploy("clocks", StableCluster) as cluster:
        library, shift = cluster.work / "shifted_clock.so", cluster.work / "shift"
        source = Path(__file__).with_name("shifted_clock.c")
        subprocess.run(["cc", "-shared", "-fPIC", "-o", library, source], check=True)

        cluster.configure({"log.retention.check.interval.ms": 50})
        *_, skewed = nodes = cluster.add_voters()
        skewed.environment |= {"LD_PRELOAD": str(library), "CLOCK_SHIFT_FILE": str(shift)}
        for node in nodes:
            del node.environment["TAILWATER_LOG"]
            node.start()
        cluster.wait_until_replicated()
        cluster.create_topic("events", 1, 3)
        cluster.produce("events", range(1000))

        shift.write_text(str(8 * DAY))
        skewed.wait_for_log("clock is far from that of most nodes")
        cluster.wait("the metric shows it", lambda: skewed.metric("clock_trusted") == 0)
        assert abs(skewed.metric("clock_skew_seconds") - 8 * DAY) < 60
        assert "skewed clock" in cluster.cli.text("check", "cluster", status=1)
        cluster.move_leader("events", 0, skewed)
        assert len(cluster.consume("events")) == 1000

        shift.unlink()
        skewed.wait_for_log("expiry resumes")
        cluster.cli.run("configs", "set", "retention.ms=1", "--topic", "events", "-y")
        deletion = 'from=0 to=1000 reason="retention.ms"'
        cluster.wait("the deletion is logged", lambda: any(deletion in node.log.read_text() for node in nodes))
