"""The console's queries, jobs and search, in Chromium and over plain HTTP."""

import json
import re

import pytest

from system.analytics.console import Console, query, sign_in
from system.harness.browser import Browser
from system.harness.ports import wait_for_port
from system.harness.services import ServicesProcess
from system.harness.visitor import MARKUP, field
from system.harness.web import authority

pytestmark = pytest.mark.brokers("standalone", "kafka")


@pytest.fixture(scope="module")
def broker(unstarted_broker):
    return unstarted_broker.enable_acls().start()


@pytest.fixture(scope="module")
def service(new_service):
    return new_service("--console-messages").start()


@pytest.fixture(scope="module", autouse=True)
def orders(broker):
    broker.produce(
        broker.topic(name="orders"),
        [{"customer": "alice", "item": MARKUP, "price": 10}, {"customer": "bob", "item": "lamp", "price": 250}],
    )


@pytest.fixture(scope="module")
def visitor(service):
    return sign_in(service, service.root)


@pytest.fixture(scope="module")
def console(service, visitor):
    with Browser() as browser:
        yield Console(service, visitor, browser)


@pytest.fixture
def start_console(broker, service, cleanup):
    """A function that starts another console with flags for the shared analytics service, and signs in to it."""

    def start(*flags):
        other = ServicesProcess(
            broker, ["console"], "--console-messages", "--services-analytics-url", service.url, *flags
        )
        cleanup.callback(other.kill)
        wait_for_port(other.start().process, authority(other.urls["console"]))
        return sign_in(other, service.root)

    return start


def test_query_shows_rows_as_text_and_errors_with_their_position(console):
    assert "orders" in console.visit("/query")
    console.browser.submit("#query", sql="SELECT * FROM orders")
    console.expect("query", MARKUP)
    console.browser.submit("#query", sql="SELECT item,\nprize FROM orders")
    console.expect("query-error", "prize FROM orders\n^")


def test_query_result_is_exported(visitor):
    form = {"csrf": field(visitor.get("/topics"), "csrf"), "sql": "SELECT customer, price FROM orders", "export": "csv"}
    assert visitor.get("/query", 200, form) == "customer,price\nalice,10\nbob,250\n"


def test_query_result_is_limited(broker, visitor):
    topic = broker.topic()
    broker.produce(topic, ({"n": n} for n in range(1001)))
    assert "cut off after 1,000 rows" in query(visitor, f"SELECT n FROM {topic}")
    assert re.search(
        r"cut off after 2\d\d rows", query(visitor, f"SELECT repeat('<', 2001) AS s FROM {topic} LIMIT 300")
    )


def test_index_is_created_and_searched(service, console):
    console.visit("/indexes")
    console.change("create-job", "Created index words.", name="words", topic="orders", fields="customer, item")
    service.wait_until_caught_up("indexes", "words", user=service.root)
    console.expect("indexes", "words")
    console.visit("/messages?topic=orders")
    console.browser.submit("form.controls", match="index", filter="customer:alice", partition="0")
    console.expect("search", "1 message of 1 found")
    assert MARKUP in console.browser.text(".record")


def test_sink_is_created_repaired_paused_and_deleted(broker, service, console):
    topic = broker.topic()
    broker.produce(topic, [{"n": 1}, {"n": 2}, {"n": 3}, MARKUP])
    console.visit("/sinks")
    console.change(
        "create-job",
        "Created sink lake.",
        name="lake",
        topic=topic,
        format="delta",
        location=f"{broker.work}/lake",
        commit_interval_ms="100",
    )
    service.wait_for_state("sinks", "lake", "failed", user=service.root)
    console.visit("/sink?name=lake")
    console.expect("sink", "offset 3")
    console.change("set-job-policy", "Set the error policy", on_error="skip")
    service.wait_until_caught_up("sinks", "lake", user=service.root)
    console.change("pause-job", "Paused sink lake.")
    console.change("resume-job", "Resumed sink lake.", deleted="fail")
    console.change("delete-job", "Deleted sink lake.")
    assert "There are no sinks" in console.browser.text()


def test_requests_run_as_the_user_and_need_a_csrf_token(broker, service, visitor):
    stranger = sign_in(service, broker.user("stranger"))
    assert "lamp" not in query(stranger, "SELECT * FROM orders")
    stranger.change("create-job?kind=index", 403, name="stolen", topic="orders")
    assert "lamp" not in visitor.get("/query?sql=SELECT+*+FROM+orders")
    visitor.get("/query", 403, {"sql": "SELECT 1"})


def test_views_transforms_lineage_and_charts(console, visitor):
    assert "done" in query(
        visitor, "CREATE MATERIALIZED VIEW spent AS SELECT customer, sum(price) FROM orders GROUP BY 1"
    )
    console.visit("/transforms")
    console.change("create-job", "Created", name="copy", topic="spent", outputs="copied", jq=".")
    console.visit("/pipelines")
    console.change(
        "create-job", "Created", name="piped", source="topics: [copied]", steps="[jq: .]", output="topic: piped"
    )
    console.visit("/cdc")
    console.expect("cdc", "There are no captures")
    console.visit("/view?name=spent")
    console.expect("view", "Watermark")
    # A rate needs two samples, which the page takes when it refreshes.
    console.browser.wait_for("Rejected 0/s")
    assert "Messages" in console.browser.text("figcaption")
    console.visit("/lineage?topic=spent")
    console.expect("lineage", "copied")
    console.visit(
        "/query?sql=SELECT to_timestamp(n * 3600), n - 5 AS rising, 10 * sin(n) AS wave FROM generate_series(1, 20) n"
    )
    console.browser.click("#query .primary")
    console.expect("chart", "Chart")


def test_connector_is_created_from_its_class_and_shows_its_error(broker, service, console):
    broker.produce(topic := broker.topic(), [{"n": 1}, {"n": 2}, {"n": 3}, MARKUP])
    console.visit("/connector-class?name=tailwater.DeltaSink")
    console.change(
        "create-connector",
        "Created connector delta.",
        name="delta",
        config=json.dumps({"topics": topic, "location": f"{broker.work}/delta"}),
    )
    console.expect("connectors", "Available classes")
    console.visit("/connector-class?name=tailwater.DeltaSink")
    console.expect("connector-class", "location")
    service.wait_for_state("sinks", "delta", "failed", user=service.root)
    console.visit("/connector?name=delta")
    console.expect("connector", "offset 3")
    console.change("delete-connector", "Deleted connector delta.")


def test_read_only_console_runs_only_queries(start_console):
    visitor = start_console("--console-read-only")
    assert "lamp" in query(visitor, "-- All orders\r\nSELECT * FROM orders")
    for sql in ("CREATE MATERIALIZED VIEW kept AS SELECT * FROM orders", "/* SELECT */ DROP MATERIALIZED VIEW spent"):
        assert "read-only" in query(visitor, sql, 403)
        visitor.get("/query", 403, {"csrf": field(visitor.get("/topics"), "csrf"), "sql": sql, "export": "csv"})
    visitor.get("/view?name=kept", 404)


def test_console_with_masks_hides_the_errors_of_jobs(broker, service, visitor, start_console):
    broker.produce(topic := broker.topic(), [{"n": 1}, {"n": 2}, {"n": 3}, "confidential"])
    visitor.change("create-job?kind=sink", name="quoting", topic=topic, format="parquet", location=f"{broker.work}/q")
    service.wait_for_state("sinks", "quoting", "failed", user=service.root)
    assert "offset 3" in visitor.get("/sink?name=quoting")
    page = start_console("--console-mask", "other:n").get("/sink?name=quoting")
    assert "offset 3" not in page and "may quote a field" in page


def test_confirmation_spares_a_job_that_was_created_again(broker, start_console):
    def plan(form, **fields):
        csrf = field(visitor.get("/brokers"), "csrf")
        page = visitor.get(f"/changes/{form}", 200, {"csrf": csrf, "kind": "sink", "name": "reborn", **fields})
        return {"csrf": csrf, "id": field(page, "id")}

    def create(directory):
        settings = {"topic": "orders", "format": "parquet", "location": f"{broker.work}/{directory}"}
        visitor.get("/confirm", 303, plan("create-job", **settings))

    visitor = start_console()
    create("first")
    outdated = plan("delete-job")
    visitor.get("/confirm", 303, plan("delete-job"))
    create("second")
    assert "created again" in visitor.get("/confirm", 409, outdated)
    visitor.get("/confirm", 303, plan("delete-job"))
