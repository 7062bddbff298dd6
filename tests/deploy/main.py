"""Tests the Helm chart, the compose file, the dashboard and the alert rules.

  tests/deploy/run [CASE...]    default: all
  tests/deploy/run ci           only the cases that start no broker

The other cases use the binary of tests/broker-bin. They need Linux 6.6, and root or unprivileged user
namespaces. Each has its own network, mount and PID namespaces, so it sends no traffic outside them and leaves nothing
behind. The last line of output is 'N passed, N failed'.
"""
import argparse
import os
import subprocess
import sys
import tempfile
import time
import traceback
from pathlib import Path

from tools import ROOT, run, tool

sys.path += [str(ROOT / "tests"), str(ROOT / "tests/clients/python")]
import chart  # noqa: E402
import deployments  # noqa: E402
import monitoring  # noqa: E402
import upgrades  # noqa: E402
from brokers import binary  # noqa: E402
from system.harness import network  # noqa: E402

CASES = {case.__name__: case for case in chart.CASES + deployments.CASES + upgrades.CASES + monitoring.CASES}
STATIC = [case.__name__ for case in chart.CASES]


def run_case(name, work):
    try:
        CASES[name](work)
        return True
    except Exception:  # noqa: BLE001 - any exception is a failure
        traceback.print_exc()
        for log in sorted(work.glob("*.log")):
            lines = [line for line in log.read_text(errors="replace").splitlines() if "stalled the shard" not in line]
            print(f"end of {log.name}:", *(f"  {line[:300]}" for line in lines[-12:]), sep="\n")
        return False


def run_isolated(name, work):
    """Runs this script as the init process of new namespaces, which end when either process does."""
    return subprocess.run([*network.isolate(), sys.executable, "-B", __file__, name, "--inside", work], check=False).returncode == 0


def main():
    parser = argparse.ArgumentParser(prog="tests/deploy/run", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="*", metavar="CASE", help=", ".join(CASES))
    parser.add_argument("--inside", type=Path, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    names = STATIC if arguments.cases == ["ci"] else arguments.cases or list(CASES)
    for name in set(names) - set(CASES):
        parser.error(f"unknown case {name}; expected ci, or some of {', '.join(CASES)}")
    if arguments.inside:
        os.umask(0o022)
        network.create(arguments.inside)
        return 0 if run_case(names[0], arguments.inside) else 1

    # Install everything first, because the namespaces have no network.
    for name in ("helm", "docker-compose", "prometheus", "promtool"):
        tool(name)
    if set(names) - set(STATIC):
        binary()
        venv = run("python3", "-m", "system.harness.installation", cwd=ROOT / "tests").strip()
        os.environ["SYSTEM_PYTHON"] = f"{venv}/bin/python"
        for name in ("etcd", "kube-apiserver", "kube-controller-manager"):
            tool(name)
        run(ROOT / "tests/tools", "ip", "unshare", "kcat", "openssl")
    failed = 0
    for name in names:
        began = time.monotonic()
        with tempfile.TemporaryDirectory(prefix="tailwater-deploy-") as work:
            is_ok = (run_case if name in STATIC else run_isolated)(name, Path(work))
        failed += not is_ok
        print(f"{'ok' if is_ok else 'FAILED'}: {name} ({time.monotonic() - began:.1f} s)", flush=True)
    print(f"{len(names) - failed} passed, {failed} failed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
