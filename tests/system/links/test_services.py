"""The schema registry and jobs move between clusters with their topics."""

import json

import pytest

from system.analytics.conftest import lakehouse  # noqa: F401
from system.analytics.jobs import orders
from system.analytics.lake import Delta, Lake, Parquet
from system.analytics.processors import Processors
from system.analytics.service import AnalyticsService
from system.harness.services import ServicesProcess
from system.harness.web import request
from system.links.commands import links, mirror

pytestmark = pytest.mark.slow


def test_registry_continues_its_ids_after_each_switchover(east, west):
    urls = {side: ServicesProcess(side, ["registry"]).start().urls["registry"] for side in (east, west)}

    def register(side, size):
        return request(
            "POST",
            f"{urls[side]}/subjects/s{size}/versions",
            {"schema": json.dumps({"type": "fixed", "name": "f", "size": size})},
        )

    assert register(east, 1).ok()["id"] == 1
    mirror(west, east)
    for number, (active, standby) in enumerate([(west, east), (east, west)], 2):
        links(active, "switchover")
        register(standby, 100).rejected(42205, "read-only")
        assert register(active, number).ok()["id"] == number
        standby.wait(
            "the schema is mirrored", lambda: request("GET", f"{urls[standby]}/schemas/ids/{number}").status == 200
        )


def test_sink_continues_its_table_through_a_switchover_and_a_failover(east, west, new, cleanup):
    north, topic = new("north").start(), east.topic()
    lakes = {side: Lake(AnalyticsService(side).start(), None, cleanup) for side in (east, west, north)}
    tables = [Delta(lakes[east]), Parquet(lakes[east])]

    def append(side, *bounds):
        side.produce(topic, orders(*bounds))
        for table in lakes[side].caught_up(lakes[side].create(topic, tables)):
            assert sorted(table.column("id")) == list(range(bounds[1]))
        lakes[side].delete(tables)

    append(east, 0, 10)
    mirror(west, east)
    links(west, "switchover")
    append(west, 10, 20)
    mirror(north, west)
    north.wait("the records are mirrored", lambda: len(north.consume(topic)) == 20)
    north.node.stop()
    # The tables get ahead of the mirror, which then reuses these offsets.
    append(west, 20, 25)
    with west.node.paused():
        links(north.start(), "failover")
    lakes[north].service.wait_until_ready()
    append(north, 25, 40)
    append(north, 40, 50)


def test_sink_that_runs_during_a_failover_repeats_nothing(east, west, cleanup):
    topic, lake = east.topic(), Lake(AnalyticsService(west).start(), None, cleanup)
    east.produce(topic, orders(10))
    mirror(west, east)
    west.wait("the records are mirrored", lambda: len(west.consume(topic)) == 10)
    tables = lake.caught_up(lake.create(topic, [Delta(lake)]))
    links(west, "failover")
    west.produce(topic, orders(10, 20))
    lake.delete(lake.caught_up(tables))
    assert lake.caught_up(lake.create(topic, tables))[0].column("id") == list(range(20))


@pytest.mark.parametrize("committed", [0, 5])
def test_failover_fences_other_sinks_until_the_topic_returns(new, lakehouse, cleanup, committed):  # noqa: F811
    east, west, north = sides = [new(name) for name in ("east", "west", "north")]
    for side in sides:
        side.environment.update(lakehouse.client_environment())
    lakes = {side: Lake(AnalyticsService(side.start()).start(), lakehouse, cleanup) for side in sides}
    topic, tables = east.topic(), lakes[east].formats()

    def assert_continues(side, count):
        for table in lakes[side].caught_up(lakes[side].create(topic, tables)):
            assert sorted(table.column("id")) == list(range(count))

    def assert_fenced(side):
        for table in tables:
            lakes[side].service.wait_for_state("sinks", table.name, "failed", "has taken over the table", seconds=30)
        lakes[side].delete(tables)

    def control(operation):
        for table in tables:
            lakes[east].service.request("POST", f"/v1/sinks/{table.name}/{operation}").ok()

    east.produce(topic, orders(committed))
    lakes[east].caught_up(lakes[east].create(topic, tables))
    control("pause")
    east.produce(topic, orders(committed, 10))
    for side in (west, north):
        mirror(side, east)
        side.wait("the records are mirrored", lambda: len(side.consume(topic)) == 10)
        links(side, "failover")
    assert_continues(west, 10)
    control("resume")
    assert_fenced(east)
    lakes[north].create(topic, tables)
    assert_fenced(north)

    east.cli.run("topics", "delete", topic, "-y")
    mirror(east, west)
    east.wait("the records are mirrored", lambda: len(east.consume(topic)) == 10)
    links(east, "failover")
    east.produce(topic, orders(10, 20))
    assert_continues(east, 20)
    # These sinks have kept their tables open.
    west.produce(topic, orders(10, 15))
    assert_fenced(west)
    assert [len(table.rows()) for table in tables] == [20] * 3


def test_one_way_switchover_fences_the_sink_of_a_source_that_takes_writes(east, west, cleanup):
    old, moved = (Lake(AnalyticsService(side).start(), None, cleanup) for side in (east, west))
    east.produce(topic := east.topic(), orders(5))
    [table] = old.caught_up(old.create(topic, [Delta(old)]))
    mirror(west, east)
    links(west, "switchover", "--one-way", "--quiet", "100ms")
    east.produce(topic, orders(5, 7))
    old.caught_up([table])
    west.produce(topic, orders(7, 10))
    assert sorted(moved.caught_up(moved.create(topic, [table]))[0].column("id")) == list(range(10))
    east.produce(topic, orders(10, 20))
    old.service.wait_for_state("sinks", table.name, "failed", "has taken over the table", seconds=30)


def test_job_starts_over_on_a_moved_topic_only_on_request(east, west, cleanup):
    def assert_needs_consent(jobs, **settings):
        jobs.post(**settings).rejected(40002, "--start-over")
        jobs.create(**settings, start_over=True)

    east.produce(topic := east.topic(), orders(3))
    mirror(west, east)
    for side in (west, east):
        links(side, "switchover")
        service = AnalyticsService(side).start()
        transforms, pipelines, views = (
            Processors(kind, service, cleanup) for kind in ("transform", "pipeline", "view")
        )
        assert_needs_consent(transforms, topic=topic, jq=".")
        pipelines.post(source={"generator": {"value": "{}"}}, output={"topic": topic}).rejected(40002, "--start-over")
        assert_needs_consent(views, sql=f'SELECT count(*) FROM "{topic}"', start="latest")
        assert views.rows(views.create(sql=f'SELECT count(*) FROM "{topic}"')) == [[3]]
