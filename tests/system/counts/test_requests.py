"""Counts the instructions, allocations and system calls per small request, and checks them against the limits of --bounds.

Counts vary much less between machines than timings do. Valgrind counts user-space instructions, Rust allocations,
and the allocations that reach the C library's malloc, across all threads. strace counts system calls in a separate
run for each io_uring engine. Each workload sends a fixed number of requests, sequentially or in rounds. How many requests of a round share a
WAL batch depends on scheduling and changes their count by a quarter, so the lowest of several samples is checked.

bounds-dev.tsv, the default, is for the dev build, and bounds.tsv for the release build. After making a request
cheaper, lower its limit to 20% above the new count.
"""

import contextlib
import itertools
import math
import re
import signal
import socket
import struct
import subprocess
import time
from pathlib import Path

import pytest

from system import TESTS
from system.counts.probes import callgrind, control, counted, is_read, wait_until_stable
from system.harness.foreground import Foreground
from system.harness.ports import free_port, wait_for_port
from system.harness.waiting import wait_until

TRIES_MAX = 3
SAMPLES = {"produce, 64 clients": 8}
ENGINES = ("glommio", "uring")
WHAT = ("instructions", "allocations", "malloc calls", *(f"system calls, {engine}" for engine in ENGINES))


def text(value):
    return struct.pack(">h", len(value)) + value


def request(api, version, body):
    frame = struct.pack(">hhi", api, version, 7) + text(b"counts") + body
    return struct.pack(">i", len(frame)) + frame


def crc32c(data, table=[]):
    if not table:
        for n in range(256):
            for _ in range(8):
                n = n >> 1 ^ (0x82F63B78 if n & 1 else 0)
            table.append(n)
    crc = 0xFFFFFFFF
    for byte in data:
        crc = crc >> 8 ^ table[(crc ^ byte) & 255]
    return crc ^ 0xFFFFFFFF


def varint(n):
    n = n << 1 ^ n >> 63
    out = bytearray()
    while n > 127:
        out.append(n & 127 | 128)
        n >>= 7
    return bytes(out + bytes([n]))


def batch(value):
    record = b"\0" + varint(0) + varint(0) + varint(-1) + varint(len(value)) + value + varint(0)
    now = int(time.time() * 1000)
    rest = struct.pack(">hiqqqhii", 0, 0, now, now, -1, -1, -1, 1) + varint(len(record)) + record
    return struct.pack(">qiibI", 0, len(rest) + 9, -1, 2, crc32c(rest)) + rest


def produce():
    records = batch(b"x" * 1024)
    part = struct.pack(">ii", 0, len(records)) + records
    return request(0, 7, text_null() + struct.pack(">hii", -1, 30000, 1) + text(b"t") + struct.pack(">i", 1) + part)


def text_null():
    return struct.pack(">h", -1)


def fetch(offset, wait_ms):
    part = struct.pack(">iqi", 0, offset, 1100)
    topic = text(b"t") + struct.pack(">i", 1) + part
    return request(1, 4, struct.pack(">iiiib", -1, wait_ms, 1, 1100, 0) + struct.pack(">i", 1) + topic)


def read_response(sock):
    def take(count):
        got = b""
        while len(got) < count:
            more = sock.recv(count - len(got))
            assert more, "the broker closed a connection"
            got += more
        return got

    return take(struct.unpack(">i", take(4))[0])


def produced(got):
    """Returns the base offset from a produce response for the topic `t`."""
    error, offset = struct.unpack(">hq", got[4 + 4 + 3 + 4 + 4 :][:10])
    assert not error, f"a produce failed with error {error}"
    return offset


class Load:
    """The client connections to a broker. Each workload method returns the number of requests that it sent."""

    def __init__(self, port):
        self.socks = [socket.create_connection(("127.0.0.1", port)) for _ in range(65)]
        for sock in self.socks:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.frame = produce()
        wait_until("the topic accepts records", self.accepts_records)

    def accepts_records(self):
        """Auto-creates the topic with a Metadata request, and returns whether a produce succeeds."""
        self.socks[0].sendall(request(3, 1, struct.pack(">i", 1) + text(b"t")))
        read_response(self.socks[0])
        self.socks[0].sendall(self.frame)
        return struct.unpack(">h", read_response(self.socks[0])[19:21])[0] == 0

    def one_producer(self):
        for _ in range(200):
            self.socks[0].sendall(self.frame)
            produced(read_response(self.socks[0]))
        return 200

    def many_producers(self):
        for _ in range(8):
            for sock in self.socks[:64]:
                sock.sendall(self.frame)
            for sock in self.socks[:64]:
                produced(read_response(sock))
        return 8 * 64

    def one_consumer(self):
        frame = fetch(1, 0)
        for _ in range(200):
            self.socks[64].sendall(frame)
            assert len(read_response(self.socks[64])) >= 1024, "a fetch returned no records"
        return 200

    def through(self):
        """Produces records one at a time, each to a consumer whose fetch is already waiting."""
        self.socks[0].sendall(self.frame)
        end = produced(read_response(self.socks[0])) + 1
        for offset in range(end, end + 200):
            self.socks[64].sendall(fetch(offset, 10000))
            # The fetch must be waiting before the record is produced.
            wait_until("the broker has read the fetch", lambda: is_read(self.socks[64]))
            self.socks[0].sendall(self.frame)
            produced(read_response(self.socks[0]))
            assert len(read_response(self.socks[64])) >= 1024, "a fetch returned no records"
        return 200


# The samples with 64 clients come last. They nearly fill the first WAL file, and a workload that crossed into the
# second would also count the zero-filling of the third.
LOADS = {
    "produce, one client": Load.one_producer,
    "fetch, one client": Load.one_consumer,
    "a record to a waiting consumer": Load.through,
    "produce, 64 clients": Load.many_producers,
}


@contextlib.contextmanager
def quiet_broker(work, engine, prefix=()):
    """Yields a broker that has finished its startup, and a `Load` that is connected to it."""
    port = free_port()
    words = [
        "serve",
        "--listen",
        f"127.0.0.1:{port}",
        "--data-dir",
        work / "data",
        "--shards",
        1,
        "--poll",
        "park",
        "--engine",
        engine,
    ]
    # Under valgrind many tasks count as stalls. Their warnings would add counts in proportion to the elapsed time.
    with Foreground(work / "broker.log", words, prefix, {"TAILWATER_LOG": "error"}) as broker:
        wait_for_port(broker.process, f"127.0.0.1:{port}")
        # Wait for the background work after startup: preallocating new WAL files.
        io = Path(f"/proc/{broker.process.pid}/io")
        wait_until_stable(
            "the number of written bytes", lambda: re.search(r"write_bytes: (\d+)", io.read_text())[1], seconds=0.5
        )
        yield broker, Load(port)
        broker.kill()


def by_valgrind(work):
    """Returns the instructions, allocations and malloc calls per request of each workload."""
    # Use epoll: valgrind does not know that io_uring waits block, so it would stall all other threads.
    with quiet_broker(work, "epoll", callgrind(work)) as (broker, load):
        dumps = itertools.count(1)

        def sample(workload):
            control(broker, "-i", "on")
            requests = workload(load)
            control(broker, "-i", "off")
            control(broker, "-d")
            return [count / requests for count in counted(work / f"out.{next(dumps)}")]

        found = {}
        for name, workload in LOADS.items():
            workload(load)
            found[name] = min(sample(workload) for _ in range(SAMPLES.get(name, 1)))
        return found


def by_strace(work, engine):
    """Returns the system calls per request of each workload."""
    subprocess.run([TESTS / "tools", "strace"], check=True)
    with quiet_broker(work, engine) as (broker, load):

        def sample(workload):
            out = work / "calls"
            tracing = subprocess.Popen(
                ["strace", "-f", "-c", "-o", out, "-p", str(broker.process.pid)], stderr=subprocess.PIPE
            )
            # strace prints a line once it has attached to all threads.
            tracing.stderr.readline()
            requests = workload(load)
            tracing.send_signal(signal.SIGINT)
            tracing.wait()
            total = re.search(r"([\d.]+)\s+(?:[\d.]+\s+)?(?:[\d.]+\s+)?(\d+)\s+(?:\d+\s+)?total", out.read_text())
            return int(total[2]) / requests

        found = {}
        for name, workload in LOADS.items():
            workload(load)
            found[name] = min(sample(workload) for _ in range(SAMPLES.get(name, 1)))
        return found


def measure(work_dir):
    """Returns each workload's counts, in the order of WHAT."""
    with work_dir("valgrind") as work:
        counts = by_valgrind(work)
    for engine in ENGINES:
        with work_dir(f"strace-{engine}") as work:
            for name, calls in by_strace(work, engine).items():
                counts[name].append(calls)
    return counts


def read_bounds(path):
    """Returns each workload's limits, in the order of WHAT. A count that is not checked has an infinite limit."""
    rows = [line.split("\t") for line in path.read_text().splitlines() if line and line[0] != "#"]
    return {name: [math.inf if bound == "-" else float(bound) for bound in row] for name, *row in rows}


@pytest.mark.timeout(3600)
def test_counts_are_within_their_bounds(pytestconfig, work_dir, report):
    bounds = read_bounds(pytestconfig.getoption("bounds"))

    # Take the minimum of several tries. Machine load only increases counts: timers fire and slow requests are kept.
    least = {name: [math.inf] * len(WHAT) for name in LOADS}
    for _ in range(TRIES_MAX):
        for name, counts in measure(work_dir).items():
            least[name] = list(map(min, least[name], counts))
        if all(count <= bound for name in LOADS for count, bound in zip(least[name], bounds[name])):
            break

    for name in LOADS:
        for what, count, bound in zip(WHAT, least[name], bounds[name], strict=True):
            if bound != math.inf:
                print(f"\n{name}: {count:,.1f} {what} per request, of at most {bound:,g}", end=" ")
                # A count of zero means that the tool saw nothing.
                report(f"{name}: {what}", 0 < count <= bound, f"{count:,.1f}, but the limit is {bound:,g}")
