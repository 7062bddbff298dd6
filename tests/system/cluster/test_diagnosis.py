"""`tailwater latency` names planted causes, and `tailwater tune` writes settings that the broker accepts.

A busy machine adds true causes of its own, so these tests only wait for the planted one to appear.
"""

import contextlib
import json
import os
import subprocess
import tempfile
import time
from pathlib import Path
from urllib.request import urlopen

import pytest

from system.harness.cluster import StableCluster, Standalone
from system.harness.metrics import Scrape
from system.harness.node import APIS
from system.harness.process import CHILD
from system.harness.protocol import Connection

KERNEL = tuple(map(int, os.uname().release.split(".")[:2]))
UNBATCHED = {"batch.num.messages": 1, "linger.ms": 0, "enable.idempotence": False}


@pytest.fixture
def broker(deploy):
    """A new broker that is not started yet."""
    with deploy("diagnosis", Standalone) as broker:
        yield broker


def findings(node, api="Produce"):
    with urlopen(f"http://{node.admin}/v1/diagnosis?api={api}&percentile=99&last=10") as response:
        return {finding["cause"]: finding["summary"] for finding in json.load(response)["findings"]}


def wait_for(broker, cause):
    return broker.wait(f"the diagnosis includes {cause}", lambda: findings(broker.node).get(cause))


def shard_thread(broker):
    """Returns the directory in /proc of the thread of shard 0."""
    tasks = Path(f"/proc/{broker.node.process.pid}/task").iterdir()
    return next(task for task in tasks if (task / "comm").read_text() == "shard-0\n")


@contextlib.contextmanager
def running(*words, **options):
    with subprocess.Popen([*CHILD, *map(str, words)], **options) as process:
        try:
            yield process
        finally:
            process.kill()


@contextlib.contextmanager
def flood(broker, record_bytes):
    """Sends one record per request to the partition `flooded-0`, as fast as possible."""
    settings = [
        f"-X{key}={value}"
        for key, value in {**UNBATCHED, "client.id": "flood", "queue.buffering.max.messages": 500}.items()
    ]
    with running("yes", "x" * record_bytes, stdout=subprocess.PIPE) as lines:
        with running(
            "kcat", "-P", "-b", broker.bootstrap, "-t", broker.topic(name="flooded"), *settings, stdin=lines.stdout
        ):
            yield


@pytest.mark.parametrize(("cause", "limit", "record_bytes"), [("iops", "100", 10), ("bandwidth", "4MiB", 20_000)])
def test_capped_disk(broker, cause, limit, record_bytes):
    broker.start(f"--disk-{cause}", limit)
    with flood(broker, record_bytes):
        assert f"set by --disk-{cause}" in wait_for(broker, f"disk_{cause}")
    assert broker.node.metric("io_throttled_seconds_total") > 0


def test_quota_of_a_client_that_pauses_by_itself(broker):
    broker.start().command("quotas", "set", "--client-id", "default", "produce=1KB")
    broker.produce(broker.topic(), ["x" * 100_000])
    assert "told to pause" in wait_for(broker, "quota")
    broker.cli.run("latency", says=r"diagnosis: .*client `rdkafka` \(producer_byte_rate=1000\)")


def test_quota_holds_pipelined_requests(broker):
    """After the burst of 10 kB, each record needs half a second."""
    broker.start().command("quotas", "set", "--client-id", "default", "produce=1KB")
    producer, topic = broker.producer(UNBATCHED), broker.topic()
    for size in [11_000, *[500] * 4]:
        producer.produce(topic, "x" * size)
    assert producer.flush(60) == 0
    assert "spent throttling" in wait_for(broker, "quota")


def test_diskless_topic(broker):
    (bucket := broker.work / "bucket").mkdir()
    broker.start("--remote-storage", bucket.as_uri()).command("topics", "create", "logs", "--storage-mode", "diskless")
    producer = broker.producer()

    def is_diagnosed():
        producer.produce("logs", "line")
        return producer.flush(60) == 0 and "journal" in findings(broker.node)

    broker.wait("the diagnosis includes the journal", is_diagnosed)


@pytest.mark.parametrize("engine", ["uring", "glommio", "epoll"])
def test_wal_on_a_second_device_has_its_own_limits(broker, cleanup, engine):
    if KERNEL < (6, 6):
        pytest.skip("tmpfs does not support direct I/O")
    wal = cleanup.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm"))
    flags, values = ["--wal-dir", wal, "--disk-iops", 100], [str(number) for number in range(1000)]
    broker.node.engine = engine
    broker.start(*flags)
    broker.node.wait_for_log(f"in-memory file system.*{wal}")
    topic = broker.topic()
    broker.produce(topic, values)
    limits = Scrape(broker.node.admin)
    assert limits.values("io_rate_limit", volume="data", resource="operations") == [100]
    assert limits.values("io_rate_limit", volume="wal", resource="operations") == [0]
    broker.node.kill()
    broker.start()
    assert [message.value().decode() for message in broker.consume(topic)] == values
    broker.node.stop()


def has_waited_in_its_socket(broker):
    return any(
        row["stage"] == "socket_queue" and row["stage_us"] > 500_000
        for row in broker.cli.rows("latency", "Produce", "--slow")
    )


@pytest.mark.parametrize("engine", ["uring", "glommio", "epoll"])
def test_pause(broker, engine):
    broker.node.engine = engine
    broker.start()
    topic, producer = broker.topic(), broker.producer(UNBATCHED)

    def attempt():
        with broker.node.paused():
            time.sleep(0.1)
            producer.produce(topic, "x")
            time.sleep(1)
        assert producer.flush(120) == 0
        return has_waited_in_its_socket(broker)

    broker.wait("a request has waited in its socket", attempt)
    broker.cli.run("latency", says=r"diagnosis: a request waited .* in its socket.*\nremedy: .*SIGSTOP")


@pytest.mark.parametrize("engine", ["uring", "glommio", "epoll"])
def test_short_wait_in_the_socket_is_counted_exactly(broker, engine):
    """The broker is stopped while a request arrives, so the wait lies between two times that the client knows."""
    broker.node.engine = engine
    broker.start()

    shard = shard_thread(broker)

    def socket_wait_s():
        return Scrape(broker.node.admin).values("request_stage_seconds_sum", api="Fetch", stage="socket_queue")

    with contextlib.closing(Connection(broker.node.address, APIS)) as connection:
        with broker.node.paused():
            broker.wait("the shard has stopped", lambda: "\nState:\tT" in (shard / "status").read_text())
            before_send = time.monotonic()
            connection.start(1, 4, {"replica_id": -1, "max_wait_ms": 0, "topics": []})
            after_send = time.monotonic()
            time.sleep(0.015)
            at_least = time.monotonic() - after_send
        connection.receive()
        at_most = time.monotonic() - before_send

    [wait] = broker.wait("the metrics have the request", socket_wait_s)
    assert at_least - 0.0002 <= wait <= at_most


@pytest.mark.parametrize("engine", ["uring", "glommio", "epoll"])
def test_pause_while_a_client_keeps_sending(broker, engine):
    broker.node.engine = engine
    broker.start()
    topic, producer = broker.topic(), broker.producer(UNBATCHED)

    def attempt():
        producer.produce(topic, "before")
        assert producer.flush(120) == 0
        with broker.node.paused():
            for _ in range(100):
                producer.produce(topic, "x")
                time.sleep(0.01)
        assert producer.flush(120) == 0
        return has_waited_in_its_socket(broker)

    broker.wait("a request has waited in its socket", attempt)
    assert "paused" in findings(broker.node)


def test_idle_consumer(broker):
    broker.start()
    with running("kcat", "-C", "-q", "-b", broker.bootstrap, "-t", broker.topic()):
        broker.wait("the diagnosis names the long poll", lambda: "long_poll" in findings(broker.node, "Fetch"))


def test_busy_process_on_the_cpu_of_a_shard(broker):
    broker.start()
    cpu = (shard_thread(broker) / "status").read_text().split("Cpus_allowed_list:")[1].split()[0]
    with flood(broker, 10), running("taskset", "-c", cpu, "sh", "-c", "while :; do :; done"):
        assert "shard 0" in wait_for(broker, "shard_preempted")


@pytest.mark.slow
def test_hot_partition_and_noisy_client(broker):
    """Needs an idle CPU for the shard."""
    broker.configure({"compression.type": "gzip"})
    broker.start()
    with flood(broker, 50_000):
        assert "flooded-0" in wait_for(broker, "hot_partition")
        assert "`flood`" in wait_for(broker, "noisy_client")


@pytest.mark.slow
def test_slow_follower(deploy):
    with deploy("slow-follower", StableCluster) as cluster:
        cluster.start()
        cluster.create_topic("replicated", 1, 3)
        leader, producer = cluster.leader("replicated", 0), cluster.producer(UNBATCHED)
        follower = cluster.others(leader)[0]

        def attempt():
            with follower.paused():
                producer.produce("replicated", "x")
                time.sleep(0.1)
            assert producer.flush(120) == 0
            return f"broker {follower.id}" in findings(leader).get("slow_follower", "")

        cluster.wait("the diagnosis names the follower", attempt)


@pytest.mark.slow
def test_names_the_pause_of_each_broker(deploy):
    with deploy("pauses", StableCluster) as cluster:
        cluster.start()
        cluster.create_topic("spread", 3, 1)
        producer, leaders = cluster.producer(UNBATCHED), [cluster.leader("spread", partition) for partition in range(2)]

        def attempt(partition):
            with leaders[partition].paused():
                producer.produce("spread", "x", partition=partition)
                time.sleep(1)
            assert producer.flush(120) == 0
            return "paused" in findings(leaders[partition])

        cluster.wait("both pauses have been noticed", lambda: attempt(0) and attempt(1))
        for leader in leaders:
            cluster.cli.run("latency", says=f"diagnosis: broker {leader.id}: .*paused")


@pytest.mark.slow
def test_broker_starts_with_the_settings_of_tune(broker):
    file = broker.work / "tuned.toml"
    file.write_bytes(broker.cli.run("tune", "--budget", "0s", "--seconds", 1, "--data-dir", broker.node.data))
    assert "\ndata-dir = " in file.read_text() and not broker.node.data.exists()
    broker.start("--config", file)
    broker.cli.run("tune", "--data-dir", broker.node.data, status=1, says="stop it first")


@pytest.mark.parametrize("engine", [None, "uring", "epoll"])
def test_napi_busy_polling(broker, engine):
    """Without --engine, the broker passes over glommio, which cannot do it."""
    if KERNEL < (6, 13) or not Path("/proc/sys/net/core/busy_poll").exists():
        pytest.skip("the kernel does not report NAPI busy polling")
    broker.node.engine = engine
    broker.node.start_and_wait("--napi-busy-poll-us", 20)
    broker.cli.run("produce", broker.topic(), "value")
    descriptors = subprocess.run(
        f"cat /proc/{broker.node.process.pid}/fdinfo/*", shell=True, capture_output=True, text=True
    ).stdout
    assert engine == "epoll" or "NAPI:\tenabled" in descriptors
