"""Runs a program under the packaged seccomp profile and the unit's MemoryDenyWriteExecute.

  python confined.py PROGRAM ARGUMENT...

It uses libseccomp, as container runtimes and systemd do. A system call that the profile lacks kills the process. systemd
forbids executable memory with a filter, or since version 254 with PR_SET_MDWE, and this program applies both.
"""

import ctypes
import errno
import json
import mmap
import os
import sys
from pathlib import Path

PROFILE = Path(__file__).parents[3] / "packaging/seccomp.json"
ALLOW, ERRNO, KILL_PROCESS = 0x7FFF0000, 0x00050000, 0x80000000
MASKED_EQUAL = 7
PR_SET_MDWE, REFUSE_EXEC_GAIN = 65, 1

libc = ctypes.CDLL(None, use_errno=True)
seccomp = ctypes.CDLL("libseccomp.so.2")
seccomp.seccomp_init.restype = ctypes.c_void_p


class Condition(ctypes.Structure):
    """The condition that an argument of a system call has a value under a mask."""

    _fields_ = (("index", ctypes.c_uint), ("op", ctypes.c_int), ("mask", ctypes.c_uint64), ("value", ctypes.c_uint64))


def load_filter(default_action, rules):
    """Applies a filter. Each rule has the name of a system call, an action and a list of conditions."""
    context = ctypes.c_void_p(seccomp.seccomp_init(ctypes.c_uint32(default_action)))
    for name, action, conditions in rules:
        number = seccomp.seccomp_syscall_resolve_name(name.encode())
        array = (Condition * len(conditions))(*conditions)
        assert seccomp.seccomp_rule_add_array(context, ctypes.c_uint32(action), number, len(array), array) == 0, name
    assert seccomp.seccomp_load(context) == 0


def deny_write_execute():
    def has_protection(bits):
        return [Condition(2, MASKED_EQUAL, bits, bits)]

    denied = ERRNO | errno.EPERM
    load_filter(
        ALLOW,
        [
            ("mmap", denied, has_protection(mmap.PROT_WRITE | mmap.PROT_EXEC)),
            ("mprotect", denied, has_protection(mmap.PROT_EXEC)),
            ("pkey_mprotect", denied, has_protection(mmap.PROT_EXEC)),
        ],
    )
    # Linux has this since 6.3.
    assert libc.prctl(PR_SET_MDWE, REFUSE_EXEC_GAIN, 0, 0, 0) == 0 or ctypes.get_errno() == errno.EINVAL

    page = mmap.mmap(-1, mmap.PAGESIZE)
    address = ctypes.c_void_p(ctypes.addressof(ctypes.c_char.from_buffer(page)))
    assert libc.mprotect(address, mmap.PAGESIZE, mmap.PROT_READ | mmap.PROT_EXEC) != 0, "the restriction has no effect"


def apply_profile():
    rules = []
    for rule in json.loads(PROFILE.read_text())["syscalls"]:
        action = ALLOW if rule["action"] == "SCMP_ACT_ALLOW" else ERRNO | rule["errnoRet"]
        conditions = [
            Condition(arg["index"], MASKED_EQUAL, arg["value"], arg["valueTwo"]) for arg in rule.get("args", [])
        ]
        rules += [(name, action, conditions) for name in rule["names"]]
    load_filter(KILL_PROCESS, rules)


if __name__ == "__main__":
    deny_write_execute()
    apply_profile()
    os.execv(sys.argv[1], sys.argv[1:])
