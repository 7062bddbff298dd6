"""Runs the binary under the packaged seccomp profile and the systemd unit's filter at once, and records each denial.

  BROKER_BIN=PATH python3 confined.py COMMAND...

runs a command with a launcher as its $BROKER_BIN. It fails if any call was denied, even if the caller ignored the error.

The filter is compiled with libseccomp, as container runtimes and systemd do. A denied call is reported to this process
(seccomp_unotify(2)), which makes it fail with the same error as in production.
"""

import collections
import contextlib
import ctypes
import errno
import fcntl
import json
import mmap
import os
import select
import socket
import struct
import subprocess
import sys
import tempfile
import threading
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
PROFILE, UNIT = ROOT / "packaging/seccomp.json", ROOT / "packaging/tailwater.service"

# From seccomp.h and linux/seccomp.h.
ALLOW, ERRNO, NOTIFY = 0x7FFF0000, 0x00050000, 0x7FC00000
MASKED_EQUAL, UNKNOWN_NAME = 7, -1
RECEIVE, SEND = 0xC0502100, 0xC0182101
NOTIFICATION, RESPONSE = struct.Struct("QIIiIQ6Q"), struct.Struct("QqiI")


class Condition(ctypes.Structure):
    """The condition that an argument of a system call has a value under a mask."""

    _fields_ = (("index", ctypes.c_uint), ("op", ctypes.c_int), ("mask", ctypes.c_uint64), ("value", ctypes.c_uint64))


def unit_values(key):
    return [line.removeprefix(f"{key}=") for line in UNIT.read_text().splitlines() if line.startswith(f"{key}=")]


def unit_calls():
    """Returns the names that the unit's SystemCallFilter allows."""
    listing = subprocess.run(["systemd-analyze", "syscall-filter"], capture_output=True, text=True, check=True).stdout
    groups = {}
    for paragraph in listing.split("\n\n"):
        if names := [line.strip() for line in paragraph.splitlines() if line and "#" not in line]:
            groups[names[0]] = names[1:]

    def expand(names):
        return {call for name in names for call in (expand(groups[name]) if name.startswith("@") else [name])}

    allowed = set()
    for value in unit_values("SystemCallFilter"):
        calls = expand(value.removeprefix("~").split())
        allowed = allowed - calls if value.startswith("~") else allowed | calls
    return allowed


def unit_conditions():
    """Returns the calls that the unit allows only with certain arguments, each with alternative conditions."""
    [families] = unit_values("RestrictAddressFamilies")
    conditions = {"socket": [Condition(0, MASKED_EQUAL, 0xFFFF, getattr(socket, name)) for name in families.split()]}
    if unit_values("MemoryDenyWriteExecute") == ["yes"]:
        lacks_execute, lacks_write = (Condition(2, MASKED_EQUAL, bit, 0) for bit in (mmap.PROT_EXEC, mmap.PROT_WRITE))
        conditions |= {"mmap": [lacks_execute, lacks_write], "mprotect": [lacks_execute]}
    return conditions


def rules(without):
    """Yields a name, an action and a list of conditions for each call that both the profile and the unit allow."""
    allowed, restricted = unit_calls() - set(without), unit_conditions()
    for rule in json.loads(PROFILE.read_text())["syscalls"]:
        action = ALLOW if rule["action"] == "SCMP_ACT_ALLOW" else ERRNO | rule["errnoRet"]
        own = [Condition(arg["index"], MASKED_EQUAL, arg["value"], arg["valueTwo"]) for arg in rule.get("args", [])]
        for name in rule["names"]:
            if name in allowed and name in restricted:
                yield from ((name, action, [*own, condition]) for condition in restricted[name])
            elif name in allowed:
                yield name, action, own


def is_launcher(binary):
    return Path(binary).with_name("unconfined").is_symlink()


class Confinement:
    """Provides `launcher`, a program that behaves like `binary` under the restrictions, and without the calls `without`.

    `denied` counts the denied calls by name. Leaving the `with` block fails if there are any.
    """

    def __init__(self, binary, without=()):
        subprocess.run([ROOT / "tests/tools", "cc", "systemd-analyze"], check=True, stdout=sys.stderr)
        self.seccomp = ctypes.CDLL("libseccomp.so.2")
        self.seccomp.seccomp_init.restype = ctypes.c_void_p
        self.seccomp.seccomp_syscall_resolve_num_arch.restype = ctypes.c_char_p
        self.denied = collections.Counter()

        # Some tests run the binary as another user.
        self.directory = tempfile.TemporaryDirectory(prefix="confined-")
        directory = Path(self.directory.name)
        directory.chmod(0o755)
        self.socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.socket.bind(str(directory / "socket"))
        (directory / "socket").chmod(0o666)

        # A process can have only one listener, so skip the launcher of an enclosing confinement.
        binary = (Path(binary).with_name("unconfined") if is_launcher(binary) else Path(binary)).resolve()
        (directory / "unconfined").symlink_to(binary)

        self.launcher = directory / "tailwater"
        self.compile_filter(directory / "filter", without)
        paths = {
            "FILTER": directory / "filter",
            "SOCKET": directory / "socket",
            "BINARY": binary,
        }
        macros = [f"-D{name}_PATH={json.dumps(str(path), ensure_ascii=False)}" for name, path in paths.items()]
        subprocess.run(["cc", *macros, "-o", self.launcher, Path(__file__).with_suffix(".c")], check=True)

        self.thread = threading.Thread(target=self.supervise, daemon=True)
        self.thread.start()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.socket.sendto(b"stop", self.socket.getsockname())
        self.thread.join()
        self.socket.close()
        self.directory.cleanup()
        assert not self.denied, f"{PROFILE.name} or {UNIT.name} denies these system calls: {dict(self.denied)}"

    def compile_filter(self, path, without):
        context = ctypes.c_void_p(self.seccomp.seccomp_init(NOTIFY))
        for name, action, conditions in rules(without):
            number = self.seccomp.seccomp_syscall_resolve_name(name.encode())
            array = (Condition * len(conditions))(*conditions)
            assert number != UNKNOWN_NAME, name
            assert self.seccomp.seccomp_rule_add_array(context, action, number, len(array), array) == 0, name
        with path.open("wb") as file:
            assert self.seccomp.seccomp_export_bpf(context, file.fileno()) == 0

    def supervise(self):
        """Receives a listener from each launcher, and handles its denials until all of its processes have exited."""
        listeners, poll = set(), select.poll()
        poll.register(self.socket, select.POLLIN)
        while True:
            for descriptor, events in poll.poll():
                if descriptor in listeners and events & select.POLLIN:
                    self.deny(descriptor)
                elif descriptor in listeners:
                    poll.unregister(descriptor)
                    listeners.remove(descriptor)
                    os.close(descriptor)
                elif received := socket.recv_fds(self.socket, 1, 1)[1]:
                    os.set_inheritable(received[0], False)
                    poll.register(received[0], select.POLLIN)
                    listeners.add(received[0])
                else:
                    for listener in listeners:
                        os.close(listener)
                    return

    def deny(self, listener):
        # The request is gone if a signal has interrupted the caller.
        with contextlib.suppress(FileNotFoundError):
            notification = fcntl.ioctl(listener, RECEIVE, bytes(NOTIFICATION.size))
            request_id, _, _, number, _, _, first_argument, *_ = NOTIFICATION.unpack(notification)
            name = (self.seccomp.seccomp_syscall_resolve_num_arch(0, number) or b"%d" % number).decode()

            # getaddrinfo(3) asks for the host's addresses only to sort its results, and works without them.
            if (name, first_argument) != ("socket", socket.AF_NETLINK):
                self.denied[name] += 1
            error = errno.EAFNOSUPPORT if name == "socket" else errno.EPERM
            fcntl.ioctl(listener, SEND, RESPONSE.pack(request_id, 0, -error, 0))


if __name__ == "__main__":
    with Confinement(os.environ["BROKER_BIN"]) as confinement:
        environment = {**os.environ, "BROKER_BIN": str(confinement.launcher)}
        status = subprocess.run(sys.argv[1:], env=environment, check=False).returncode
    sys.exit(status)
