"""One sink for all of a capture's tables."""

import pytest

from system.analytics.lake import Delta, change
from system.analytics.markers import CapturedTable
from system.harness.deployment import unique

pytestmark = pytest.mark.brokers("standalone")


@pytest.fixture(scope="module")
def broker(unstarted_broker, lakehouse):
    unstarted_broker.environment.update(lakehouse.client_environment())
    return unstarted_broker.start()


class CaptureSink:
    """The topics of a capture, and a sink with the capture's name."""

    def __init__(self, lake, cli, is_iceberg):
        self.lake, self.cli, self.is_iceberg = lake, cli, is_iceberg
        self.name = unique("shop").replace("-", "_")
        self.directory = lake.broker.work / self.name
        lake.cleanup.callback(lake.service.request, "DELETE", f"/v1/sinks/{self.name}")

    def add_table(self, table, *rows):
        self.cli.run("topics", "create", topic := f"{self.name}.{table}")
        source = CapturedTable(self.lake.broker, topic, id="int", name="text")
        source.write("r", *rows)
        return source

    def create(self, *flags):
        iceberg = ["--iceberg", self.lake.server.catalog_url, "--namespace", self.name]
        destination = iceberg if self.is_iceberg else ["--delta", self.directory]
        self.cli.run("sinks", "create", self.name, "--capture", self.name, *destination, *flags)

    def wait(self, *sources, says=""):
        def is_reached(job):
            status = job["status"]
            done = {it["topic"] for it in status["partitions"] if it["committed_offset"] == it["end_offset"]}
            has_error = says in (status["error"] or "") if says else status["state"] == "running"
            return has_error and all(source.topic in done for source in sources)

        return self.lake.service.wait_for_job("sinks", self.name, is_reached)["status"]

    def rows(self, table):
        if self.is_iceberg:
            rows = self.lake.server.catalog().load_table(f"{self.name}.{table}").scan().to_arrow()
        else:
            delta = Delta(self.lake)
            delta.location = str(self.directory / table)
            rows = delta.read()
        assert "_topic" not in rows.column_names
        return sorted((row["id"], row["name"]) for row in rows.to_pylist())


@pytest.mark.parametrize("is_iceberg", [True, False])
def test_each_table_is_merged_and_fails_alone(broker, lake, cli, is_iceberg):
    sink = CaptureSink(lake, cli, is_iceberg)
    orders, users = sink.add_table("public.orders", (1, "a"), (2, "b")), sink.add_table("my_app.User", (1, "u"))
    sink.create("--commit-interval", "100ms", "--wait")
    assert (sink.rows("public_orders"), sink.rows("my_app_user")) == ([(1, "a"), (2, "b")], [(1, "u")])

    # One table gets an invalid record, and another would have the same name.
    broker.produce(users.topic, [change("x", id=1)])
    twin = sink.add_table("public.Orders", (9, "twin"))
    sink.wait(says=f"{users.topic}: cannot process")
    cli.run("sinks", "status", sink.name, "--wait", status=1, says="has stopped a table")
    sink.wait(says=f"{twin.topic}: its table public_orders already belongs to topic {orders.topic}")

    # The others continue, including a new table without a key.
    orders.write("d", (1,))
    log = sink.add_table("public.log")
    broker.produce(log.topic, [log.record("c", {"id": 7, "name": "same"})[1]] * 2)
    assert sink.wait(orders, log, says=users.topic)["state"] == "retrying"
    assert (sink.rows("public_orders"), sink.rows("public_log")) == ([(2, "b")], [(7, "same")] * 2)

    cli.run("topics", "delete", twin.topic, "-y")
    cli.run("sinks", "alter", sink.name, "--on-error", "skip")
    status = sink.wait(orders, users, log)
    cli.run("sinks", "status", sink.name, "--wait")
    assert (status["records_written"], status["records_rejected"]) == (6, 1)


def test_more_tables_than_may_be_active(broker, lake, cli):
    sink = CaptureSink(lake, cli, is_iceberg=False)
    sources = [sink.add_table(f"public.t{n}", (n, "old")) for n in range(12)]
    sink.create("--commit-interval", "100ms")
    sink.wait(*sources)
    for n, source in enumerate(sources):
        source.write("u", (n, "new"))
    sink.wait(*sources)
    assert [sink.rows(f"public_t{n}") for n in range(12)] == [[(n, "new")] for n in range(12)]


def test_apply_and_invalid_settings(broker, service, cli):
    file = broker.work / "sinks.yaml"
    file.write_text("sinks:\n  all: {capture: shop, delta: tables}\n")
    cli.run("apply", "-f", file, says="applied 1 change")
    assert cli.text("apply", "-f", file, "--diff") == ""
    assert "capture shop has no topics yet" in cli.text("sinks", "status", "all")
    cli.run("sinks", "delete", "all", "-y")

    merge = {"capture": "shop", "mode": "merge"}
    for spec, says in [
        ({"sink": {"capture": "shop", "delta": "/a"}}, "needs --mode merge"),
        ({"sink": merge | {"iceberg": "http://127.0.0.1:1"}}, "--namespace"),
        ({"sink": merge | {"delta": "/a"}, "topic": "*"}, "without a topic"),
    ]:
        service.request("POST", "/v1/sinks", {"name": "invalid", **spec}).rejected(40002, says)


@pytest.mark.parametrize("is_iceberg", [True, False])
def test_stopped_table_continues_at_its_next_reload(broker, lake, cli, is_iceberg):
    sink = CaptureSink(lake, cli, is_iceberg)
    log = sink.add_table("public.log")
    keyless = [log.record(operation, {"id": 1, "name": operation})[1] for operation in "cuc"]
    broker.produce(log.topic, keyless)
    sink.create("--commit-interval", "100ms")
    sink.wait(says="tailwater cdc snapshot")
    assert sink.rows("public_log") == [(1, "c")]

    # The table gets a key. Readers keep the old rows until its reload is complete.
    log.mark("reload-start")
    log.write("r", (1, "u"))
    cli.run("sinks", "resume", sink.name)
    sink.wait(log)
    assert sink.rows("public_log") == [(1, "c")]

    log.write("r", (2, "c"))
    log.mark("reload-end")
    log.write("u", (2, "later"))
    status = sink.wait(log)
    assert (sink.rows("public_log"), status["warning"]) == ([(1, "u"), (2, "later")], None)


def test_table_that_gets_a_key_in_the_database_catches_up(lake, cli, database):
    database.sql("CREATE TABLE log (id int, name text); ALTER TABLE log REPLICA IDENTITY FULL")
    database.sql("INSERT INTO log VALUES (1, 'a'), (2, 'b')")
    database.capture("public.log")
    database.sql("UPDATE log SET name = 'c' WHERE id = 1")
    database.sql("ALTER TABLE log ADD PRIMARY KEY (id)")
    database.sql("DELETE FROM log WHERE id = 2")
    database.catch_up()

    directory = lake.broker.work / database.name
    lake.cleanup.callback(lake.service.request, "DELETE", f"/v1/sinks/{database.name}_lake")
    cli.run("sinks", "create", f"{database.name}_lake", "--capture", database.name, "--delta", directory, "--wait")
    table = Delta(lake)
    table.location = str(directory / "public_log")
    assert table.select("id", "name") == [(1, "c")]
