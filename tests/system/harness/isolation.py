"""Runs a test in its own network, mount and PID namespaces, so that no traffic or process can leave them."""

import os
import subprocess
import sys

import pytest

from system.harness import network

VARIABLE = "SYSTEM_TEST_ISOLATED"
# How much later than the inner pytest the outer one times out, so that the inner one can report.
GRACE_S = 120


def is_inside():
    return VARIABLE in os.environ


def isolated(item):
    """Returns a test with the same ID, which runs `item` with another pytest in new namespaces."""
    config, marker = item.config, item.get_closest_marker("timeout")
    timeout_s = float(marker.args[0] if marker else config.getoption("timeout") or config.getini("timeout"))

    @pytest.mark.timeout(timeout_s + GRACE_S)
    def run(tmp_path):
        options = ["--quiet", "--capture=no", "--numprocesses=0", f"--timeout={timeout_s}", f"--basetemp={tmp_path}"]
        options += [f"--set={each}" for each in config.getoption("set")]
        words = [*network.isolate(), sys.executable, "-m", "pytest", *options, item.nodeid]
        if status := subprocess.run(
            words, cwd=config.rootpath, env={**os.environ, VARIABLE: "1"}, check=False
        ).returncode:
            pytest.fail(f"the isolated test exited with status {status}; see its output", pytrace=False)

    # The inner pytest also exits with 0 if it skips the test.
    run.pytestmark += list(item.iter_markers("skipif"))
    return pytest.Function.from_parent(item.parent, name=item.name, callobj=run)
