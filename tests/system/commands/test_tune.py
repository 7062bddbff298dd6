"""The experiments of `tune`. They depend on timing, so all of them are slow tests, and need an otherwise idle host."""

import contextlib
import json
import os
import re
import signal
import subprocess
from pathlib import Path

import pytest

from system.harness.cli import Cli
from system.harness.host import Cgroup, LoopVolume
from system.harness.process import CHILD
from system.harness.waiting import wait_until

pytestmark = pytest.mark.slow
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="loop devices and cgroups need root")

LIGHT = ["latency", "--shards", 1, "--disk-reserve", "64MiB"]


@pytest.fixture
def tool(work):
    """A command line without a broker."""
    return Cli("Tailwater", "127.0.0.1:1", str(work))


def tune(tool, work, *words, data=None, **options):
    return tool.start("tune", "--data-dir", data or work / "data", "--out", work / "tuned.toml", *words, **options)


def results(process, status=0):
    """Returns the JSON report of a `tune`, and the verdicts by candidate."""
    out, err = process.communicate(timeout=600)
    assert process.returncode == status, (out.decode(), err.decode())
    report = json.loads(out)
    return report, {row["candidate"]: row["verdict"] for row in report["candidates"] if row["verdict"]}


def scratch_dirs(parent):
    return list(parent.glob("tailwater-tune-*"))


def scratch_brokers(parent):
    found = []
    for file in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            found += [file] * (f"data-dir={parent}/tailwater-tune-".encode() in file.read_bytes())
    return found


def test_identical_settings_do_not_differ(tool, work, own_broker):
    """The data directory stays as it is, and the broker starts with the file."""
    data = work / "data"
    data.mkdir()
    (data / "root").write_text("precious")
    before = data.stat().st_mtime_ns

    # The budget fits ten rounds. With the minimum of six, chance alone decides one comparison in thirty.
    words = ["--sweep", "poll=park", "--sweep", "wal-max-in-flight=2", "--budget", "100s", "--format", "json"]
    report, verdicts = results(tune(tool, work, *LIGHT, "--goal", "cpu", *words))
    assert verdicts == {"poll=park": "within noise", "wal-max-in-flight=2": "within noise"}, report
    assert not {"poll", "wal-max-in-flight"} & set(report["settings"]), report
    assert (work / "tuned.html").read_text().count("<polyline") == 4
    assert data.stat().st_mtime_ns == before and not scratch_dirs(work)
    own_broker.start("--config", work / "tuned.toml")


@needs_root
def test_picks_the_known_best_on_a_capped_volume(tool, work):
    """Bandwidth is the limit, so writing large batches once beats writing them to the WAL first."""
    with contextlib.closing(LoopVolume(1 << 30)) as volume, contextlib.closing(Cgroup()) as cgroup:
        words = ["--goal", "throughput", "--producers", 2, "--partitions", 1, "--shards", 1, "--disk-reserve", "64MiB"]
        words += ["--wal-bypass-size", "4MiB", "--sweep", "wal-bypass-size=2MiB,96KiB", "--budget", "150s"]
        with cgroup.io_limit(volume.device, "wbps", 30 << 20):
            enter = lambda: cgroup.add(os.getpid())
            process = tune(tool, work, *words, "--format", "json", data=volume.mount, preexec_fn=enter)
            report, verdicts = results(process)
        assert verdicts == {"wal-bypass-size=2MiB": "within noise", "wal-bypass-size=96KiB": "better"}, report
        assert re.search(r'96KiB: better, .*\nwal-bypass-size = "96KiB"', (work / "tuned.toml").read_text())


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL], ids=["interrupted", "killed"])
def test_signal_leaves_no_broker(tool, work, number):
    process = tune(tool, work, *LIGHT, "--seconds", 1)
    wait_until("a scratch broker has started", lambda: list(work.glob("tailwater-tune-*/*/root")))
    process.send_signal(number)
    _, err = process.communicate(timeout=60)
    assert process.returncode == -number and not (work / "tuned.toml").exists()
    wait_until("the scratch broker has exited", lambda: not scratch_brokers(work))
    if number == signal.SIGINT:
        assert re.search(rb"poll=spin .* not measured: interrupted", err) and not scratch_dirs(work), err


@needs_root
def test_full_disk(tool, work):
    with contextlib.closing(LoopVolume(400 << 20)) as volume:
        words = ["--goal", "throughput", "--shards", 1, "--disk-reserve", "200MiB", "--seconds", 1, "--format", "json"]
        report, verdicts = results(tune(tool, work, *words, data=volume.mount), status=1)
        assert verdicts["poll=spin"].startswith("not measured: the disk is full"), report
        assert os.listdir(volume.mount) == ["lost+found"] and not (work / "tuned.toml").exists()


def test_busy_cpus(tool, work):
    with contextlib.ExitStack() as stack:
        for _ in os.sched_getaffinity(0):
            stack.callback(stack.enter_context(subprocess.Popen([*CHILD, "sh", "-c", "while :; do :; done"])).kill)
        words = ["--sweep", "engine=epoll", "--budget", "15s", "--format", "json"]
        report, verdicts = results(tune(tool, work, *LIGHT, *words), status=1)
    assert verdicts["engine=epoll"].startswith("not measured: other processes kept the CPUs busy"), report


def test_like_copies_the_shape_of_the_traffic(tool, work, own_broker):
    broker = own_broker.start()
    like = ["tune", "--like", broker.bootstrap, "--budget", "0s", "--seconds", 1, "--data-dir", work / "data"]
    tool.run(*like, status=1, says="received no records")

    shape = ["--producers", 7, "-p", 5, "--rate", 2000, "--size", 3000, "--burst", 10, "--compression", "zstd"]
    with broker.cli.start("bench", *shape, "--batch-size", "30KiB", "-d", "1h") as bench:
        try:
            wait_until("the load has started", lambda: "tailwater-bench-" in broker.cli.text("topics", "list"))
            workload = tool.rows(*like)["workload"]
        finally:
            bench.terminate()
    assert (workload["producers"], workload["partitions"], workload["compression"]) == (7, 5, "zstd"), workload
    for name, expected in (("rate", 2000), ("size", 3000), ("burst", 10)):
        assert workload[name] == pytest.approx(expected, rel=0.2), workload


def test_mistakes_are_found_before_measuring(tool, work):
    own = work / "own.toml"
    own.write_text("shards = 1\n")
    tool.run("tune", "--out", own, status=1, says="was not written by tune")
    tool.run("tune", "--out", work / "missing/tuned.toml", status=1, says="cannot write")
    tool.run("tune", "--out", work / "new.toml", "--rate", "max", status=1, says="needs a fixed --rate")
    tool.run("tune", "--sweep", "data-dir=/", status=2, says="expected KEY=VALUE")
