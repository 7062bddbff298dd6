"""The `cdc` scenarios: one workload on PostgreSQL, through a capture or through Debezium. Both write JSON without schemas."""

import contextlib
import json
import os
import random
import re
import sys
import time
import urllib.request
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

from confluent_kafka import Consumer, Producer, TopicPartition

sys.path.append(str(Path(__file__).resolve().parents[2] / "tests"))
from system.analytics.postgres import Postgres, debezium  # noqa: E402

TIMEOUT_S, PING_INTERVAL_S, TRANSACTION_ROWS = 3600, 0.02, 100
# CPU time counts after this share of the rows, so that a JVM has started and compiled its code.
WARM_UP_SHARE = 0.2
# A merge is measured with this many commits of this many updates, once its table has not changed for a while.
UPDATE_COMMITS, UPDATES, QUIET_S = 20, 1000, 10
ORDERS, PINGS = "shop.public.orders", "shop.public.pings"


def wait(condition):
    deadline = time.monotonic() + TIMEOUT_S
    while not (result := condition()):
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.05)
    return result


class Run:
    """A database, and the process that captures it."""

    def __init__(self, stack, broker, url, pid):
        self.stack, self.broker, self.url, self.pid = stack, broker, url, pid
        self.server = stack.enter_context(Postgres(wal_level="logical", ssl="off"))
        self.sql = stack.enter_context(self.server.connect()).execute
        self.sql(
            "CREATE TABLE orders (id bigserial PRIMARY KEY, customer text, count int, price numeric(10,2), at timestamptz, note text); CREATE TABLE pings (ns bigint PRIMARY KEY)"
        )
        self.consumer, self.observer = (
            stack.enter_context(
                contextlib.closing(
                    Consumer({"bootstrap.servers": broker, "group.id": "cdc", "enable.auto.commit": False})
                )
            )
            for _ in range(2)
        )
        self.consumer.assign([TopicPartition(PINGS, 0, 0)])

    def request(self, path, body=None):
        with urllib.request.urlopen(
            urllib.request.Request(
                f"{self.url}/{path}", body and json.dumps(body).encode(), {"Content-Type": "application/json"}
            )
        ) as response:
            status = json.load(response)["status"]
        assert status["state"] != "failed", status["error"]
        return status

    def capture(self, system):
        if system == "debezium":
            # The heap of connect-standalone.sh.
            os.environ["JAVA_TOOL_OPTIONS"] = "-Xms256M -Xmx2G"
            worker = {f"{it}.converter.schemas.enable": "false" for it in ("key", "value")}
            self.pid = self.stack.enter_context(
                debezium(
                    SimpleNamespace(bootstrap=self.broker, work=Path.cwd()), self.server, "postgres", "shop", worker
                )
            ).pid
        else:
            url = f"postgres://postgres@127.0.0.1:{self.server.port}/postgres"
            self.request(
                "cdc",
                {
                    "name": "shop",
                    "cdc": {
                        "postgres": url,
                        "tables": ["public.orders", "public.pings"],
                        "encoding": "schemaless-json",
                    },
                },
            )

    def insert(self, rows):
        self.sql(
            f"INSERT INTO orders (customer, count, price, at, note) SELECT 'user' || i, i % 8, random() * 500, now(), md5(random()::text) FROM generate_series(1, {rows}) i"
        )

    def ping(self):
        self.sql(f"INSERT INTO pings VALUES ({time.monotonic_ns()})")

    def receive_ping(self):
        sent = json.loads(self.consumer.poll(TIMEOUT_S).value())["after"]["ns"]
        return time.monotonic_ns() - sent

    def end_offset(self):
        return self.observer.get_watermark_offsets(TopicPartition(ORDERS, 0), 60)[1]

    def catch_up(self, offset):
        # Offsets also count commit markers, so only the ping shows that all rows have arrived.
        wait(lambda: self.end_offset() >= offset)
        self.ping()
        self.receive_ping()

    def processes(self):
        """Yields the directory and the statistics of the capturing process and of each child."""
        for directory in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                fields = (directory / "stat").read_text().rpartition(")")[2].split()
                if str(self.pid) in (directory.name, fields[1]):
                    yield directory, fields

    def cpu_seconds(self):
        return sum(int(it) for _, fields in self.processes() for it in fields[11:15]) / os.sysconf("SC_CLK_TCK")

    def cpu_rate(self, start, rows):
        samples = [(start, self.cpu_seconds())]
        wait(
            lambda: (
                samples.append((self.end_offset(), self.cpu_seconds())) or samples[-1][0] > start + rows * WARM_UP_SHARE
            )
        )
        offset, seconds = samples[-2]
        self.catch_up(start + rows)
        return (start + rows - offset) / (self.cpu_seconds() - seconds)

    def snapshot(self, system, rows):
        self.insert(rows)
        self.capture(system)
        return self.cpu_rate(0, rows)

    def streaming(self, system, rows):
        self.capture_one_row(system)
        with ThreadPoolExecutor() as pool:
            rate = pool.submit(self.cpu_rate, self.end_offset(), rows)
            for done in range(0, rows, TRANSACTION_ROWS):
                self.insert(min(TRANSACTION_ROWS, rows - done))
            return rate.result()

    def capture_one_row(self, system):
        self.insert(1)
        self.capture(system)
        self.catch_up(1)

    def latency(self, system, count):
        """Returns nanoseconds. Commits do not wait for the consumer."""
        self.capture_one_row(system)
        with ThreadPoolExecutor() as pool:
            delays = pool.submit(lambda: [self.receive_ping() for _ in range(count)])
            for _ in range(count):
                time.sleep(random.expovariate(1 / PING_INTERVAL_S))
                self.ping()
            return delays.result()[int(count * WARM_UP_SHARE) :]

    def transaction(self, system, rows):
        """Returns the sum of the processes' peak resident bytes."""
        self.capture_one_row(system)
        self.insert(rows)
        self.catch_up(1 + rows)
        return self.peak_bytes()

    def peak_bytes(self):
        return sum(int((it / "status").read_text().split("VmHWM:")[1].split()[0]) << 10 for it, _ in self.processes())

    def produce_orders(self, ids):
        """Writes a change event for each ID. That is much faster than a capture, and leaves only the sink to measure."""
        producer = Producer({"bootstrap.servers": self.broker, "queue.buffering.max.messages": 0, "linger.ms": 100})
        for key in ids:
            row = {"id": key, "count": random.randrange(8), "note": random.randbytes(16).hex()}
            producer.produce(ORDERS, json.dumps({"op": "u", "source": {}, "after": row}), json.dumps({"id": key}))
        assert producer.flush(TIMEOUT_S) == 0

    @contextlib.contextmanager
    def merging_sink(self, **settings):
        """Merges the orders into a local Delta table. Waits until the backlog is committed and compacted."""
        table = Path.cwd() / "orders"
        self.request(
            "sinks", {"name": "merge", "topic": ORDERS, "sink": {"delta": str(table), "mode": "merge", **settings}}
        )
        end = self.end_offset()
        while [partition["committed_offset"] for partition in self.request("sinks/merge")["partitions"]] != [end]:
            time.sleep(1)
        wait(lambda: time.time() - (table / "_delta_log").stat().st_mtime > QUIET_S)
        yield table
        urllib.request.urlopen(urllib.request.Request(f"{self.url}/sinks/merge", method="DELETE")).close()

    def merge_updates(self, _system, rows):
        """Returns the bytes written and the CPU seconds for one commit of scattered updates, and the peak resident bytes."""

        def size_of(table):
            return sum(path.stat().st_size for path in table.rglob("*") if path.is_file())

        def has_committed(table, offset):
            return re.search(rf'"version":{offset}\b', max(table.glob("_delta_log/*.json")).read_text())

        self.produce_orders(range(rows))
        with self.merging_sink():
            pass

        with self.merging_sink(commit_interval_ms=100) as table:
            size, seconds = size_of(table), self.cpu_seconds()
            for done in range(1, UPDATE_COMMITS + 1):
                self.produce_orders(random.sample(range(rows), UPDATES))
                wait(lambda: has_committed(table, rows + done * UPDATES))
            written, used = size_of(table) - size, self.cpu_seconds() - seconds
        return written / UPDATE_COMMITS, used / UPDATE_COMMITS, self.peak_bytes()

    def merge_load(self, _system, rows):
        """Returns the CPU seconds for each tenth of a table with random keys, and the peak resident bytes."""
        tenths = []
        for _ in range(10):
            self.produce_orders(str(uuid.uuid4()) for _ in range(rows // 10))
            seconds = self.cpu_seconds()
            with self.merging_sink():
                tenths.append(self.cpu_seconds() - seconds)
        return tenths, self.peak_bytes()


def run(workload, system, size, *addresses):
    with contextlib.ExitStack() as stack:
        return 0, getattr(Run(stack, *addresses), workload)(system, int(size))
