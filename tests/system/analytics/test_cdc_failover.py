"""A capture on three nodes."""

import pytest

from system.analytics.captures import Database
from system.analytics.mysql import MySql, MySqlDatabase
from system.analytics.service import AnalyticsService


@pytest.mark.slow
@pytest.mark.parametrize("flavor", ["postgres", "mysql"])
def test_exactly_once_through_the_failure_of_each_node(cluster, request, cleanup, flavor):
    service = AnalyticsService(cluster.start()).start()
    cluster.cli.environment["TAILWATER_ANALYTICS_URL"] = service.url
    if flavor == "postgres":
        database, table = (
            Database(request.getfixturevalue("database_server"), service, cluster.cli, cleanup),
            "public.t",
        )
    else:
        database, table = MySqlDatabase(cleanup.enter_context(MySql.ready(flavor)), service, cluster.cli, cleanup), "t"
    insert = "INSERT INTO t VALUES " + ",".join(["(DEFAULT)"] * 3000)
    database.sql(f"CREATE TABLE t (id serial PRIMARY KEY); {insert}")
    database.capture(table, "--encoding", "schemaless-json")
    for node in cluster.nodes.values():
        database.sql(insert)
        node.kill()
        database.sql(insert)
        rows = database.sql("SELECT id FROM t ORDER BY id")
        database.wait(lambda status: status["records_written"] >= len(rows))
        assert [(row["id"],) for _, row in database.changes("t")] == rows
        node.start()
        cluster.wait_until_replicated()
