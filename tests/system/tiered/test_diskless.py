"""Diskless topics on SeaweedFS. The nodes of a cluster run on the uring, glommio and epoll engines."""

import json
import os
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from system.cluster import workload
from system.harness.ports import free_port
from system.harness.process import TIMEOUT_S
from system.harness.stores import http
from system.tiered.records import MARKER, Sequence, consume, new_producer, write_transactions
from system.tiered.tiered_cluster import LATEST

JOURNAL_INTERVAL_S = 0.25


@pytest.fixture(autouse=True)
def default_intervals(deployment):
    """Keeps the records in the journals, unless a topic has small segments."""
    deployment.remote_flags = [flag for flag in deployment.remote_flags if "roll" not in flag and "sweep" not in flag]


def create_events(deployment, partitions, *flags):
    deployment.create_diskless("events", partitions, *flags)
    events = Sequence(deployment.bootstrap, "events", [0] * partitions)
    events.write(0.5)
    return events


def wait_for_takeover(deployment, node, topic):
    other = deployment.others(node)[0]
    deployment.wait(
        f"{node} has lost {topic}",
        lambda: all(it["leader_id"] not in (-1, node.id) for it in other.partitions(topic).values()),
    )


@pytest.mark.parametrize("is_encrypted", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_standalone_broker_loses_its_disk(deployment, is_encrypted):
    deployment.key_flags = ["--encryption-key", deployment.generate_key("key")] * is_encrypted
    node = deployment.start_standalone("glommio")
    events = create_events(deployment, 2)
    assert {row["storage_mode"] for row in deployment.rows("topics", "describe", "events")} == {"diskless"}
    deployment.lose_disks()
    assert not deployment.objects("/segments/")
    assert any(MARKER in deployment.store.get(name) for name in deployment.objects("/journals/")) != is_encrypted
    assert "only in journals" in deployment.cli.text("verify", deployment.url, *deployment.key_flags)
    assert [(it["source"], it["end_offset"]) for it in deployment.restore(node.data)["events"]] == [
        ("diskless", end) for end in events.ends
    ]
    console = f"127.0.0.1:{free_port()}"
    node.start_and_wait("--services", "console", "--console", console)
    events.write(0.1)
    events.check()
    assert (
        ">diskless<"
        in deployment.wait("the console responds", lambda: http(f"http://{console}/topic?name=events")).decode()
    )


@pytest.mark.slow
def test_stock_clients_outlast_lost_disks_and_a_paused_leader(deployment):
    """Java, librdkafka and franz-go producers and groups, and two exactly-once applications."""
    deployment.start(*deployment.remote_flags)
    for topic in (workload.EVENTS, workload.COPIED, workload.COUNTS):
        deployment.create_diskless(topic, workload.PARTITIONS, "-c", "segment.ms=20000")
    clients = workload.Workload(deployment)
    for _ in range(2):
        clients.wait_for_progress()
        node = deployment.leader(workload.EVENTS, 0)
        node.kill()
        shutil.rmtree(node.data)
        clients.wait_for_acknowledgements()
        node.start()
        deployment.wait_until_replicated()
    node = deployment.leader(workload.EVENTS, 0)
    with node.paused():
        wait_for_takeover(deployment, node, workload.EVENTS)
    deployment.wait_until_replicated()
    clients.wait_for_progress()
    clients.finish()
    deployment.cli.run("verify", deployment.url, *deployment.key_flags)


@pytest.mark.slow
def test_paused_leader_acknowledges_nothing_after_a_takeover(deployment):
    deployment.start(*deployment.remote_flags).create_diskless("events", 1)
    acknowledged = {}

    def connect(node):
        """Returns a producer whose acknowledgements nothing but the fence can prevent."""
        on_delivery = lambda error, message: error or acknowledged.update({message.value(): message.offset()})
        return new_producer(node.address, {"enable.idempotence": False, "acks": 1, "on_delivery": on_delivery})

    leader = deployment.leader("events", 0)
    stale = connect(leader)
    stale.produce("events", b"before")
    assert stale.flush(TIMEOUT_S) == 0
    with leader.paused():
        stale.produce("events", b"stale")
        wait_for_takeover(deployment, leader, "events")
        current = connect(deployment.others(leader)[0])
        current.produce("events", b"current")
        assert current.flush(TIMEOUT_S) == 0
    assert stale.flush(TIMEOUT_S) == 0 and len(acknowledged) == 3
    assert {it.value(): it.offset() for it in consume(deployment.bootstrap, "events", [0])} == acknowledged


@pytest.mark.slow
def test_cluster_loses_all_disks(deployment):
    deployment.key_flags = ["--encryption-key", deployment.generate_key("key")]
    deployment.start(*deployment.remote_flags, "--cluster-secret-file", deployment.secret_file())
    events = create_events(deployment, 6, "-c", f"segment.bytes={1 << 20}")
    events.write(8)
    assert sum(node.metric("replication_bytes_in_total") for node in deployment.running()) == 0
    deployment.create_diskless("payments", 1)
    _, committed = write_transactions(deployment)
    unfinished = new_producer(deployment.bootstrap, {"transactional.id": "payments"})
    unfinished.init_transactions(TIMEOUT_S)
    unfinished.begin_transaction()
    unfinished.produce("payments", b"open", b"open")
    assert unfinished.flush(TIMEOUT_S) == 0
    events.write(1)
    deployment.lose_disks()

    reports = deployment.restore(deployment.nodes[1].data, "--cluster")
    assert [it["end_offset"] for it in reports["events"]] == events.ends
    assert reports["payments"][0]["aborted_transactions"] == 1
    deployment.start_restored()
    committed += write_transactions(deployment)[1]
    deployment.wait_until_replicated()
    deployment.nodes[1].kill()
    events.write(1)
    events.check()
    deployment.wait(
        "all transactions are visible",
        lambda: [it.key() for it in consume(deployment.bootstrap, "payments", [0])] == committed,
    )
    deployment.cli.run("verify", deployment.url, *deployment.key_flags)


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["stopped", "paused"])
def test_outage_spares_local_topics(deployment, fault):
    node = deployment.start_standalone("glommio")
    events = create_events(deployment, 2)
    deployment.command("topics", "create", "local", "--storage-mode", "local")
    local, stored = Sequence(node.address, "local", [0]), list(events.ends)
    with getattr(deployment.store, fault)():
        events.send(10)
        deployment.wait("records are rejected", lambda: node.metric("diskless_rejections_total"))
        node.wait_for_log("the journal is stalled")
        local.write(5)
        local.check()
        assert deployment.offsets("events", LATEST) == stored
        assert events.producer.flush(0) == sum(events.ends) - sum(stored)
        assert "stalled diskless partitions" in deployment.cli.text("check", "cluster", status=2)
    events.write(0.1)
    node.kill()
    node.start_and_wait()
    events.check()


@pytest.mark.slow
@pytest.mark.parametrize("partitions", [1, 60])
def test_puts_do_not_depend_on_the_partition_count(deployment, partitions):
    node = deployment.start_standalone()
    deployment.create_diskless("events", partitions)
    # With idempotence, librdkafka would write to only five partitions at a time.
    producer = new_producer(node.address, {"enable.idempotence": False})

    def write():
        for partition in range(partitions):
            producer.produce("events", b"value", partition=partition)
        assert producer.flush(TIMEOUT_S) == 0

    write()
    began, before = time.monotonic(), set(deployment.objects())
    for _ in range(4):
        write()
    added = set(deployment.objects()) - before
    # A slower machine only raises this limit.
    limit = node.shards * (1 + (time.monotonic() - began) / JOURNAL_INTERVAL_S)
    deployment.say(f"{len(added)} new objects, of at most {limit:.0f}")
    assert all("/journals/" in name for name in added) and 4 <= len(added) <= limit
    assert deployment.offsets("events", LATEST) == [5] * partitions


@pytest.mark.slow
def test_read_only_broker_follows_the_journals(deployment):
    writer = deployment.start_standalone()
    events = create_events(deployment, 1, "-c", f"segment.bytes={1 << 20}")
    reader = deployment.add(2, "--read-only", deployment.url, "--remote-task-interval=200ms")
    reader.start_and_wait()
    events.check(bootstrap=reader.address)

    def write():
        for _ in range(2):
            for _ in range(8):
                events.write(0.3)
            writer.kill()
            writer.start_and_wait()
        events.write(0.1)

    with ThreadPoolExecutor() as pool:
        writing, ends = pool.submit(write), []
        while not writing.done():
            ends.append(reader.list_offset("events", 0, LATEST))
        writing.result()
    assert ends == sorted(ends), "the end offset fell while segments replaced the journal"
    assert deployment.objects("/segments/")
    writer.kill()
    deployment.wait(f"{reader} has all records", lambda: [reader.list_offset("events", 0, LATEST)] == events.ends)
    events.check(bootstrap=reader.address)
    reader.kill()
    reader.start_and_wait()
    events.check(bootstrap=reader.address)
    assert not reader.metric("remote_requests_total", operation="put")


@pytest.mark.slow
@pytest.mark.parametrize("store", ["file"], indirect=True)
def test_acknowledged_commit_outlasts_the_disks(deployment):
    deployment.remote_flags.append("--remote-journal-interval=1s")
    node = deployment.start_standalone()
    deployment.create_diskless("payments", 2)
    producer = new_producer(node.address, {"transactional.id": "payments"})
    producer.init_transactions(TIMEOUT_S)
    producer.begin_transaction()
    for partition in range(2):
        producer.produce("payments", b"paid", partition=partition)
    producer.commit_transaction(TIMEOUT_S)
    deployment.lose_disks()
    assert [(it["end_offset"], it["aborted_transactions"]) for it in deployment.restore(node.data)["payments"]] == [
        (2, 0)
    ] * 2


@pytest.mark.slow
@pytest.mark.parametrize("store", ["file"], indirect=True)
@pytest.mark.parametrize(
    "is_cluster, lost, message", [(False, "*/topics", "lacks the records"), (True, "*", "bucket is empty")]
)
def test_partitions_wait_for_a_bucket_that_appears_empty(deployment, is_cluster, lost, message):
    if is_cluster:
        deployment.start(*deployment.remote_flags)
    else:
        deployment.start_standalone()
    events, nodes = create_events(deployment, 3), deployment.running()
    [directory], hidden = (deployment.store.root / deployment.work.name).glob(lost), deployment.work / "hidden"

    def restart_after_moving(source, target):
        for node in nodes:
            node.kill()
        shutil.rmtree(target, ignore_errors=True)
        source.rename(target)
        for node in nodes:
            node.start()

    restart_after_moving(directory, hidden)
    for node in nodes:
        node.wait_for_log(message)
    assert "unavailable diskless partitions" in deployment.cli.text("check", "cluster", status=2)
    assert not deployment.objects("/manifests/")
    restart_after_moving(hidden, directory)
    events.write(0.1)
    events.check()


@pytest.mark.slow
def test_journal_and_bulk_requests_have_own_threads_of_low_priority(deployment):
    node = deployment.start_standalone("glommio")
    events = create_events(deployment, 1)

    def threads(name):
        return [
            task
            for task in Path(f"/proc/{node.process.pid}/task").iterdir()
            if (task / "comm").read_text().strip() == name
        ]

    def sent_mib(name):
        return sum(int((task / "io").read_text().split("wchar:")[1].split()[0]) for task in threads(name)) >> 20

    own = os.getpriority(os.PRIO_PROCESS, node.process.pid)
    for name in ["remote-urgent", "remote-storage"]:
        assert {os.getpriority(os.PRIO_PROCESS, int(task.name)) for task in threads(name)} == {max(own, 10)}
    events.write(4)
    assert sent_mib("remote-urgent") > 0 == sent_mib("remote-storage")
    deployment.command("topics", "alter", "events", "-c", "segment.ms=100")
    deployment.wait("the bulk threads upload the segment", lambda: sent_mib("remote-storage"))


@pytest.mark.parametrize("store", ["file"], indirect=True)
def test_end_of_a_journal_is_compared_with_the_cluster_or_reported_as_unverified(deployment):
    node = deployment.start_standalone()
    events, root = create_events(deployment, 1), deployment.store.root / deployment.work.name
    verify = ["verify", deployment.url, *deployment.key_flags]
    assert "no problems found" in deployment.cli.text(*verify, "-b", node.address)
    max(root.glob("*/journals/*/data/*")).unlink()
    assert f"to {events.ends[0] - 1} of events-0" in deployment.cli.text(*verify, "-b", node.address, status=1)
    deployment.lose_disks()
    assert "no problems found" not in deployment.cli.text(*verify)
    assert json.loads(deployment.cli.text(*verify, "--format", "json"))["unverified_topics"] == ["events"]
    assert deployment.restore(node.data)["events"][0]["unverified_end"]


@pytest.mark.slow
@pytest.mark.parametrize("store", ["file"], indirect=True)
def test_removed_objects_are_reported(deployment):
    deployment.start(*deployment.remote_flags)
    events, root = create_events(deployment, 1), deployment.store.root / deployment.work.name
    newest, hidden = max(root.glob("*/journals/*/data/*")), deployment.work / "hidden"
    newest.rename(hidden)
    leader = deployment.leader("events", 0)
    leader.kill()
    wait_for_takeover(deployment, leader, "events")
    deployment.leader("events", 0).wait_for_log("put the journal objects back")
    verify = ["verify", deployment.url, *deployment.key_flags, "-b", deployment.running()[0].address]
    assert "events is unavailable" in deployment.cli.text(*verify, status=1)
    hidden.rename(newest)
    events.write(0.1)
    events.check()
    deployment.lose_disks()
    for manifest in list(root.glob("*/topics/*/*/manifests/*")):
        manifest.unlink()
    assert "events has no manifest for 1 partition: 0" in deployment.cli.text(
        "verify", deployment.url, *deployment.key_flags, status=1
    )
