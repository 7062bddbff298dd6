"""A capture on three nodes."""
import pytest

from system.analytics.captures import Database
from system.analytics.service import AnalyticsService


@pytest.mark.slow
def test_exactly_once_through_the_failure_of_each_node(cluster, database_server, cleanup):
    service = AnalyticsService(cluster.start()).start()
    cluster.cli.environment["TAILWATER_ANALYTICS_URL"] = service.url
    database = Database(database_server, service, cluster.cli, cleanup)
    insert = "INSERT INTO t SELECT FROM generate_series(1, 3000)"
    database.sql(f"CREATE TABLE t (id serial PRIMARY KEY); {insert}")
    database.capture("public.t", "--encoding", "schemaless-json")
    for node in cluster.nodes.values():
        database.sql(insert)
        node.kill()
        database.sql(insert)
        rows = database.sql("SELECT id FROM t ORDER BY id")
        database.wait(lambda status: status["records_written"] >= len(rows))
        assert [(row["id"],) for _, row in database.changes("t")] == rows
        node.start()
        cluster.wait_until_replicated()
