"""Changes on the source that a link did not see happen."""

import shutil
import time

import pytest

from system.links.commands import LINK, links, mirror, status, wait_for_records, write

pytestmark = pytest.mark.slow

COMPACTED = {"cleanup.policy": "compact", "segment.ms": "100", "min.cleanable.dirty.ratio": "0"}


def compacting(new, retention_ms):
    """Returns a source whose `delete.retention.ms` is a default of the broker, and whose topic has the key `deleted`."""
    east = (
        new("east").configure({"log.cleaner.backoff.ms": 100, "log.cleaner.delete.retention.ms": retention_ms}).start()
    )
    east.topic(name="orders", configs=COMPACTED)
    east.cli.run("produce", "orders", "-k", "deleted", "first")
    return east


def append(side, *keys):
    """Writes one batch for each key, without a producer ID, so that compaction can remove it entirely.

    The timestamps are in the future, which must not hide a lag.
    """
    producer = side.producer({"enable.idempotence": False, "batch.num.messages": 1})
    for key in keys:
        producer.produce("orders", "x" * 10_000, key, timestamp=int(time.time() + 1800) * 1000)
    assert producer.flush(60) == 0


def keys(side):
    return side.cli.text("consume", "orders", "-f", "%k ").split()


def delete_key(side, tombstones):
    """Waits until compaction has left that many records of the key."""

    def is_compacted():
        side.cli.run("produce", "orders", "-k", "filler", "x")
        return keys(side).count("deleted") == tombstones

    side.cli.run("produce", "orders", "-k", "deleted", "--null")
    side.wait("the key is compacted", is_compacted)


def begin_slow_copy(west, east):
    append(east, *map(str, range(200)))
    mirror(west, east, "--rate", "10KiB")
    west.wait("the first key is mirrored", lambda: "deleted" in keys(west))


def test_initial_copy_that_outlasts_a_tombstone_is_held(new, west):
    east = compacting(new, 1000)
    begin_slow_copy(west, east)
    delete_key(east, tombstones=0)
    assert status(west)["lag_ms"] > 0
    links(west, "alter", "--rate", "1GiB")
    west.wait("the topic is held", lambda: status(west)["state"] == "held")
    links(west, "failover", "--dry-run", says="may have missed deletions")


def test_lag_from_before_a_restart_counts(new, west):
    east = compacting(new, 10_000)
    begin_slow_copy(west, east)
    delete_key(east, tombstones=0)
    west.node.stop()
    west.start()
    links(west, "alter", "--rate", "1GiB")
    west.wait("the topic is copied again", lambda: set(keys(west)) == set(keys(east)))


def test_last_batch_that_the_source_has_compacted_is_reported(new, west):
    east = compacting(new, 3_600_000)
    append(east, "deleted")
    mirror(west, east)
    west.wait("the mirror has caught up", lambda: status(west).get("lag") == 0)
    west.node.stop()
    delete_key(east, tombstones=1)
    west.start()
    west.wait("the mirror has caught up again", lambda: status(west).get("lag") == 0)
    west.restart()
    links(west, "switchover", says="be compared")
    assert "be compared" in west.cli.rows("links", "list")[0]["message"]
    west.wait("the warning is counted", lambda: west.node.metric("link_warnings", link=LINK))
    links(west, "verify", "--clear-warnings")
    assert not status(west)["message"]


def test_restored_source_is_compared_with_the_bucket(east, new):
    west = new("west")
    west.start(
        f"--remote-storage=file://{west.work}/bucket", "--remote-task-interval=200ms", "--remote-roll-interval=1s"
    )
    east.node.stop()
    shutil.copytree(east.node.data, east.work / "backup")
    write(east.start(), "second")
    mirror(west, east, "--tiered")
    wait_for_records(west, "first", "second")
    west.cli.run("topics", "alter", "orders", "-c", "local.retention.ms=100")
    west.wait("the records have left the disk", lambda: west.node.list_offset("orders", 0, -4) == 2)
    west.node.stop()
    east.node.kill()
    shutil.rmtree(east.node.data)
    (east.work / "backup").rename(east.node.data)
    write(east.start(), "other")
    west.start()
    west.wait("the topic is held", lambda: status(west)["state"] == "held")


def test_silent_source_is_reported_before_the_fetch_times_out(east, west):
    mirror(west, east)
    wait_for_records(west, "first")
    with east.node.paused():
        west.wait("the silence is reported", lambda: "last response" in (status(west)["message"] or ""))
    west.wait("the link recovers", lambda: not status(west)["message"])


def test_acls_and_quotas_that_were_removed_during_a_restart_are_removed(new):
    def grant(side, user, *command):
        side.cli.run("acls", *command, "--allow-principal", f"User:{user}", "--topic", "orders")
        side.cli.run("quotas", "set", "--user", user, "produce=1MB" if command == ("add",) else "produce=none")

    def has_users(*expected):
        listings = [west.cli.text(kind, "list") for kind in ("acls", "quotas")]
        return all((user in text) == (user in expected) for text in listings for user in ("local", "kept", "revoked"))

    settings = {
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "super.users": "User:ANONYMOUS",
    }
    east, west = (new(name).configure(settings).start() for name in ("east", "west"))
    write(east, "first")
    for side, user in ((west, "local"), (east, "kept"), (east, "revoked")):
        grant(side, user, "add")
    mirror(west, east, "--acls", "--quotas")
    west.wait("all are copied", lambda: has_users("local", "kept", "revoked"))
    west.node.kill()
    grant(east, "revoked", "remove", "-y")
    west.start()
    west.wait("the revocation is copied", lambda: has_users("local", "kept"))
    links(west, "failover", says="local ACLs that the source does not have: 1")
    links(west, "delete")
    west.restart()
    assert has_users("local", "kept")
