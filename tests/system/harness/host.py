"""Busy processes, cgroups and loop devices, with which a test limits what a process gets. The last two need root."""

import contextlib
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from system.harness.deployment import unique
from system.harness.process import CHILD
from system.harness.tools import run

CGROUPS = Path("/sys/fs/cgroup")
IS_CGROUP_V2 = (CGROUPS / "cgroup.controllers").exists()
CPU_PERIOD_US = 100_000


@contextlib.contextmanager
def busy_host(processes_per_cpu):
    """Runs processes that compete for all CPUs."""
    words = [*CHILD, sys.executable, "-S", "-c", "while True: pass"]
    with contextlib.ExitStack() as stack:
        for _ in range(processes_per_cpu * os.process_cpu_count()):
            stack.callback(stack.enter_context(subprocess.Popen(words)).kill)
        yield


class Cgroup:
    """A new cgroup, in version 1 or 2. Its processes must have exited before it is closed."""

    def __init__(self):
        name = unique("tailwater-test")
        if IS_CGROUP_V2:
            (CGROUPS / "cgroup.subtree_control").write_text("+cpu +io")
        self.dirs = {
            controller: CGROUPS / name if IS_CGROUP_V2 else CGROUPS / controller / name
            for controller in ("cpu", "blkio", "freezer")
        }
        for directory in set(self.dirs.values()):
            directory.mkdir()

    def close(self):
        for directory in set(self.dirs.values()):
            directory.rmdir()

    def add(self, pid):
        for directory in set(self.dirs.values()):
            (directory / "cgroup.procs").write_text(str(pid))

    @contextlib.contextmanager
    def _setting(self, controller, file, value, default):
        path = self.dirs[controller] / file
        path.write_text(str(value))
        try:
            yield
        finally:
            path.write_text(str(default))

    def io_limit(self, device, key, value):
        """Limits the I/O to a device, given as MAJOR:MINOR. `key` is one of riops, wiops, rbps and wbps."""
        if IS_CGROUP_V2:
            return self._setting("blkio", "io.max", f"{device} {key}={value}", f"{device} {key}=max")
        file = f"blkio.throttle.{'read' if key[0] == 'r' else 'write'}_{key[1:]}_device"
        return self._setting("blkio", file, f"{device} {value}", f"{device} 0")

    def cpu_quota(self, cpus):
        quota_us = round(cpus * CPU_PERIOD_US)
        if IS_CGROUP_V2:
            return self._setting("cpu", "cpu.max", f"{quota_us} {CPU_PERIOD_US}", "max")
        return self._setting("cpu", "cpu.cfs_quota_us", quota_us, -1)

    def frozen(self):
        if IS_CGROUP_V2:
            return self._setting("freezer", "cgroup.freeze", 1, 0)
        return self._setting("freezer", "freezer.state", "FROZEN", "THAWED")


class LoopVolume:
    """An ext4 file system at `mount`, in memory, so that the machine's other I/O does not affect it.

    It is on the loop device `device`, which is on a second one, `backend`. A limit on `backend` is invisible from the
    file system's device, like the limits of a cloud volume.
    """

    def __init__(self, size_bytes):
        with contextlib.ExitStack() as stack:
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm")))
            path = directory / "image"
            path.touch()
            os.truncate(path, size_bytes)

            numbers = []
            for options in ([], ["--direct-io=on"]):
                path = run("losetup", "--find", "--show", *options, path).strip()
                stack.callback(run, "losetup", "--detach", path)
                number = os.stat(path).st_rdev
                numbers.append(f"{os.major(number)}:{os.minor(number)}")
            self.backend, self.device = numbers

            self.mount = directory / "mount"
            self.mount.mkdir()
            run("mkfs.ext4", "-q", "-m0", "-E", "lazy_itable_init=0,lazy_journal_init=0", path)
            run("mount", path, self.mount)
            stack.callback(run, "umount", self.mount)
            self.close = stack.pop_all().close

    @contextlib.contextmanager
    def frozen(self):
        run("fsfreeze", "--freeze", self.mount)
        try:
            yield
        finally:
            run("fsfreeze", "--unfreeze", self.mount)
