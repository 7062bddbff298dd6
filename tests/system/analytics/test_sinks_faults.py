"""Each record reaches each table exactly once, despite kills, a stale writer and outages."""
import contextlib
import itertools
import select
import socket
import socketserver
import threading

import harness
from lake import Delta, Iceberg, LakeCase, Parquet
from waiting import wait_until


class Proxy(socketserver.ThreadingTCPServer):
    """A TCP proxy that calls `on_data` before it forwards anything. If that returns true, it closes the connection."""

    daemon_threads, request_queue_size = True, 128

    def __init__(self, port, on_data):
        super().__init__(("127.0.0.1", 0), None)
        self.target, self.on_data, self.url = ("127.0.0.1", port), on_data, f"http://127.0.0.1:{self.server_address[1]}"
        threading.Thread(target=self.serve_forever, args=[0.05], daemon=True).start()

    def finish_request(self, client, _):
        with contextlib.suppress(OSError), socket.create_connection(self.target) as server:
            peers = {client: server, server: client}
            for peer in peers:
                peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while True:
                for source in select.select(peers, [], [])[0]:
                    if not (data := source.recv(1 << 16)) or self.on_data(data):
                        return
                    peers[source].sendall(data)

    def close(self):
        self.shutdown()
        self.server_close()


class Faults(LakeCase):
    def setUp(self):
        """Creates sinks of all kinds, which reach the catalog and the bucket through proxies."""
        self.on_data, self.count, self.source = lambda _: False, 0, self.topic(3)
        ports = self.server.catalog_port, self.server.port
        catalog, bucket = (self.enterContext(contextlib.closing(Proxy(port, lambda data: self.on_data(data)))) for port in ports)
        variables = {**self.server.environment(), "AWS_ENDPOINT_URL": bucket.url}
        (self.secrets / "proxy").write_text("".join(f"{name}={value}\n" for name, value in variables.items()))
        settings = {"storage_secret": "proxy", "partition_by": "odd"}
        self.remote = self.create(self.source, [Iceberg(self)], iceberg=catalog.url, **settings)
        self.remote += self.create(self.source, [Delta(self, in_bucket=True), Parquet(self, in_bucket=True)], **settings)
        self.tables = self.remote + self.create(self.source, [Delta(self), Parquet(self)], **settings)
        self.append()
        self.caught_up(self.tables)

    def append(self):
        self.produce(self.source, [(str(n), {"n": n, "odd": n % 2, f"new{n // 200}": n}) for n in range(self.count, self.count + 30)])
        self.count += 30

    def interrupt(self, action, *markers):
        """Produces records, and calls `action` while the first request that contains all `markers` is in flight."""
        once, done = threading.Lock(), threading.Event()

        def on_data(data):
            if all(marker.encode() in data for marker in markers) and once.acquire(blocking=False):
                action()
                done.set()

        self.on_data = on_data
        self.append()
        self.assertTrue(done.wait(120), markers)

    def assert_exactly_once(self):
        self.append()
        for table in self.caught_up(self.tables):
            self.assertEqual(sorted(table.column("n")), list(range(self.count)), table.location)

    def kill_during_commits(self, kills):
        steps = [("add-snapshot",), ("PUT ", "_delta_log"), ("PUT ", "/commits/"), ("x-amz-copy-source",), ("PUT ", "/snap-"), ("PUT ", "/staging/"), ("PUT ", ".parquet")]
        for markers in itertools.islice(itertools.cycle(steps), kills):
            self.interrupt(self.service.kill, *markers)
            self.service.start()

    def test_kills(self):
        self.kill_during_commits(4)
        self.assert_exactly_once()

    def test_catalog_and_bucket_outage(self):
        self.on_data = lambda _: True
        self.append()
        for table in self.remote:
            self.service.wait_for_state("sinks", table.name, "retrying", "Iceberg catalog" if isinstance(table, Iceberg) else table.location)
        self.on_data = lambda _: False
        self.assert_exactly_once()

    @harness.slow
    def test_twenty_kills_and_a_stale_writer(self):
        self.kill_during_commits(20)
        self.caught_up(self.tables)

        # The requests that would commit are held back until another instance has written the same records.
        held, release = set(), threading.Event()
        self.addCleanup(release.set)

        def hold(data):
            for marker in (b"add-snapshot", b"/_delta_log/", b"/commits/"):
                if marker in data and not data.startswith((b"GET", b"HEAD", b"HTTP")) and marker not in held:
                    held.add(marker)
                    release.wait()

        self.on_data = hold
        self.append()
        wait_until("three commits are in flight", lambda: len(held) == 3)
        self.service.suspend()
        self.addCleanup(self.service.wake)
        other = self.start_service()
        self.append()
        for table in self.tables:
            other.wait_until_caught_up("sinks", table.name)
        release.set()
        self.service.wake()
        self.assert_exactly_once()
        # The stale instance gets its jobs back.
        other.kill()
        self.assert_exactly_once()
