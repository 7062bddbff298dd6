"""A confirmation applies to the object that it was shown for, and says how the form was understood."""

import html
import re
import time
from datetime import UTC, datetime

import pytest
from confluent_kafka import Consumer, TopicPartition

from system.harness.ports import free_address
from system.harness.visitor import Visitor, field
from system.harness.waiting import wait_until

pytestmark = pytest.mark.brokers("standalone", "kafka")


def review(visitor, kind, status=200, /, **fields):
    """Returns the confirmation, or the reason why there is none."""
    csrf = field(visitor.get("/brokers"), "csrf")
    return html.unescape(visitor.get(f"/changes/{kind}", status, {"csrf": csrf, **fields}))


def topic_id(site, name):
    return re.search(r"Topic ID <span[^>]*>([\w-]{22})<", site.open.get(f"/topic?name={name}"))[1]


def fill(site, name):
    site.create(name, 1)
    site.cli.run("produce", name, stdin=b"a\nb\nc\n")


def replace(site, name):
    site.cli.run("topics", "delete", name, "-y")
    site.open.shows(f"/topic?name={name}", "Not found")
    fill(site, name)


def committed(site, group):
    return [row["committed_offset"] for row in site.cli.rows("groups", "lag", group)]


def test_open_delete_dialog_spares_a_topic_that_was_created_again(site):
    fill(site, "reborn")
    site.visit("/topic?name=reborn")
    site.browser.click("[formaction*=delete-topic]")
    site.browser.wait_for("Delete topic reborn?", "#review")
    shown = site.browser.text("#review")

    replace(site, "reborn")
    site.browser.submit("#review form", challenge="reborn")
    site.browser.wait_for("created again", "#review")
    assert site.cli.text("consume", "reborn") == "a\nb\nc\n"
    assert re.search(r"Topic ID\s+([\w-]{22})", shown)[1] != topic_id(site, "reborn")


@pytest.mark.parametrize(
    ("kind", "fields"),
    [
        ("purge-topic", {}),
        ("add-partitions", {"total": 5}),
        ("set-config", {"key": "retention.bytes", "value": 1}),
        ("reset-config", {"key": "retention.ms"}),
        ("reset-offsets", {"group": "billing", "to": "latest"}),
    ],
)
def test_change_is_bound_to_the_topic_id(site, kind, fields):
    name = f"bound-{kind}"
    fill(site, name)
    page = review(site.open, kind, topic=name, **fields)
    replace(site, name)
    confirmed = {"csrf": field(page, "csrf"), "id": field(page, "id"), "challenge": name}
    assert "created again" in site.open.get("/confirm", 409, confirmed)

    assert topic_id(site, name) in review(site.open, kind, topic=name, **fields)
    assert [row["log_start_offset"] for row in site.cli.rows("topics", "describe", name)] == [0]
    assert site.cli.rows("topics", "describe", name, "--configs") == []


@pytest.mark.parametrize(("kind", "fields"), [("delete-group", {}), ("reset-offsets", {"to": "earliest"})])
def test_group_that_has_consumed_since_is_not_changed(site, kind, fields):
    name = f"moved-{kind}"
    fill(site, name)
    site.cli.run("groups", "reset", name, "--topic", name, "--to", 1, "-y")
    planned = site.open.plan(kind, group=name, **fields)
    site.cli.run("groups", "reset", name, "--to", "end", "-y")
    assert "have changed" in site.open.get("/confirm", 409, planned)
    assert committed(site, name) == [3]


@pytest.mark.brokers("standalone")
def test_site_and_subject_that_were_replaced_are_spared(site, own_console):
    def enroll():
        site.open.change("enroll-site", name="bergen", upstream=site.broker.sasl_bootstrap)

    enroll()
    planned = site.open.plan("revoke-site", name="bergen")
    site.open.change("revoke-site", name="bergen")
    enroll()
    assert "enrolled again" in site.open.get("/confirm", 409, planned)

    visitor = Visitor(own_console("--registry", free_address(), services="console,registry")[0])
    visitor.shows("/schemas", "There are no subjects")
    visitor.change("register-schema", subject="price", format="AVRO", schema='"int"')
    planned = visitor.plan("delete-schema", subject="price")
    visitor.change("register-schema", subject="price", format="AVRO", schema='"long"')
    assert "has changed" in visitor.get("/confirm", 409, planned)
    visitor.get("/schema?subject=price")


@pytest.mark.brokers("standalone")
def test_refusal_of_the_broker_is_shown(site):
    planned = site.open.plan("delete-topic", topic="__consumer_offsets")
    assert "deletion.protection" in site.open.get("/confirm", 400, {**planned, "challenge": "__consumer_offsets"})


def test_time_that_is_typed_into_the_reset_dialog_is_used(site):
    fill(site, "timed")
    later = datetime.fromtimestamp(time.time() + 3600, UTC)
    site.cli.run("groups", "reset", "timed", "--topic", "timed", "--to", 2, "-y")

    browser = site.browser
    site.visit("/group?name=timed")
    browser.click("[data-open=reset-offsets]")
    browser.evaluate("document.querySelector('[name=at]').focus()")
    for character in f"{later:%Y-%m-%dT%H:%M}":
        browser.call("Input.insertText", text=character)
    browser.submit("#reset-offsets form")
    browser.wait_for("2 → ", "#review")
    assert "2 → 3" in browser.text("#review") and f"{later:%Y-%m-%d %H:%M}:00.000 UTC" in browser.text("#review")
    browser.submit("#review form")
    browser.wait_for("Reset the offsets")
    assert committed(site, "timed") == [3]


def test_input_that_would_be_ignored_or_misread_is_rejected(site):
    for to, at, cause in (
        ("earliest", "-5m", "neither Time nor Offset"),
        ("latest", "7", "neither Time nor Offset"),
        ("time", "1760000000", "before 1974"),
        ("time", "2026-01-15T14:30[Nowhere/Land]", "is not a time"),
        ("offset", "-5", "negative"),
    ):
        assert cause in review(site.open, "reset-offsets", 400, group="billing", to=to, at=at)
    assert "nearest offset" in review(site.open, "reset-offsets", group="billing", to="offset", at=10**9)

    assert "neither Offset nor Time" in site.open.get("/messages?topic=orders&from=newest&at=-5m")
    assert "needs a subject" in review(site.open, "produce", 400, topic="orders", value="{}", **{"value-message": "M"})
    policy = {"kind": "sink", "name": "lake", "on_error": "skip", "dead_letter_topic": "dead"}
    assert "does not use" in review(site.open, "set-job-policy", 400, **policy)
    connector = {"name": "lake", "class": "One", "config": '{"connector.class": "Other"}'}
    assert "Remove one of them" in review(site.open, "create-connector", 400, **connector)


def test_command_line_says_how_it_has_understood_a_reset(site):
    reset = ["groups", "reset", "billing"]
    site.cli.run(*reset, "--to", "@2026-01-15T14:30[Asia/Tokyo]", says="at or after 2026-01-15T05:30:00Z")
    site.cli.run(*reset, "--to", 10**9, says="outside the log in 3 partitions")
    site.cli.run(*reset, "--to", "@1760000000", "-y", status=2, says="before 1974")
    site.cli.run(*reset, "--to-datetime", "20260115", "-y", status=2, says="before 1974")


def test_unknown_lag_is_not_zero(site):
    def total_on_page():
        return re.search("Total lag</dt><dd>(.*?)<", site.open.get("/group?name=stuck"))[1]

    def total_in_top():
        return [row["lag"] for row in site.cli.rows("top", "--once", "--by", "group") if row["group"] == "stuck"]

    consumer = Consumer({"bootstrap.servers": site.broker.bootstrap, "group.id": "stuck", "enable.auto.commit": False})
    try:
        # The group has its partitions, but has not committed yet.
        consumer.subscribe(["orders"])
        wait_until("the partitions are assigned", lambda: (consumer.poll(0.05), consumer.assignment())[1])
        assert total_on_page() == "–" and total_in_top() == [None]

        # It has caught up in only one of them.
        end = site.cli.rows("topics", "describe", "orders")[0]["log_end_offset"]
        consumer.commit(offsets=[TopicPartition("orders", 0, end)], asynchronous=False)
        assert total_on_page() == "–"
        assert "lag=U" in site.cli.text("check", "lag", "stuck", status=3)

        # Its offset is beyond the end of the log.
        consumer.commit(offsets=[TopicPartition("orders", 0, end + 1)], asynchronous=False)
        assert total_in_top() == [None] == [row["lag"] for row in site.cli.rows("groups", "lag", "stuck")]
    finally:
        consumer.close()
