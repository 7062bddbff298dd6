"""Each record reaches each table exactly once, despite kills, a stale writer and outages."""

import contextlib
import itertools
import random
import threading

import pytest

from system.analytics.lake import UNCHANGED, Delta, Iceberg, Lake, Parquet, change
from system.harness.proxy import Proxy
from system.harness.waiting import wait_until

pytestmark = pytest.mark.brokers("standalone", "kafka")


class ProxiedSinks(Lake):
    """Sinks of all kinds, which reach the catalog and the bucket through proxies."""

    PARTITIONS = 3
    STEPS = [
        ("add-snapshot",),
        ("PUT ", "_delta_log"),
        ("PUT ", "/commits/"),
        ("x-amz-copy-source",),
        ("PUT ", "/snap-"),
        ("PUT ", "/staging/"),
        ("PUT ", ".parquet"),
    ]

    def __init__(self, service, server, cleanup):
        super().__init__(service, server, cleanup)
        self.on_data, self.count, self.source = lambda _: False, 0, self.broker.topic(self.PARTITIONS)
        ports = self.server.catalog_port, self.server.port
        catalog, bucket = (
            self.cleanup.enter_context(contextlib.closing(Proxy(port, lambda data: self.on_data(data))))
            for port in ports
        )
        variables = {**self.server.client_environment(), "AWS_ENDPOINT_URL": bucket.url}
        (self.service.secrets / "proxy").write_text("".join(f"{name}={value}\n" for name, value in variables.items()))
        self.create_sinks(catalog, storage_secret="proxy", partition_by="odd")
        self.append()
        self.caught_up(self.tables)

    def create_sinks(self, catalog, **settings):
        self.remote = self.create(self.source, [Iceberg(self)], iceberg=catalog.url, **settings)
        self.remote += self.create(
            self.source, [Delta(self, in_bucket=True), Parquet(self, in_bucket=True)], **settings
        )
        self.tables = self.remote + self.create(self.source, [Delta(self), Parquet(self)], **settings)

    def append(self):
        self.broker.produce(
            self.source,
            [(str(n), {"n": n, "odd": n % 2, f"new{n // 200}": n}) for n in range(self.count, self.count + 30)],
        )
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
        assert done.wait(120), markers

    def assert_exactly_once(self):
        self.append()
        for table in self.caught_up(self.tables):
            assert sorted(table.column("n")) == list(range(self.count)), table.location
            assert self.service.wait_until_caught_up("sinks", table.name)["status"]["records_written"] == self.count, (
                table.location
            )

    def kill_during_commits(self, kills):
        for markers in itertools.islice(itertools.cycle(self.STEPS), kills):
            self.interrupt(self.service.kill, *markers)
            self.service.start()


class ProxiedMerges(ProxiedSinks):
    """Merging sinks, and random changes to the table `model`."""

    PARTITIONS = 1
    STEPS = [
        ("add-snapshot",),
        ("PUT ", "_delta_log"),
        ("PUT ", "/snap-"),
        ("PUT ", "deletion_vector_"),
        ("PUT ", "-deletes.parquet"),
        ("GET ", ".parquet"),
        ("PUT ", ".parquet"),
    ]

    def create_sinks(self, catalog, **settings):
        self.model, self.random = {}, random.Random(1)
        self.tables = self.create(self.source, [Iceberg(self)], iceberg=catalog.url, mode="merge", **settings)
        self.tables += self.create(self.source, [Delta(self, in_bucket=True), Delta(self)], mode="merge", **settings)

    def changes(self):
        self.count += 1
        key, choice = self.random.randrange(400), self.random.random()
        row = {"id": key, "n": self.count, "odd": self.count % 2, "text": f"text {self.count}"}
        if self.count % 3000 == 750:
            self.model.clear()
            return [change("t")]
        if key not in self.model:
            self.model[key] = row
            return [change("c", **row, **{f"new{self.count // 500}": 1})]
        old = self.model.pop(key)
        if choice < 0.3:
            return [change("d", id=key), ({"id": key}, None)]
        self.model[key] = row if choice < 0.6 else {**row, "text": old["text"]}
        return [change("u", **(row if choice < 0.6 else {**row, "text": UNCHANGED}))]

    def append(self):
        self.broker.produce(self.source, [record for _ in range(300) for record in self.changes()])

    def assert_exactly_once(self):
        self.append()
        for table in self.caught_up(self.tables):
            assert table.select("id", "n", "odd", "text") == sorted(
                tuple(row.values()) for row in self.model.values()
            ), table.location

    def interrupt(self, action, *markers):
        # A later truncation would hide a wrong row.
        self.assert_exactly_once()
        super().interrupt(action, *markers)


@pytest.fixture(scope="module")
def broker(unstarted_broker, lakehouse):
    unstarted_broker.environment.update(lakehouse.client_environment())
    return unstarted_broker.start()


@pytest.fixture
def sinks(service, lakehouse, cleanup):
    return ProxiedSinks(service, lakehouse, cleanup)


def test_kills(sinks):
    sinks.kill_during_commits(4)
    sinks.assert_exactly_once()


@pytest.mark.parametrize("kills", [2, pytest.param(20, marks=pytest.mark.slow)])
def test_random_changes_are_merged_despite_kills(service, lakehouse, cleanup, kills):
    sinks = ProxiedMerges(service, lakehouse, cleanup)
    sinks.kill_during_commits(kills)
    sinks.assert_exactly_once()


def test_catalog_and_bucket_outage(service, sinks):
    sinks.on_data = lambda _: True
    sinks.append()
    for table in sinks.remote:
        service.wait_for_state(
            "sinks", table.name, "retrying", "Iceberg catalog" if isinstance(table, Iceberg) else table.location
        )
    sinks.on_data = lambda _: False
    sinks.assert_exactly_once()


@pytest.mark.slow
def test_twenty_kills_and_a_stale_writer(service, sinks, start_service, cleanup):
    sinks.kill_during_commits(20)
    sinks.caught_up(sinks.tables)

    # The requests that would commit are held back until another instance has written the same records.
    held, release = set(), threading.Event()
    cleanup.callback(release.set)

    def hold(data):
        for marker in (b"add-snapshot", b"/_delta_log/", b"/commits/"):
            if marker in data and not data.startswith((b"GET", b"HEAD", b"HTTP")) and marker not in held:
                held.add(marker)
                release.wait()

    sinks.on_data = hold
    sinks.append()
    wait_until("three commits are in flight", lambda: len(held) == 3)
    with service.paused():
        other = start_service()
        sinks.append()
        for table in sinks.tables:
            other.wait_until_caught_up("sinks", table.name)
        release.set()
    sinks.assert_exactly_once()
    # The stale instance gets its jobs back.
    other.kill()
    sinks.assert_exactly_once()
