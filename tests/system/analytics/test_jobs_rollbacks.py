"""Jobs whose topic or table has returned to an earlier state."""

import contextlib
import shutil
import time

import pytest
from confluent_kafka.admin import NewTopic

from system.analytics.jobs import UNDECODABLE, orders
from system.analytics.lake import Delta, Lake
from system.analytics.processors import suspended
from system.analytics.service import AnalyticsService

pytestmark = [pytest.mark.slow, pytest.mark.brokers("standalone")]

COMPACTED = {"cleanup.policy": "compact", "segment.ms": 200, "min.cleanable.dirty.ratio": 0}
UNVERIFIED = "cannot verify the job's position"


@pytest.fixture(scope="module")
def broker(unstarted_broker, lakehouse):
    unstarted_broker.environment.update(lakehouse.client_environment())
    return unstarted_broker.configure({"log.cleaner.backoff.ms": 100}).start()


def warning(service, table):
    return service.wait_until_caught_up("sinks", table.name)["status"]["warning"]


@contextlib.contextmanager
def undone(broker, service, restarts=True):
    """Restores the broker's directory on exit, and leaves the service stopped.

    With `restarts`, what follows has the leader epoch of what was undone. Otherwise it has a higher one, as after an unclean election.
    """
    with broker.node.paused():
        backup = shutil.copytree(broker.node.data, broker.work / "backup")
    if restarts:
        broker.restart()
    yield
    service.stop()
    broker.node.stop()
    shutil.rmtree(broker.node.data)
    backup.rename(broker.node.data)
    broker.start()


def compact_away(broker, topic, offset, **options):
    """Replaces the key `last` until compaction has removed its record at `offset`."""

    def is_removed():
        broker.produce(topic, [("last", {"id": -1})], **options)
        return offset not in [it.offset() for it in broker.consume(topic)]

    broker.wait("the topic is compacted", is_removed)


def abort(broker, topic, count, partition=0):
    producer = broker.producer({"transactional.id": topic})
    producer.init_transactions()
    producer.begin_transaction()
    for _ in range(count):
        producer.produce(topic, "aborted", "aborted", partition)
    producer.flush()
    producer.abort_transaction()


@pytest.mark.parametrize("is_running", [True, False])
def test_table_that_is_rolled_back_causes_a_warning(broker, service, lake, is_running):
    broker.produce(topic := broker.topic(), orders(1))
    iceberg, delta = tables = lake.caught_up(lake.create(topic, lake.mutable_formats()))
    first = iceberg.load().current_snapshot().snapshot_id
    iceberg.load().delete("id = 0")
    delta.load().delete("id = 0")
    broker.produce(topic, orders(1, 2))
    assert [warning(service, it) for it in tables] == [None, None]
    iceberg.load().manage_snapshots().rollback_to_snapshot(first).commit()
    delta.load().restore(0)
    delta.load().create_checkpoint()
    if is_running:
        broker.produce(topic, orders(2, 3))
    else:
        lake.delete(tables)
        lake.create(topic, tables)
    assert ["rolled back" in str(warning(service, it)) for it in tables] == [True, True]


@pytest.mark.parametrize("has_marker", [False, True])
def test_restored_log_that_has_grown_again(broker, service, cli, lake, indexes, has_marker):
    """The topic ID and the leader epochs stay, and the restore includes the state of the jobs."""
    topic = indexes.indexed_topic(["kept"])
    tables = lake.caught_up(lake.create(topic, lake.formats()))
    with undone(broker, service):
        broker.produce(topic, ["lost"] * 2)
        lake.caught_up(tables)
        indexes.catch_up(topic)
    producer = broker.producer({"transactional.id": topic})
    producer.init_transactions()
    for count in (1, 2) if has_marker else (3,):
        producer.begin_transaction()
        for _ in range(count):
            producer.produce(topic, "new")
        producer.commit_transaction()
    service.start()
    for table in tables:
        service.wait_for_state("sinks", table.name, "failed", "has grown again", seconds=40)
        cli.run("sinks", "resume", table.name, "--skip-deleted")
        assert "has grown again" in warning(service, table)
    indexes.wait_for_total(topic, "new", 3)
    assert indexes.offsets(topic, "lost") == []


@pytest.mark.parametrize("evidence", ["timestamp", "leader epoch"])
def test_regrown_log_whose_last_record_is_compacted(broker, service, lake, evidence):
    topic, now_ms = broker.topic(configs=COMPACTED), int(time.time()) * 1000
    broker.produce(topic, [(str(it), {"id": it}) for it in range(3000)], timestamp=now_ms)
    tables = lake.caught_up(lake.create(topic, lake.formats()))
    with undone(broker, service, restarts=evidence == "timestamp"):
        broker.produce(topic, [("lost", {"id": -1})] * 2, timestamp=now_ms)
        lake.caught_up(tables)
    broker.produce(topic, [("new", {"id": -2}), ("last", {"id": -1})], timestamp=now_ms + (evidence == "timestamp"))
    compact_away(broker, topic, 3001)
    service.start()
    for table in tables:
        service.wait_for_state("sinks", table.name, "failed", "has grown again", seconds=40)


@pytest.mark.parametrize("removal", ["compaction", "retention"])
def test_regrown_log_without_evidence_causes_a_warning(broker, service, cli, lake, removal):
    """The new records have the leader epoch and the timestamp of the lost ones."""
    topic, now_ms = broker.topic(configs=COMPACTED if removal == "compaction" else {}), int(time.time()) * 1000
    broker.produce(topic, [("kept", {"id": 0})], timestamp=now_ms)
    tables = lake.caught_up(lake.create(topic, lake.formats()))
    with undone(broker, service):
        broker.produce(topic, [("lost", {"id": -1})] * 2, timestamp=now_ms)
        lake.caught_up(tables)
    broker.produce(topic, [("new", {"id": -2}), ("last", {"id": -1}), ("next", {"id": 1})], timestamp=now_ms)
    if removal == "compaction":
        compact_away(broker, topic, 2)
    else:
        broker.delete_records(topic, 3)
    service.start()
    for table in tables:
        assert f"{UNVERIFIED} in {topic}-0" in str(warning(service, table))
        cli.run("sinks", "resume", table.name, "--skip-deleted")
        service.wait_for_job("sinks", table.name, lambda job: not job["status"]["warning"])


@pytest.mark.parametrize("is_aborted", [False, True])
def test_regrown_partition_from_which_nothing_was_read(broker, service, lake, is_aborted):
    topic = broker.topic(2)
    with undone(broker, service):
        broker.produce(topic, orders(3), partition=0)
        if is_aborted:
            abort(broker, topic, 1)
        tables = lake.caught_up(lake.create(topic, lake.formats(), start="latest"))
        broker.produce(topic, orders(1), partition=1)
        lake.caught_up(tables)
        [kept] = broker.consume(topic, 1)
    broker.produce(topic, orders(3, 9), partition=0)
    broker.produce(topic, orders(1), partition=1, timestamp=kept.timestamp()[1])
    service.start()
    for table in lake.create(topic, tables):
        service.wait_for_state("sinks", table.name, "failed", f"{topic}-0 differs", seconds=40)


def test_regrown_log_in_place_of_skipped_records_causes_a_warning(broker, service, cli, lake):
    broker.produce(topic := broker.topic(), orders(1))
    [table] = lake.caught_up(lake.create(topic, [Delta(lake)]))
    with undone(broker, service):
        service.stop()
        broker.produce(topic, orders(1, 6))
        broker.delete_records(topic, 6)
        service.start().wait_for_state("sinks", table.name, "failed", "were deleted", seconds=40)
        cli.run("sinks", "resume", table.name, "--skip-deleted")
        lake.caught_up([table])
    broker.produce(topic, orders(100, 107))
    assert UNVERIFIED in str(warning(service.start(), table))
    cli.run("sinks", "list", says=UNVERIFIED)


def test_regrown_log_that_repeats_the_last_record(broker, service, lake):
    """A producer's retry after an unclean election can do this."""
    broker.produce(topic := broker.topic(), orders(1), timestamp=1)
    [table] = lake.create(topic, [Delta(lake)])
    with undone(broker, service, restarts=False):
        broker.produce(topic, [{"id": 1}, {"id": 2}], timestamp=1)
        lake.caught_up([table])
    broker.produce(topic, [{"id": 9}, {"id": 2}], timestamp=1)
    service.start().wait_for_state("sinks", table.name, "failed", "has grown again", seconds=40)


@pytest.mark.parametrize("partition", [0, 1])
def test_regrown_log_that_replaces_aborted_records(broker, service, lake, partition):
    broker.produce(topic := broker.topic(2), orders(1), partition=0)
    tables = lake.caught_up(lake.create(topic, lake.formats()))
    with undone(broker, service):
        abort(broker, topic, 3, partition)
        for table in tables:
            service.wait_for_job(
                "sinks",
                table.name,
                lambda job: job["status"]["partitions"][partition]["committed_offset"] == 5 - partition,
            )
    broker.produce(topic, orders(1, 7), partition=partition)
    service.start()
    for table in tables:
        service.wait_for_state("sinks", table.name, "failed", "has grown again", seconds=40)


@pytest.mark.brokers("standalone", "kafka")
def test_compaction_is_not_taken_for_a_truncation(broker, service, cli, lake, transforms):
    """The jobs start after the newest timestamp, and the last that they read is not their newest."""
    topic, now_ms = broker.topic(configs=COMPACTED), int(time.time()) * 1000
    broker.produce(topic, [("unread", {"id": 0})], timestamp=now_ms + 2)
    transforms.caught_up(transform := transforms.create(topic=topic, jq=".", start="latest"))
    broker.produce(topic, [("kept", {"id": 1})], timestamp=now_ms + 1)
    broker.produce(topic, [("last", {"id": 2})], timestamp=now_ms)
    abort(broker, topic, 2)
    tables = lake.caught_up(lake.create(topic, lake.formats()))
    transforms.caught_up(transform)
    service.stop()
    compact_away(broker, topic, 2)
    service.start()
    for it in [*(warning(service, it) for it in tables), transforms.caught_up(transform)["warning"]]:
        assert it.startswith(UNVERIFIED)
    cli.run("transforms", "resume", transform, "--skip-deleted")
    service.wait_for_job("transforms", transform, lambda job: not job["status"]["warning"])


@pytest.mark.brokers("standalone", "kafka")
def test_retention_that_a_job_has_seen_causes_no_warning(broker, service, lake, transforms):
    broker.produce(topic := broker.topic(), orders(2))
    transforms.caught_up(transform := transforms.create(topic=topic, jq="."))
    [table] = lake.caught_up(lake.create(topic, [Delta(lake)]))
    broker.delete_records(topic, 2)
    noted = f'"known":{{"{topic}"'.encode()
    broker.wait(
        "both jobs have noted it",
        lambda: len({it.key() for it in broker.consume("_tailwater_jobs") if noted in (it.value() or b"")}) == 2,
    )
    service.stop()
    broker.produce(topic, orders(2, 3))
    service.start()
    assert not warning(service, table) and not transforms.caught_up(transform)["warning"]


def test_replica_that_has_compacted_less_is_not_taken_for_a_regrown_log(cluster, cleanup):
    first, lagging, _ = nodes = cluster.configure({"log.cleaner.backoff.ms": 100}).add_voters()
    lagging.flags += ["--set", "log.cleaner.min.compaction.lag.ms=3600000"]
    for node in nodes:
        node.start()
    cluster.wait_until_replicated()
    cluster.move_leader(topic := cluster.topic(configs=COMPACTED), 0, first)
    cluster.produce(topic, [("kept", {"id": 0}), ("last", {"id": 1}), ("rejected", UNDECODABLE)])
    compact_away(cluster, topic, 1)
    lake = Lake(AnalyticsService(cluster).start(), None, cleanup)
    [table] = lake.create(topic, [Delta(lake)])
    lake.service.wait_for_state("sinks", table.name, "failed", "at offset 2")
    cluster.move_leader(topic, 0, lagging)
    lake.delete([table])
    lake.caught_up(lake.create(topic, [table], on_error="skip"))


def test_unclean_election_before_the_first_commit(cluster, cleanup):
    leader, stale, _ = cluster.start().running()
    topic, configs = "orders", {"min.insync.replicas": 1, "unclean.leader.election.enable": "true"}
    cluster.admin.create_topics([NewTopic(topic, 1, replica_assignment=[[leader.id, stale.id]], config=configs)])[
        topic
    ].result()
    lake = Lake(AnalyticsService(cluster).start(), None, cleanup)
    cluster.wait_until_replicated()
    stale.stop()
    cluster.produce(topic, orders(3))
    [table] = lake.caught_up(lake.create(topic, [Delta(lake)], start="latest"))
    lake.service.stop()
    leader.stop()
    stale.start_and_wait()
    cluster.produce(topic, orders(3, 9))
    lake.service.start().wait_for_state("sinks", table.name, "failed", "has grown again", seconds=40)


def test_accepted_loss_stays_in_the_status_and_accepts_no_later_one(broker, service, cli, lake):
    broker.produce(topic := broker.topic(), orders(1))
    [table] = lake.caught_up(lake.create(topic, [Delta(lake)], on_error="skip"))
    service.stop()
    broker.produce(topic, [*orders(1, 3), UNDECODABLE])
    broker.delete_records(topic, 2)
    service.start().wait_for_state("sinks", table.name, "failed", "were deleted")
    cli.run("sinks", "resume", table.name, "--skip-deleted")
    assert "were deleted" in warning(service, table) and "cannot process" in warning(service, table)
    with undone(broker, service):
        broker.produce(topic, orders(3, 5))
        lake.caught_up([table])
    broker.produce(topic, orders(5, 8))
    service.start().wait_for_state("sinks", table.name, "failed", "has grown again", seconds=40)


def test_running_transform_notices_a_restore(broker, service, transforms):
    broker.produce(topic := broker.topic(), orders(1))
    transforms.caught_up(name := transforms.create(topic=topic, jq="."))
    broker.node.stop()
    backup = shutil.copytree(broker.node.data, broker.work / "backup")
    broker.start().produce(topic, orders(1, 2))
    transforms.caught_up(name)
    with suspended(service):
        broker.node.stop()
        shutil.rmtree(broker.node.data)
        backup.rename(broker.node.data)
        broker.start().produce(topic, orders(2, 5))
    transforms.wait_for_state(name, "failed", "has grown again")
