"""The lag of groups whose next records have been deleted, wherever it is shown."""

import pytest

from system.harness.web import get, request


def topic_with_offset_10(stack):
    """Returns a topic, in which the group of the same name has committed the offset 10."""
    topic = stack.broker.topic()
    stack.broker.produce(topic, range(300))
    stack.cli.run("groups", "reset", topic, "--topic", topic, "--to", 10, "--execute")
    return topic


def counts(rows, group):
    return [(row["lag"], row["skipped"]) for row in rows if row["group"] == group]


@pytest.mark.brokers("standalone", "cluster")
@pytest.mark.parametrize(("log_start", "lag", "skipped"), [(250, 50, 240), (300, 0, 290), (10, 290, 0)])
def test_deleted_records_are_skipped_instead_of_lag(stack, log_start, lag, skipped):
    broker, cli = stack.broker, stack.cli
    group = topic_with_offset_10(stack)
    broker.delete_records(group, log_start)

    for words in (["groups", "lag"], ["groups", "describe", group], ["top", "--by", "group", "--once"]):
        assert counts(cli.rows(*words), group) == [(lag, skipped)], words
    checked = cli.text("check", "lag", group, status=1 if skipped else 0)
    assert f"lag={lag}" in checked and (f"skips {skipped} records" in checked) == bool(skipped), checked

    described = request("GET", f"{stack.api}/v1/groups/{group}").ok()
    for found in (described, *described["offsets"]):
        assert (found["lag"], found["skipped"]) == (lag, skipped)
    if stack.console:
        page = get(f"{stack.console}/group?name={group}")
        assert f"Total lag</dt><dd>{lag}</dd>" in page and f"unread)</dt><dd>{skipped}</dd>" in page

    def metrics():
        names = ("consumer_lag_records", "consumer_skipped_records")
        return [sum(node.metric(name, group=group) for node in broker.running()) for name in names]

    broker.wait("the metrics have the lag", lambda: metrics() == [lag, skipped])


def test_share_group_reports_its_skipped_records(stack):
    cli, group = stack.cli, stack.broker.topic()
    cli.run("configs", "set", "--group", group, "share.auto.offset.reset=earliest")
    stack.broker.produce(group, range(10))
    cli.run("consume", group, "--share-group", group, "--follow", "-n", 10)
    stack.broker.produce(group, range(290))
    stack.broker.delete_records(group, 250)
    for words in (["groups", "lag"], ["groups", "describe", group], ["groups", "describe", "--all-groups"]):
        assert counts(cli.rows(*words), group) == [(50, 240)], words
