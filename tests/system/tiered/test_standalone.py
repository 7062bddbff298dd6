"""Scenarios with a standalone broker."""

import base64
import json

import pytest

from system.harness.ports import free_port
from system.harness.process import TIMEOUT_S
from system.harness.stores import STORES, http
from system.tiered.records import (
    FIRST_TIMESTAMP_MS,
    MARKER,
    VALUE_BYTES,
    CompactedTopic,
    Sequence,
    consume,
    record,
    write_transactions,
)
from system.tiered.tiered_cluster import EARLIEST, EARLIEST_LOCAL, LATEST, MAX_TIMESTAMP


def on_all_stores_and_engines(*fast):
    """Runs a test with each (store, engine) pair. Those that are not in `fast` are slow."""
    pairs = [(store, engine) for store in STORES for engine in ("uring", "glommio", "epoll")]
    return pytest.mark.parametrize(
        ("store", "engine"), [pair if pair in fast else slow(*pair) for pair in pairs], indirect=["store"]
    )


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


def create_events(deployment):
    deployment.create_tiered("events", 2)
    return Sequence(deployment.bootstrap, "events", [0, 0])


def check_reported_sizes(deployment, node, console, events):
    """Compares what the command line, the admin API, the metrics and the console say about an offloaded topic."""
    rows = deployment.rows("topics", "describe", "events")
    for row, end in zip(rows, events.ends, strict=True):
        expected = {
            "size_bytes": 0,
            "local_start_offset": end,
            "remote_end_offset": end,
            "upload_lag_bytes": 0,
            "upload_lag_ms": 0,
        }
        assert expected.items() <= row.items() and 1 < row["remote_bytes"] / (end * VALUE_BYTES) < 1.02, row
    assert "REMOTE_BYTES" in deployment.command("topics", "describe", "events")
    assert "REMOTE_BYTES" not in deployment.command("topics", "describe", "__transaction_state")
    total = sum(row["remote_bytes"] for row in rows)
    deployment.wait(
        "the metrics have the remote size", lambda: node.metric("topic_remote_size_bytes", topic="events") == total
    )
    partitions = json.loads(http(f"http://{node.admin}/v1/partitions"))["partitions"]
    assert sum(it["remote_bytes"] for it in partitions if it["partition"].startswith("events")) == total, partitions
    page = deployment.wait("the console responds", lambda: http(f"http://{console}/topic?name=events")).decode()
    for text in ("Local size", "Remote size", "Upload lag", f"{total / 1e6:.3g} MB"):
        assert text in page, f"the console does not show {text!r}"


@on_all_stores_and_engines(("az", "epoll"), ("s3", "glommio"))
def test_lifecycle(deployment, engine):
    """Follows records from their upload to their deletion."""
    console = f"127.0.0.1:{free_port()}"
    node = deployment.start_standalone(engine)
    events = create_events(deployment)
    for config, hint in (
        ("cleanup.policy=compact", "both compacted and tiered"),
        ("remote.log.copy.disable=true", "retention.ms=-2"),
    ):
        deployment.cli.run("topics", "alter", "events", "-c", config, "-b", node.address, status=1, says=hint)
    events.write(6)
    deployment.create_tiered("payments", 1)
    written, committed = write_transactions(deployment)
    for topic in ("events", "payments"):
        deployment.wait_until_offloaded(topic)
    deployment.wait(
        "the local segments are deleted",
        lambda: not any(MARKER in it.read_bytes() for it in node.data.glob("*/*/*.log")),
    )
    node.kill()
    node.start_and_wait("--services", "console", "--console", console)

    events.check()
    for isolation, expected in (("read_committed", committed), ("read_uncommitted", written)):
        assert [it.key() for it in consume(node.address, "payments", [0], isolation)] == expected, isolation
    assert deployment.uploaded("events") == events.ends
    end = events.ends[0]
    lookups = {EARLIEST: 0, MAX_TIMESTAMP: end - 1, 1: 0, FIRST_TIMESTAMP_MS + 77: 77, FIRST_TIMESTAMP_MS + end: -1}
    found = {timestamp: node.list_offset("events", 0, timestamp) for timestamp in lookups}
    assert found == lookups, found
    check_reported_sizes(deployment, node, console, events)
    # This shows that the search in `test_encryption` can find the marker.
    assert any(MARKER in deployment.store.get(name) for name in deployment.objects("/segments/"))

    before = set(deployment.objects("/segments/"))
    deployment.command("topics", "trim", "events", "--before", 110, "--execute")
    assert deployment.offsets("events", EARLIEST) == [110, 110]
    deployment.wait("DeleteRecords has deleted objects", lambda: before - set(deployment.objects("/segments/")))
    events.write(0.2)
    events.check([110, 110])
    deployment.verify()

    deployment.command("topics", "delete", "events", "payments", "--execute")
    for topic in ("events", "payments"):
        deployment.command("topics", "purge", topic, "--execute")
    deployment.wait("the topics' objects are deleted", lambda: not deployment.objects("/topics/"))
    deployment.verify()
    node.stop()


def check_failing_bucket(deployment, node, events, kind, message):
    """Checks that new records stay local and readable, and that the failure is reported."""
    uploaded = list(events.ends)
    events.write(3)
    node.wait_for_log(message)
    deployment.wait(f"an error of the kind {kind} is counted", lambda: node.metric("remote_errors_total", kind=kind))
    deployment.wait(
        "the metrics show upload lag",
        lambda: node.metric("topic_upload_lag_bytes") and node.metric("topic_upload_lag_seconds"),
    )
    assert all(row["upload_lag_bytes"] for row in deployment.rows("topics", "describe", "events"))
    assert deployment.offsets("events", EARLIEST_LOCAL) == uploaded
    events.check(uploaded)


@pytest.mark.parametrize("store", ["az", slow("s3")], indirect=True)
def test_outage(deployment):
    """The server rejects the credentials, and later goes down and comes back."""
    node, store = deployment.start_standalone(), deployment.store
    events = create_events(deployment)
    events.write(1)
    deployment.wait_until_offloaded("events")
    node.stop()
    wrong_secret = base64.b64encode(b"not the secret").decode()
    node.environment.update(store.client_environment(wrong_secret))
    node.start_and_wait()
    check_failing_bucket(deployment, node, events, "denied", "credentials")
    assert wrong_secret not in node.log.read_text()
    node.stop()
    node.environment.update(store.client_environment())
    node.start_and_wait()
    deployment.wait_until_offloaded("events")

    with store.stopped():
        check_failing_bucket(deployment, node, events, "unavailable", "unavailable")
        reader = deployment.cli.start("consume", "events", "-b", node.address, "-p", 0, "-n", 1, "-f", "%k")
        deployment.wait("a download has failed", lambda: node.metric("remote_fetch_errors_total"))
        assert "bucket errors on broker 1" in deployment.cli.text("check", "cluster", status=1)
    assert reader.communicate(timeout=TIMEOUT_S)[0].strip() == record(0, 0)[0], "a consumer must outlast the outage"
    deployment.wait_until_offloaded("events")
    events.check()
    deployment.verify()


@pytest.mark.parametrize("store", ["file"], indirect=True)
def test_unmounted(deployment):
    """The bucket appears empty for a while. The broker raises the alarm, and resumes once the objects are back."""
    node, root = deployment.start_standalone(), deployment.store.root / deployment.work.name
    events = create_events(deployment)
    events.write(1)
    deployment.wait_until_offloaded("events")
    node.stop()
    mounted = root.rename(deployment.work / "mounted")
    node.start_and_wait()
    events.write(1)
    deployment.wait("the alarm is raised", lambda: node.metric("remote_conflicted_partitions") == 2)
    assert "2 damaged partitions" in deployment.cli.text("check", "cluster", status=2)
    with node.paused():
        root.rename(deployment.work / "mount-point")
        mounted.rename(root)
    deployment.wait_until_offloaded("events")
    deployment.wait("the alarm has ended", lambda: node.metric("remote_conflicted_partitions") == 0)
    # A new topic is uploaded only after a new metadata backup.
    deployment.create_tiered("later", 1)
    Sequence(node.address, "later", [0]).write(0.1)
    deployment.wait_until_offloaded("later")
    events.check()
    deployment.verify()


def check_login(deployment, address, user, password):
    """Checks that a SASL listener serves records with the user's password, and rejects another one."""
    settings = [
        "security.protocol=SASL_PLAINTEXT",
        "sasl.mechanism=SCRAM-SHA-256",
        f"sasl.username={user}",
        "sasl.password=env:PASSWORD",
    ]
    client = ["-b", address, *(word for setting in settings for word in ("-X", setting))]
    deployment.cli.environment["PASSWORD"] = password
    assert deployment.cli.run("consume", "events", "-p", 0, "-n", 1, "-f", "%k", *client).strip() == record(0, 0)[0]
    deployment.cli.environment["PASSWORD"] = f"not {password}"
    deployment.cli.run("topics", "list", *client, status=1, says="invalid credentials")


@pytest.mark.parametrize("store", ["file", slow("s3"), slow("az")], indirect=True)
def test_read_only(deployment):
    """A second broker follows the bucket, and never writes to it."""
    writer = deployment.start_standalone()
    # Uploads wait for a backup that names their topic, which therefore also has the user.
    deployment.command("users", "add", "alice", stdin="wonderland\n")
    events, table = create_events(deployment), CompactedTopic(deployment, "table")
    events.write(3)
    table.write(20)
    deployment.wait_until_offloaded("events")
    reader = deployment.add(2, "--read-only", deployment.url, "--remote-task-interval=200ms")
    for _ in range(2):
        reader.start()
        reader.expect_error("has users, but no listener")
    sasl_address = f"127.0.0.1:{free_port()}"
    reader.listeners = f"PLAINTEXT://{reader.address},SASL_PLAINTEXT://{sasl_address}"
    reader.start_and_wait()

    def wait_for_ends(topic, ends):
        deployment.wait(
            f"{reader} has all of {topic}",
            lambda: all(reader.list_offset(topic, at, LATEST) == end for at, end in enumerate(ends)),
        )

    wait_for_ends("events", events.ends)
    events.write(1)
    wait_for_ends("events", events.ends)
    wait_for_ends("table", [table.end])
    writer.stop()
    events.check(bootstrap=reader.address)
    table.check(reader.address)
    check_login(deployment, sasl_address, "alice", "wonderland")
    deployment.cli.run("produce", "events", "-b", reader.address, stdin=b"x\n", status=1, says="read-only")
    deployment.cli.run("topics", "delete", "events", "--execute", "-b", reader.address, status=1, says="read-only")
    requests = {name: reader.metric("remote_requests_total", operation=name) for name in ("get", "put", "delete")}
    assert requests["get"] and not requests["put"] and not requests["delete"], requests


MARKED_NAME = f"name-with-{MARKER.decode()}"


def check_no_plaintext(deployment, node):
    # The log names users and groups, but has no records.
    assert MARKER.decode() not in node.log.read_text().replace(MARKED_NAME, "")
    files = [path for path in node.data.rglob("*") if path.is_file()]
    leaks = [path for path in files if MARKER in path.read_bytes()]
    leaks += [name for name in deployment.objects() if MARKER in name.encode() + deployment.store.get(name)]
    assert not leaks, f"the marker is readable in {leaks}"


@on_all_stores_and_engines(("file", "glommio"))
def test_encryption(deployment, engine):
    """No file or object has the marker of the records, a group or a user, after kills and compaction."""
    key_flags = deployment.key_flags = ["--encryption-key", deployment.generate_key("master.key")]
    node = deployment.start_standalone(engine)
    events, table = create_events(deployment), CompactedTopic(deployment, "table")
    deployment.create("staged", 1, {})
    deployment.command("users", "add", MARKED_NAME, stdin="password\n")
    deployment.command("groups", "reset", MARKED_NAME, "--topic", "events", "--to", "start", "--execute")
    for _ in range(2):
        table.write(80)
        events.write(2)
        # With acks=1, the record passes through the staging buffer.
        deployment.command("produce", "staged", "--acks", 1, stdin=MARKER.decode())
        events.send(1)
        node.kill()
        check_no_plaintext(deployment, node)
        node.start_and_wait()
    events.write(0.1)
    deployment.wait("the table is compacted", lambda: table.check() < table.end)
    deployment.wait_until_offloaded("events")
    events.check()
    deployment.verify()
    node.stop()
    check_no_plaintext(deployment, node)

    for flags, message in (([], "encrypted"), (["--encryption-key", deployment.generate_key("other.key")], "wrong")):
        deployment.key_flags = flags
        node.start()
        node.expect_error(message)
    deployment.cli.run("verify", node.data, *key_flags)
