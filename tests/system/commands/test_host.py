"""How brokers share a host: their choice of CPUs, and the warnings about CPUs and a full WAL.

The tests of CPUs run in their own namespaces, so that they see no brokers but their own.
"""

import json
import os
import socket
import subprocess
from pathlib import Path

import pytest

from system.harness.cli import BINARY
from system.harness.foreground import Foreground, serve
from system.harness.process import CHILD
from system.harness.tools import run
from system.harness.waiting import wait_until

CPUS = sorted(os.sched_getaffinity(0))
SHARED = "share their CPUs with another broker"
QUOTA = "CPU quota is too low"

pytestmark = [pytest.mark.slow, pytest.mark.skipif(len(CPUS) < 2, reason="needs two CPUs")]


@pytest.fixture
def start(namespace_work, cleanup):
    """A function that starts a broker with one shard, whose files are in the directory `name`."""

    def start(name, *flags):
        work = namespace_work / name
        work.mkdir(exist_ok=True)
        return cleanup.enter_context(Foreground(work / "log", serve(work, "--log-format", "json", *flags)))

    return start


def leave_container():
    """Makes the test's network namespace look like that of a host."""
    run("mount", "-t", "tmpfs", "none", "/proc/sys/net/core")
    Path("/proc/sys/net/core/netdev_max_backlog").touch()


def cpu_of(broker):
    return int(broker.shown(r"shards +1 on CPUs (\d+)\n"))


def doctor(data_dir, check, *flags):
    words = [BINARY, "doctor", "--format", "json", "--data-dir", data_dir, "--shards", 1, *flags]
    findings = json.loads(subprocess.run(list(map(str, words)), capture_output=True, check=False).stdout)
    return next(finding for finding in findings if finding["check"] == check)


def test_brokers_that_start_together_take_different_cpus(namespace_work, start):
    leave_container()
    brokers = [start(name) for name in "ab"]
    first, second = map(cpu_of, brokers)
    assert first != second
    assert not any(broker.events(SHARED) for broker in brokers)
    for name, cpu in zip("ab", (first, second)):
        assert doctor(namespace_work / name / "data", "other brokers")["status"] == "ok"
        assert f"on CPUs {cpu};" in doctor(namespace_work / name / "data", "CPUs")["observed"]

    # A killed broker leaves no claim behind.
    brokers[0].kill()
    assert cpu_of(start("c")) == first


def test_brokers_on_one_cpu_are_warned(namespace_work, start):
    leave_container()
    cpu = cpu_of(start("a"))
    second = start("b", "--cpus", cpu)
    assert cpu_of(second) == cpu
    [warning] = second.events(SHARED)
    assert warning["level"] == "WARN" and warning["observed"] == f"another broker is pinned to CPUs {cpu}"
    for name, flags in (("a", []), ("b", ["--cpus", cpu])):
        assert doctor(namespace_work / name / "data", "other brokers", *flags)["status"] == "advice"


def test_forged_claims_and_a_held_lock_do_not_prevent_startup(start, cleanup):
    leave_container()
    names = [b"tailwater/choosing-cpus", b"tailwater/claim/\xff\n", b"tailwater/claim/1/1/0/99999999999"]
    for name in names + [b"tailwater/claim/1/1/0/%d" % cpu for cpu in CPUS]:
        cleanup.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)).bind(b"\0" + name)
    assert cpu_of(start("a")) in CPUS


def test_container_pins_only_within_a_cpuset(start):
    assert start("a").shown(r"shards +1 (.*)\n") == "without CPU pinning"
    os.sched_setaffinity(0, CPUS[-1:])
    assert cpu_of(start("b")) == CPUS[-1]


def test_polling_under_a_quota_is_warned(namespace_work, start):
    run("mount", "-t", "tmpfs", "none", "/sys/fs/cgroup")
    files = {"cpu.max": "50000 100000", "cpu/cpu.cfs_quota_us": "50000", "cpu/cpu.cfs_period_us": "100000"}
    Path("/sys/fs/cgroup/cpu").mkdir()
    for name, text in files.items():
        Path("/sys/fs/cgroup", name).write_text(text)

    for poll, status in (("park", "ok"), ("adaptive", "advice"), ("spin", "advice")):
        broker = start(poll, "--poll", poll)
        broker.address()
        finding = doctor(namespace_work / poll / "data", "CPU quota", "--poll", poll)
        assert (finding["status"], finding["observed"]) == (status, f"0.50 CPUs for 1 shard, poll {poll}")
        assert len(broker.events(QUOTA)) == (status == "advice")


def wal_warning(broker, message, *settings):
    """Floods a topic until the broker logs `message`, and returns that event."""
    with subprocess.Popen([*CHILD, "yes", "x" * 10_000], stdout=subprocess.PIPE) as lines:
        words = ["kcat", "-P", "-b", broker.address(), "-t", "flooded", "-Xqueue.buffering.max.kbytes=20000"]
        with subprocess.Popen([*CHILD, *words, *settings], stdin=lines.stdout) as producer:
            try:
                # Another message about the WAL may come first, and delay this one by a minute.
                [warning, *_] = wait_until(f"the broker logs {message!r}", lambda: broker.events(message), 120)
            finally:
                producer.kill()
                lines.kill()
    return warning


def test_full_wal_queue_is_logged(work, started):
    with started(*serve(work, "--log-format", "json", "--disk-bandwidth", "4MiB")) as broker:
        warning = wal_warning(broker, "WAL queue is full", "-Xacks=0")
    assert warning["level"] == "WARN" and "faster disk" in warning["fix"], warning


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root for a loop device")
@pytest.mark.parametrize(
    ("engine", "records", "message"), [("uring", 4000, "WAL is full"), ("glommio", 1, "is full; appends wait")]
)
def test_wal_is_logged_while_the_data_disk_hangs(namespace_work, start, engine, records, message):
    """With 4,000 records, the WAL has all its files. On glommio, the measurement of the free space hangs too."""
    image, mount = namespace_work / "image", namespace_work / "a" / "data"
    mount.mkdir(parents=True)
    run("truncate", "-s", "400M", image)
    run("mkfs.ext4", "-q", image)
    run("mount", "-o", "loop", image, mount)
    (mount / "lost+found").rmdir()
    all_through_wal = ["--wal-dir", namespace_work / "wal", "--wal-bypass-size", "1GiB", "--staging-dir", "none"]
    broker = start("a", "--engine", engine, *all_through_wal)
    broker.cli().run("produce", "flooded", "--template", "x" * 10_000, "-n", records)

    run("fsfreeze", "--freeze", mount)
    try:
        wal_warning(broker, message)
    finally:
        run("fsfreeze", "--unfreeze", mount)
