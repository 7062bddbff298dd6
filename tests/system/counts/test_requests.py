#!/usr/bin/env python3
"""Counts the instructions, allocations and system calls per small request, and checks them against limits.

  tests/counts/run [BROKER [LIMITS]]     default: target/release/tailwater and tests/counts/bounds.tsv

Counts vary much less between machines than timings do. Valgrind counts user-space instructions, Rust allocations,
and the allocations that reach the C library's malloc, across all threads. strace counts system calls in a separate
run for each io_uring engine. Each workload sends a fixed number of requests, sequentially or in rounds. How many requests of a round share a
WAL batch depends on scheduling and changes their count by a quarter, so the lowest of several samples is checked.

Exits with status 1 if a limit is exceeded. After making a request cheaper, lower its limit to 20% above the new
count.
"""

import itertools, math, os, re, signal, socket, struct, subprocess, sys, tempfile, time
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent.parent
sys.path.insert(0, str(HERE.parent / "clients" / "python"))
from probes import control, counted, is_read  # noqa: E402
from waiting import wait_until  # noqa: E402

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
            if not more:
                sys.exit("the broker closed a connection")
            got += more
        return got

    return take(struct.unpack(">i", take(4))[0])


def produced(got):
    """Returns the base offset from a produce response for the topic `t`."""
    error, offset = struct.unpack(">hq", got[4 + 4 + 3 + 4 + 4 :][:10])
    if error:
        sys.exit(f"a produce failed with error {error}")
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
            if len(read_response(self.socks[64])) < 1024:
                sys.exit("a fetch returned no records")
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
            if len(read_response(self.socks[64])) < 1024:
                sys.exit("a fetch returned no records")
        return 200


# The samples with 64 clients come last. They nearly fill the first WAL file, and a workload that crossed into the
# second would also count the zero-filling of the third.
LOADS = {
    "produce, one client": Load.one_producer,
    "fetch, one client": Load.one_consumer,
    "a record to a waiting consumer": Load.through,
    "produce, 64 clients": Load.many_producers,
}


class Broker:
    def __init__(self, broker, directory, before, *flags):
        with socket.socket() as free:
            free.bind(("127.0.0.1", 0))
            port = free.getsockname()[1]
        self.log = Path(directory, "log")
        log = self.log.open("w")
        command = [*before, broker, "serve", "--listen", f"127.0.0.1:{port}", "--data-dir", f"{directory}/data"]
        command += ["--shards", "1", "--poll", "park", *flags]
        # Under valgrind many tasks count as stalls. Their warnings would add counts in proportion to the elapsed time.
        self.process = subprocess.Popen(command, stdout=log, stderr=log, cwd=directory, env={**os.environ, "TAILWATER_LOG": "error"})
        wait_until("the broker accepts connections", lambda: self.accepts_connections(port))
        self.written, self.since = -1, time.monotonic()
        # Wait for the background work after startup: preallocating new WAL files.
        wait_until("the broker has written nothing for half a second", self.is_quiet)
        self.load = Load(port)

    def accepts_connections(self, port):
        if self.process.poll() is not None:
            sys.exit(f"the broker exited:\n{self.log.read_text()[-2000:]}")
        try:
            socket.create_connection(("127.0.0.1", port)).close()
            return True
        except OSError:
            return False

    def is_quiet(self):
        written = int(re.search(r"write_bytes: (\d+)", Path(f"/proc/{self.process.pid}/io").read_text())[1])
        if written != self.written:
            self.written, self.since = written, time.monotonic()
        return time.monotonic() - self.since > 0.5

    def end(self):
        self.process.send_signal(signal.SIGKILL)
        self.process.wait()


def by_valgrind(broker):
    with tempfile.TemporaryDirectory() as directory:
        # Use epoll: valgrind does not know that io_uring waits block, so it would stall all other threads.
        tool = ["valgrind", "--tool=callgrind", "--instr-atstart=no", f"--callgrind-out-file={directory}/out"]
        run = Broker(broker, directory, tool, "--engine", "epoll")
        found, dumps = {}, itertools.count(1)

        def sample(load):
            control(directory, "-i", "on")
            requests = load(run.load)
            control(directory, "-i", "off")
            control(directory, "-d")
            return [count / requests for count in counted(f"{directory}/out.{next(dumps)}")]

        for name, load in LOADS.items():
            load(run.load)
            found[name] = min(sample(load) for _ in range(SAMPLES.get(name, 1)))
        run.end()
        return found


def by_strace(broker, engine):
    with tempfile.TemporaryDirectory() as directory:
        run = Broker(broker, directory, [], "--engine", engine)
        found = {}
        for name, load in LOADS.items():
            load(run.load)
            out = f"{directory}/calls"
            tracing = subprocess.Popen(["strace", "-f", "-c", "-o", out, "-p", str(run.process.pid)], stderr=subprocess.PIPE)
            # strace prints a line once it has attached to all threads.
            tracing.stderr.readline()
            requests = load(run.load)
            tracing.send_signal(signal.SIGINT)
            tracing.wait()
            total = re.search(r"([\d.]+)\s+(?:[\d.]+\s+)?(?:[\d.]+\s+)?(\d+)\s+(?:\d+\s+)?total", Path(out).read_text())
            found[name] = int(total[2]) / requests
        run.end()
        return found


def main():
    broker = os.path.abspath(sys.argv[1] if len(sys.argv) > 1 else ROOT / "target/release/tailwater")
    subprocess.run([ROOT / "tests/tools", "valgrind", "strace"], check=True)
    limits = Path(sys.argv[2]) if len(sys.argv) > 2 else HERE / "bounds.tsv"
    rows = [line.split("\t") for line in limits.read_text().splitlines() if line and line[0] != "#"]
    bounds = {name: [math.inf if bound == "-" else float(bound) for bound in row] for name, *row in rows}
    least = {name: [float("inf")] * len(WHAT) for name in LOADS}
    # Take the minimum of several tries. Machine load only increases counts: timers fire and slow requests are kept.
    for _ in range(TRIES_MAX):
        found = by_valgrind(broker)
        calls_by_engine = [by_strace(broker, engine) for engine in ENGINES]
        for name in LOADS:
            counts = [*found[name], *(calls[name] for calls in calls_by_engine)]
            least[name] = list(map(min, least[name], counts))
        if all(got <= bound for name in LOADS for got, bound in zip(least[name], bounds[name])):
            break
    passed = failed = 0
    print(f"{'per request':<32}" + "".join(f"{what:>24}" for what in WHAT))
    for name in LOADS:
        cells = ""
        for got, bound in zip(least[name], bounds[name], strict=True):
            if bound == math.inf:
                cells += f"{'-':>12}{'':12}"
                continue
            # A count of zero means that the tool saw nothing.
            is_over = got > bound or got == 0
            passed, failed = passed + (not is_over), failed + is_over
            cells += f"{got:>12,.1f} of {bound:<7,g}{'!' if is_over else ' '}"
        print(f"{name:<32}{cells}")
    print(f"{passed} passed, {failed} failed")
    sys.exit(failed > 0)


if __name__ == "__main__":
    main()
