"""Jobs whose topic or table has returned to an earlier state."""
import shutil

import pytest

from system.analytics.jobs import orders
from system.analytics.processors import suspended

pytestmark = [pytest.mark.slow, pytest.mark.brokers("standalone")]


@pytest.fixture(scope="module")
def broker(unstarted_broker, lakehouse):
    unstarted_broker.environment.update(lakehouse.client_environment())
    return unstarted_broker.start()


def warning(service, table):
    return service.wait_until_caught_up("sinks", table.name)["status"]["warning"]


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
    broker.node.stop()
    backup = shutil.copytree(broker.node.data, broker.work / "backup")
    broker.start().produce(topic, ["lost"] * 2)
    lake.caught_up(tables)
    indexes.catch_up(topic)
    service.stop()
    broker.node.stop()
    shutil.rmtree(broker.node.data)
    backup.rename(broker.node.data)
    producer = broker.start().producer({"transactional.id": topic})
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
