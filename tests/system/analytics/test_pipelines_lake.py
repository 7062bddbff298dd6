"""Pipelines to each format of lake table."""

import pytest

from system.analytics.lake import Iceberg, Parquet
from system.analytics.pipelines import database_source, written
from system.analytics.processors import suspended

pytestmark = [pytest.mark.slow, pytest.mark.brokers("standalone")]


@pytest.fixture(scope="module")
def broker(unstarted_broker):
    return unstarted_broker.configure({"log.cleaner.backoff.ms": 100}).start()


@pytest.fixture(scope="module")
def service(new_service, lakehouse):
    service = new_service()
    service.environment |= lakehouse.client_environment()
    return service.start()


def output(table, **settings):
    return {"lake": {**table.settings(), "commit_interval_ms": 100, **settings}}


def test_appends_each_result_once_across_a_restart(broker, service, pipelines, lake):
    topic, tables = broker.topic(), [Iceberg(lake), Parquet(lake), Parquet(lake, in_bucket=True)]
    names = [
        pipelines.create(source={"topics": [topic]}, steps=[{"jq": ".value |= {n: .}"}], output=output(it))
        for it in tables
    ]
    broker.produce(topic, [str(it) for it in range(50)])
    for name in names:
        written(pipelines, name, 50)
    broker.produce(topic, [str(it) for it in range(50, 100)])
    service.restart()
    for table in tables:
        broker.wait("the last row has arrived", lambda table=table: 99 in table.column("n"))
        assert table.column("n") == list(range(100))


def test_merged_iceberg_table_equals_the_database(cli, pipelines, database, lake):
    database.sql("CREATE TABLE t (id int PRIMARY KEY, price numeric(4,2)); INSERT INTO t VALUES (1, 1.25), (2, 2)")
    name = pipelines.create(
        source=database_source(database, "t"),
        steps=[{"jq": ".key |= .payload.id"}],
        output=output(table := Iceberg(lake), mode="merge"),
    )
    for statements in [
        "SELECT",
        "DELETE FROM t WHERE id = 2; UPDATE t SET id = 3; UPDATE t SET price = 7",
        "TRUNCATE t; INSERT INTO t VALUES (4, 4)",
    ]:
        database.sql(statements)
        cli.run("pipelines", "status", name, "--wait")
        assert table.select("id", "price") == database.sql("TABLE t ORDER BY id")


@pytest.mark.parametrize(
    "mode, step",
    [
        ("append", ".value |= .payload.after"),
        ("merge", "if .value.payload.after then .value.payload.after |= {id, price: .cost} end"),
    ],
)
def test_decimal_without_its_schema_is_rejected(pipelines, database, lake, mode, step):
    database.sql("CREATE TABLE t (id int PRIMARY KEY, cost numeric(6,2)); INSERT INTO t VALUES (1, 500.25)")
    settings = {"steps": [{"jq": step}], "output": output(table := Iceberg(lake), mode=mode)}
    name = pipelines.create(source=database_source(database, "t"), **settings)
    assert (
        "decimals: string" in pipelines.wait(name, lambda it: it["state"] == "failed" or it["records_written"])["error"]
    )
    pipelines.post(source=database_source(database, "t", encoding="schemaless-json"), **settings).rejected(
        40002, "decimals: string"
    )
    written(pipelines, pipelines.create(source=database_source(database, "t", decimals="string"), **settings), 1)
    # The wrapper's schema does not declare the new name.
    column, value = ("cost", "500.25") if mode == "append" else ("_overflow", '{"/price":"500.25"}')
    assert table.column(column) == [value]


@pytest.mark.parametrize("partitioner", ["consistent_random", "murmur2_random"])
def test_moved_key_is_rejected_after_a_restart(broker, cli, pipelines, lake, partitioner):
    topic, partitions = broker.topic(3, {"retention.ms": -1}), {}
    producer = broker.producer({"partitioner": partitioner})
    for key in "abcdefghijklmnopqrst":
        producer.produce(
            topic, '{"n": 2}', key, on_delivery=lambda _, it: partitions.update({it.key(): it.partition()})
        )
    producer.flush()
    written(
        pipelines, name := pipelines.create(source={"topics": [topic]}, output=output(Iceberg(lake), mode="merge")), 20
    )
    cli.run("pipelines", "pause", name)
    pipelines.wait(name, lambda it: it["state"] == "paused")
    broker.produce(topic, [("a", {"n": 1})], partition=0 if partitions[b"a"] else 1, timestamp=1000)
    cli.run("pipelines", "resume", name)
    assert (
        "another partition"
        in pipelines.wait(name, lambda it: it["state"] == "failed" or it["records_written"] > 20)["error"]
    )


def test_merge_of_several_topics_needs_consent(broker, pipelines, lake):
    settings = {"source": {"topics": [broker.topic(), broker.topic()]}, "output": output(Iceberg(lake), mode="merge")}
    pipelines.post(**settings).rejected(40002, "have no order")
    pipelines.create(**settings, allow_stale_rows=True)


@pytest.mark.slow
def test_running_merge_stops_at_a_gap_that_may_have_been_a_tombstone(broker, service, pipelines, lake):
    def is_compacted():
        broker.produce(topic, [("a", {"n": 2})])
        return broker.consume(topic)[0].offset() > 3

    eager = {"segment.ms": 200, "max.compaction.lag.ms": 200, "min.cleanable.dirty.ratio": 0}
    topic = broker.topic(configs={"cleanup.policy": "compact", "delete.retention.ms": 0, **eager})
    broker.produce(topic, [("a", {"n": 1})])
    written(
        pipelines, name := pipelines.create(source={"topics": [topic]}, output=output(Iceberg(lake), mode="merge")), 1
    )
    with suspended(service):
        broker.wait("the topic is compacted", is_compacted)
    pipelines.wait_for_state(name, "failed", "was behind")
