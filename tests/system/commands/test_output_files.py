"""The permissions of the files that commands create and replace."""

import os
import signal
import stat
import struct

import pytest

from system.harness.cli import BINARY
from system.harness.confined import is_launcher
from system.harness.waiting import wait_until

ACL, DEFAULT_ACL = "system.posix_acl_access", "system.posix_acl_default"
OTHER_ID = 12345


def acl_with_reader(uid):
    """Returns the attribute for `user::rw-,user:UID:r--,group::---,mask::r--,other::---`."""
    entries = [(0x01, 6, -1), (0x02, 4, uid), (0x04, 0, -1), (0x10, 4, -1), (0x20, 0, -1)]
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)


def mode(path):
    return stat.S_IMODE(path.stat().st_mode)


@pytest.fixture(scope="module")
def topic(tailwater):
    tailwater.produce(name := tailwater.topic(), ["private"])
    return name


@pytest.fixture(params=["export", "bundle", "profile"])
def output(request, cli, work, topic):
    """A path, and a function that runs a command which writes to it."""
    path = work / "tailwater/profiles.json"
    path.parent.mkdir()
    words = {
        "export": ["topics", "export", topic, "-o", path],
        "bundle": ["bundle", "-o", path],
        "profile": ["profile", "add", "new", "-b", cli.address],
    }[request.param]

    def write():
        assert cli.start(*words, umask=0o022).wait(60) == 0
        assert len(path.read_text()) > len("{}") and not list(work.rglob("*.partial"))

    return path, write


def test_new_file_is_private(output):
    path, write = output
    write()
    assert mode(path) == 0o600


@pytest.mark.parametrize("old_mode", [0o600, 0o664])
def test_replaced_file_keeps_its_mode_and_owner(output, old_mode):
    path, write = output
    path.write_text("{}")
    path.chmod(old_mode)
    # The systemd unit denies fchown, but runs no commands.
    if os.geteuid() == 0 and not is_launcher(BINARY):
        os.chown(path, OTHER_ID, OTHER_ID)
    old = path.stat()

    write()
    assert (mode(path), path.stat().st_uid, path.stat().st_gid) == (old_mode, old.st_uid, old.st_gid)


def test_symbolic_link_stays_and_its_target_keeps_its_mode(output, work):
    path, write = output
    (target := work / "target").write_text("{}")
    target.chmod(0o640)
    path.symlink_to("../target")
    write()
    assert path.is_symlink() and mode(target) == 0o640


@pytest.mark.parametrize("has_acl", [True, False])
def test_replaced_file_keeps_its_acl_and_inherits_none(output, has_acl):
    path, write = output
    path.write_text("{}")
    path.chmod(0o640)
    if has_acl:
        os.setxattr(path, ACL, acl_with_reader(OTHER_ID))
    os.setxattr(path.parent, DEFAULT_ACL, acl_with_reader(OTHER_ID + 1))

    write()
    assert mode(path) == 0o640
    assert (ACL in os.listxattr(path)) == has_acl
    assert not has_acl or os.getxattr(path, ACL) == acl_with_reader(OTHER_ID)


def test_unfinished_export_is_private_and_an_interrupt_removes_it(tailwater, cli, work):
    # The export must take long enough to be stopped.
    tailwater.produce(topic := tailwater.topic(), ["x"] * 100_000)
    (path := work / "export").touch(0o600)

    def stop_midway():
        path.write_text("old")
        process = cli.start("topics", "export", topic, "-o", path, umask=0o022)
        wait_until(
            "the export has begun", lambda: list(work.glob("*.partial")) or process.poll() is not None, 60, 0.005
        )
        process.send_signal(signal.SIGSTOP)
        modes = [mode(partial) for partial in work.glob("*.partial")]
        process.send_signal(signal.SIGINT)
        process.send_signal(signal.SIGCONT)
        return process.wait(60) == -signal.SIGINT and path.read_text() == "old" and modes

    assert wait_until("an export is interrupted", stop_midway, 60) == [0o600]
    assert not list(work.glob("*.partial"))
