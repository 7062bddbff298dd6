"""Idle transforms and views, which give up their processes until they are needed."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from system.analytics.processors import Processors, worker_pids
from system.analytics.service import AnalyticsService
from system.harness.waiting import wait_until

SUSPEND_SOON = "--analytics-suspend-after=1s"
on_one_broker = pytest.mark.brokers("standalone", "kafka")


@pytest.fixture(scope="module")
def service(new_service):
    return new_service(SUSPEND_SOON).start()


def wait_until_suspended(service):
    wait_until("no job has a worker", lambda: not worker_pids(service, "tailwater-job"))


@on_one_broker
def test_record_resumes_a_chain_of_jobs_exactly_once(broker, service, transforms, views):
    broker.produce(topic := broker.topic(), [{"n": 0}])
    transforms.caught_up(copy := transforms.create(topic=topic, jq="."))
    views.caught_up(total := views.create(sql=f"SELECT count(*), sum(n) FROM {copy}"))

    for number in (1, 2):
        wait_until_suspended(service)
        broker.produce(topic, [{"n": number}])
        assert [json.loads(value)["n"] for value in transforms.values(copy)] == list(range(number + 1))
        assert views.rows(total) == [[number + 1, sum(range(number + 1))]]


@on_one_broker
def test_lookups_wait_for_a_suspended_view(broker, service, views):
    broker.produce(topic := broker.topic(), [{"item": "lamp"}])
    views.caught_up(name := views.create(sql=f"SELECT item, count(*) FROM {topic} GROUP BY item"))
    wait_until_suspended(service)

    with ThreadPoolExecutor(8) as pool:
        responses = pool.map(lambda _: views.request("GET", f"/{name}/lookup?key=lamp").ok(), range(8))
    assert [response["rows"] for response in responses] == [[{"item": "lamp", "count": 1}]] * 8


@on_one_broker
def test_retention_during_a_suspension_causes_no_warning(broker, service, transforms):
    broker.produce(topic := broker.topic(), [{"n": 1}])
    transforms.caught_up(name := transforms.create(topic=topic, jq="."))
    wait_until_suspended(service)
    committed_ms = transforms.caught_up(name)["last_commit_ms"]

    # The job notes the removal in its checkpoint, so not even a restart makes it doubt its position.
    broker.delete_records(topic, 1)
    transforms.wait(name, lambda status: status["last_commit_ms"] > committed_ms)
    service.restart()
    broker.produce(topic, [{"n": 2}])
    status = transforms.caught_up(name)
    assert (status["records_written"], status["warning"], status.get("loss")) == (2, None, None)


@on_one_broker
def test_suspended_job_notices_changes_of_its_topics_and_settings(broker, service, cli, transforms):
    broker.produce(topic := broker.topic(), [{"n": 1}])
    transforms.caught_up(name := transforms.create(topic=topic, jq="."))

    wait_until_suspended(service)
    cli.run("transforms", "alter", name, "--jq", ".value.n += 10")
    transforms.caught_up(name)

    wait_until_suspended(service)
    cli.run("topics", "alter", topic, "--partitions", "2")
    broker.produce(topic, [{"n": 2}], partition=1)
    assert [json.loads(value)["n"] for value in transforms.values(name)] == [1, 12]

    wait_until_suspended(service)
    broker.delete_topic(name)
    transforms.wait_for_state(name, "retrying", "does not exist")


def test_any_leader_resumes_a_job_also_after_a_failover(cluster, cleanup):
    service = AnalyticsService(cluster.start(), SUSPEND_SOON).start()
    transforms = Processors("transform", service, cleanup)
    cluster.create_topic("numbers", 3)
    transforms.caught_up(name := transforms.create(topic="numbers", jq="."))

    for partition in (0, 2):
        wait_until_suspended(service)
        if partition == 2:
            next(iter(cluster.nodes.values())).kill()
        cluster.produce("numbers", [{"n": partition}], partition=partition)
        transforms.caught_up(name)
    assert transforms.wait(name, bool)["records_written"] == 2
