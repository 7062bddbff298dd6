"""Observes a running broker from outside, through /proc and callgrind."""

import re
import subprocess
import time
from pathlib import Path

from system import TESTS
from system.harness.waiting import wait_until

RUST_ALLOCATIONS = re.compile(r"__rust_(alloc|alloc_zeroed|realloc)$")
MALLOC_CALLS = re.compile(r"^(malloc|calloc|realloc|posix_memalign|aligned_alloc)$")


def is_read(sock):
    """Returns whether the broker has read everything that was sent on this socket."""
    ours, theirs = (f":{address[1]:04X}" for address in (sock.getsockname(), sock.getpeername()))
    lines = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()]
    # /proc/net/tcp is not an atomic snapshot: while other connections open, a socket may be missing or listed twice.
    queues = [line[4] for line in lines if line[1].endswith(theirs) and line[2].endswith(ours)]
    return bool(queues) and queues[-1].endswith(":00000000")


def wait_until_stable(what, read, seconds):
    """Waits until `read` has returned the same value for `seconds`."""
    last, since = None, 0

    def is_stable():
        nonlocal last, since
        if (value := read()) != last:
            last, since = value, time.monotonic()
        return time.monotonic() - since > seconds

    wait_until(f"{what} is stable", is_stable, seconds=300)


def callgrind(work):
    """Returns the command prefix that runs a program under callgrind, which dumps to `work`/out.1, out.2 and so on."""
    subprocess.run([TESTS / "tools", "valgrind"], check=True)
    return ["valgrind", "--tool=callgrind", "--instr-atstart=no", f"--callgrind-out-file={work}/out"]


def control(broker, *flags):
    """Sends a command to the callgrind that runs `broker`, discarding its status output."""
    command = ["callgrind_control", *flags, str(broker.process.pid)]
    subprocess.run(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, check=True)


def counted(dump):
    """Returns the instructions, Rust allocations and malloc calls in one callgrind dump."""
    names, allocations, mallocs, called, instructions = {}, 0, 0, None, 0
    for line in Path(dump).read_text().splitlines():
        if found := re.match(r"c?fn=\((\d+)\)(?: (.*))?", line):
            if found[2]:
                names[found[1]] = found[2].split("@")[0]
            if line[0] == "c":
                called = found[1]
        elif found := re.match(r"calls=(\d+)", line):
            allocations += int(found[1]) * bool(RUST_ALLOCATIONS.search(names.get(called, "")))
            mallocs += int(found[1]) * bool(MALLOC_CALLS.match(names.get(called, "")))
        elif line.startswith(("totals:", "summary:")):
            instructions = int(line.split()[1])
    return instructions, allocations, mallocs
