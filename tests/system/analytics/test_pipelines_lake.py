"""Pipelines to each format of lake table."""
import pytest

from system.analytics.lake import Iceberg, Parquet
from system.analytics.pipelines import database_source, written

pytestmark = [pytest.mark.slow, pytest.mark.brokers("standalone")]


@pytest.fixture(scope="module")
def service(new_service, lakehouse):
    service = new_service()
    service.environment |= lakehouse.client_environment()
    return service.start()


def output(table, **settings):
    return {"lake": {**table.settings(), "commit_interval_ms": 100, **settings}}


def test_appends_each_result_once_across_a_restart(broker, service, pipelines, lake):
    topic, tables = broker.topic(), [Iceberg(lake), Parquet(lake), Parquet(lake, in_bucket=True)]
    names = [pipelines.create(source={"topics": [topic]}, steps=[{"jq": ".value |= {n: .}"}], output=output(it)) for it in tables]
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
    name = pipelines.create(source=database_source(database, "t"), steps=[{"jq": ".key |= .payload.id"}], output=output(table := Iceberg(lake), mode="merge"))
    for statements in ["SELECT", "DELETE FROM t WHERE id = 2; UPDATE t SET id = 3; UPDATE t SET price = 7", "TRUNCATE t; INSERT INTO t VALUES (4, 4)"]:
        database.sql(statements)
        cli.run("pipelines", "status", name, "--wait")
        assert table.select("id", "price") == database.sql("TABLE t ORDER BY id")
