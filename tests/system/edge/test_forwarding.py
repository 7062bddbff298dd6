"""What a site forwards, and what it does when its logs or its identity change."""

import os
import shutil
import time

import pytest

from system.edge.sites import numbers, site_file
from system.harness.web import authority, local_url, request

slow = pytest.mark.slow

DAY_MS = 86_400_000


def test_forwards_committed_records_unchanged_and_compressed(hub, new_site):
    site = new_site(hub, site_file(topics={"a": {"partitions": 2}})).start().expect()
    producer, timestamp = site.producer({"transactional.id": "local"}), int(time.time() - 60) * 1000
    producer.init_transactions()
    for end, value in ((producer.abort_transaction, "aborted"), (producer.commit_transaction, None)):
        producer.begin_transaction()
        producer.produce("a", value, "key", partition=1, headers={"unit": "C"}, timestamp=timestamp)
        producer.flush()
        end()
    site.produce("a", ["x" * 500_000, "end"], partition=1)
    site.forwarded("end", partition=1)
    first, _, _ = hub.consume(site.upstream(), 1)
    assert (first.key(), first.value(), first.timestamp()[1]) == (b"key", None, timestamp)
    assert first.headers() == [
        ("unit", b"C"),
        ("tailwater.site", f"{site.name}@{hub.node.metadata()['cluster_id']}".encode()),
    ]
    site.wait("the records are counted", lambda: site.metric("forwarded_records_total") == 3)
    site.expect(lag=0, lost=0, resets=0)
    assert 0 < site.metric("sent_bytes_total") < 50_000


@pytest.mark.parametrize("delivery", ["exactly-once", "at-least-once"])
def test_replaces_timestamps_that_the_upstream_topic_would_reject_or_expire(hub, new_site, delivery):
    topics = {"a": {"configs": {"message.timestamp.after.max.ms": str(365 * DAY_MS)}}}
    site = new_site(hub, site_file({"forward": {"a": {"delivery": delivery}}}, topics=topics)).start().expect()
    began = int(time.time() * 1000)
    timestamps = [began + 30 * DAY_MS, began - DAY_MS, began - 30 * DAY_MS, began - 2 * DAY_MS]
    for number, timestamp in enumerate(timestamps):
        if number == 3:
            site.forwarded("2")
            hub.command("configs", "set", f"message.timestamp.before.max.ms={DAY_MS}", "--topic", site.upstream())
        site.produce("a", [str(number)], timestamp=timestamp)
    assert site.forwarded("3") == numbers(4)

    messages = hub.consume(site.upstream())
    assert messages.pop(1).timestamp()[1] == timestamps.pop(1)
    assert [int(dict(message.headers())["tailwater.timestamp"]) for message in messages] == timestamps
    assert all(began - 60_000 <= message.timestamp()[1] <= time.time() * 1000 for message in messages)
    site.expect(lag=0, retimed=3, rejected=0)
    assert site.metric("retimed_records") == 3


def test_skips_and_reports_records_that_are_too_large(hub, new_site):
    site = new_site(hub, site_file(topics={"a": {"partitions": 2}})).start().expect()
    hub.command("configs", "set", "max.message.bytes=2000", "--topic", site.upstream())
    small, compressible = [os.urandom(300).hex() for _ in range(20)], "x" * 5000
    with hub.node.paused():
        site.produce("a", [*small, os.urandom(5000).hex(), compressible, "end"], partition=0)
        site.produce("a", [os.urandom(5000).hex(), "end"], partition=1)
    assert site.forwarded("end") == [*small, compressible, "end"]
    assert site.forwarded("end", partition=1) == ["end"]
    site.expect(lag=0, rejected=2, says="a-0: offset 20 was not forwarded")
    assert site.metric("rejected_records") == 2

    site.restart()
    site.produce("a", ["later"], partition=0)
    site.forwarded("later")
    site.expect(lag=0, rejected=2, resets=0, says="MESSAGE_TOO_LARGE")


def test_skips_records_without_a_key_only_while_the_upstream_topic_is_compacted(hub, site):
    hub.command("configs", "set", "cleanup.policy=compact", "--topic", site.upstream(), "-y")
    site.produce("a", numbers(1000))
    site.produce("a", [("key", "keyed")])
    assert site.forwarded("keyed") == ["keyed"]
    site.expect(lag=0, rejected=1000, says="requires a key")

    hub.command("configs", "set", "cleanup.policy=delete", "--topic", site.upstream(), "-y")
    site.produce("a", ["plain"])
    assert site.forwarded("plain") == ["keyed", "plain"]


def test_finds_the_record_that_fails_schema_validation(hub, site):
    """The site cannot predict this rejection. A null value needs no schema."""
    hub.command("configs", "set", "confluent.value.schema.validation=true", "--topic", site.upstream())
    producer = site.producer({"linger.ms": 1000})
    for number in range(40):
        producer.produce("a", "no schema ID" if number in (13, 14, 39) else None, str(number))
    producer.flush()
    site.expect(lag=0, rejected=3, says="offset 39 was not forwarded")
    keys = [int(message.key()) for message in hub.consume(site.upstream())]
    assert keys == [number for number in range(39) if number not in (13, 14)]


def test_record_that_returns_to_its_site_is_not_forwarded_again(hub, site):
    site.produce("a", ["once"])
    site.forwarded("once")
    site.produce("a", ["again"], headers=hub.consume(site.upstream())[0].headers())
    site.produce("a", ["namesake"], headers={"tailwater.site": f"{site.name}@another-fleet"})
    assert site.forwarded("namesake") == ["once", "namesake"]
    site.wait("the loop is counted", lambda: site.metric("looped_records") == 1)


@slow
def test_stays_below_the_bandwidth_limit(hub, new_site):
    site = new_site(hub, site_file({"bandwidth": "20KB", "compression": "none"})).start().expect()
    started = time.monotonic()
    site.produce("a", ["x" * 1000] * 140 + ["end"])
    site.forwarded("end")
    # A lower bound, which a slow machine cannot break. The last commit is paid for after it.
    assert time.monotonic() - started >= (140 - 40) / 20


@slow
@pytest.mark.parametrize("delivery", ["exactly-once", "at-least-once"])
def test_survives_kills_of_both_sides(hub, new_site, delivery):
    site = new_site(hub, site_file({"bandwidth": "100KB", "forward": {"a": {"delivery": delivery}}})).start().expect()
    for turn in range(8):
        before = hub.node.list_offset(site.upstream(), 0, -1)
        site.produce("a", numbers(turn * 5000, (turn + 1) * 5000))
        site.wait("records arrive", lambda end=before: hub.node.list_offset(site.upstream(), 0, -1) > end)
        (hub if turn % 4 == 3 else site).restart()
    site.forwarded("39999")
    messages = hub.consume(site.upstream())
    if delivery == "at-least-once":
        messages = {dict(it.headers())["tailwater.origin"]: it for it in messages}.values()
    assert [it.value().decode() for it in messages] == numbers(40_000)
    site.expect(lag=0, lost=0, resets=0)


@slow
def test_starts_offline_and_reports_records_deleted_meanwhile(hub, site):
    site.produce("a", numbers(10))
    site.forwarded("9")
    hub.node.kill()
    site.restart()
    site.wait("the stored file is in effect", lambda: site.metric("revision") == 0)
    site.produce("a", numbers(10, 30))
    site.delete_records("a", 25)
    assert (site.metric("connected"), site.metric("lag")) == (0, -1)
    hub.start()
    assert site.forwarded("29") == numbers(10) + numbers(25, 30)
    site.expect(lost=15, says="offsets 10 to 24 were deleted")
    site.node.kill()
    site.expect("offline", lost=15)


@slow
@pytest.mark.parametrize("written", [1, 5, 9])
def test_restored_site_skips_nothing(hub, site, written):
    """The restored log has the same topic ID and leader epochs, and ends before, at or after the position."""
    site.produce("a", numbers(20))
    site.forwarded("19")
    site.node.stop()
    backup = shutil.copytree(site.node.data, site.work / "backup")
    site.start().produce("a", numbers(20, 25))
    site.forwarded("24")
    site.node.stop()
    shutil.rmtree(site.node.data)
    backup.rename(site.node.data)
    with hub.node.paused():
        site.start().produce("a", numbers(25, 25 + written))
    assert site.forwarded(str(24 + written)) == numbers(25 + written)
    site.expect(resets=1, says="rolled back")


@slow
def test_compaction_is_not_a_rollback(hub, new_site):
    configs = {"cleanup.policy": "compact", "segment.ms": 100, "min.cleanable.dirty.ratio": 0}
    site = (
        new_site(hub, site_file(topics={"a": {"configs": configs}}))
        .configure({"log.cleaner.backoff.ms": 100})
        .start()
        .expect()
    )
    site.produce("a", [("kept", "first"), ("key", "old")])
    site.forwarded("old")
    site.assign(site_file({"forward": {}}))
    site.expect()
    site.wait(
        "the record is compacted", lambda: site.produce("a", [("key", "new")]) or site.consume("a")[1].offset() > 1
    )
    site.assign(site_file())
    assert site.forwarded("new").count("first") == 1
    site.expect(resets=0, lost=0)


@slow
def test_reinstalled_site_gets_its_file_and_starts_over(site):
    site.produce("a", numbers(5))
    site.forwarded("4")
    site.node.stop()
    shutil.rmtree(site.node.data)
    site.start().expect(resets=1, says="topic was replaced")
    site.produce("a", numbers(5, 12))
    assert site.forwarded("11") == numbers(12)


@slow
def test_clone_pauses_forwarding_until_it_stops(hub, new_site, site):
    site.produce("a", ["before"])
    site.forwarded("before")
    site.node.stop()
    clone = new_site(hub, original=site)
    shutil.copytree(site.node.data, clone.node.data)
    for each in (site.start(), clone.start()):
        each.node.wait_for_log("another process uses this site's credentials")
    site.produce("a", ["original"])
    clone.produce("a", ["clone"] * 2)
    site.expect("conflict", lag=2)
    clone.node.stop()
    assert site.forwarded("original") == ["before", "original"]
    site.expect(resets=0)


@slow
def test_rejected_record_that_waits_stops_only_its_topic(hub, new_site):
    site = new_site(hub, site_file({"forward": {"a": {"rejected": "wait"}, "b": {}}})).start().expect()
    hub.command("configs", "set", "max.message.bytes=2000", "--topic", site.upstream())
    site.produce("a", [large := os.urandom(5000).hex(), "next"])
    site.expect("failing", says="MESSAGE_TOO_LARGE")
    site.produce("b", ["other"])
    site.forwarded("other", "b")
    hub.command("configs", "set", "max.message.bytes=20000", "--topic", site.upstream())
    assert site.forwarded("next") == [large, "next"]

    hub.delete_topic(site.upstream())
    hub.topic(name=site.upstream(), configs={"max.partition.bytes": str(1 << 30)})
    site.restart()
    site.expect(resets=1, says="has lost forwarded records")


@slow
def test_reports_upstream_loss_without_reconnecting(hub, site):
    site.produce("a", numbers(10))
    site.forwarded("9")
    hub.delete_topic(site.upstream())
    hub.topic(name=site.upstream(), configs={"max.partition.bytes": str(1 << 30)})
    site.produce("a", numbers(10, 30))
    site.expect(resets=1, says="has lost forwarded records")


@slow
def test_forwards_everything_again_without_its_positions(hub, site):
    site.produce("a", ["first"])
    site.forwarded("first")
    hub.command("fleet", "revoke", site.name, "-y")
    hub.lift_protection(f"_tailwater_fleet.{site.name}.positions")
    hub.delete_topic(f"_tailwater_fleet.{site.name}.positions")
    site.credentials.unlink()
    site.enroll()
    site.restart()
    site.produce("a", ["last"])
    assert site.forwarded("last") == ["first", "first", "last"]


@slow
def test_translates_schema_ids_and_references(hub, new_site):
    def register(url, subject, schema, user=None, **rest):
        site.wait("the registry is ready", lambda: request("GET", f"{url}/ready").status == 200)
        return request("POST", f"{url}/subjects/{subject}/versions", {"schema": schema, **rest}, user=user).ok()["id"]

    site, local, upstream = new_site(hub), local_url(), hub.urls["registry"]
    site.services += ",registry"
    site.start("--registry", authority(local)).expect()
    register(upstream, "unit", '"long"', hub.root)
    register(local, "unit", '{"type": "enum", "name": "Unit", "symbols": ["C"]}')
    schema = '{"type": "record", "name": "Reading", "fields": [{"name": "unit", "type": "Unit"}]}'
    local_id = register(local, "a-value", schema, references=[{"name": "Unit", "subject": "unit", "version": 1}])
    site.produce("a", [b"\0" + local_id.to_bytes(4) + b"\0"])
    site.expect("failing", says="set `edge.registry`")
    site.assign(site_file({"registry": upstream}))
    (message,) = site.wait("the record is forwarded", lambda: hub.consume(site.upstream()))
    copied = request("GET", f"{upstream}/subjects/{site.upstream()}-value/versions/1", user=hub.root).ok()
    assert message.value() == b"\0" + copied["id"].to_bytes(4) + b"\0" and copied["id"] != local_id
    assert copied["references"][0]["subject"] == site.upstream("unit")
