"""The permissions of jobs and of their callers."""

import pytest

from system.analytics.jobs import UNDECODABLE, orders
from system.harness.deployment import unique

pytestmark = pytest.mark.brokers("standalone", "kafka")


@pytest.fixture(scope="module")
def broker(unstarted_broker):
    return unstarted_broker.enable_acls().start()


def new_reader(broker, topic, *grants):
    return broker.user(unique("user"), f"topic:{topic}=read,describe-configs", *grants)


def test_job_runs_with_its_owners_permissions(broker, service, cli, jobs):
    topic = broker.topic()
    owner = new_reader(broker, topic, "cluster=alter")
    user, password = owner.split(":")
    broker.produce(topic, orders(3))
    name = jobs.create(jobs.sink_spec(topic), owner)
    jobs.assert_delivered(name, range(3), user=owner)
    cli.run("acls", "deny", user, "read", f"topic:{topic}")
    job = service.wait_for_state("sinks", name, "retrying", "TOPIC_AUTHORIZATION_FAILED", user=service.root)
    assert job["owner"] == f"User:{user}"
    assert not [record for record in broker.consume("_tailwater_jobs") if password.encode() in (record.value() or b"")]


def test_callers_see_and_change_only_what_they_may(broker, service, jobs):
    topic, request = broker.topic(), service.request
    owner, reader, stranger = new_reader(broker, topic), new_reader(broker, topic), new_reader(broker, "other")
    path = f"/v1/indexes/{jobs.create(jobs.index_spec(topic), owner)}"
    request("GET", path).rejected(40101)
    request("GET", path, user=stranger).rejected(40401)
    assert request("GET", "/v1/indexes", user=stranger).ok() == []
    request("POST", "/v1/indexes", jobs.index_spec(topic), stranger).rejected(40301, "Read on topic")
    request("POST", "/v1/sinks", jobs.sink_spec(topic), owner).rejected(40301, "Alter on the cluster")
    request("POST", "/v1/indexes", jobs.index_spec(topic, credentials_secret="any"), owner).rejected(40301, "Alter on the cluster")
    request("POST", "/v1/indexes", jobs.index_spec(topic, on_error="dead-letter", dead_letter_topic="dead"), owner).rejected(40301, "on topic dead")
    request("GET", path, user=reader).ok()
    request("DELETE", path, user=reader).rejected(40301, "its owner")
    request("POST", f"{path}/pause", user=owner).ok()
    for _ in range(7):
        jobs.create(jobs.index_spec(topic), owner)
    request("POST", "/v1/indexes", jobs.index_spec(topic), owner).rejected(40901, "at most 8 jobs")


def test_job_can_log_in_with_a_secret(broker, service, jobs):
    topic, dead = broker.topic(), unique("dead")
    broker.produce(topic, [*orders(3), UNDECODABLE])
    user = new_reader(broker, topic, f"topic:{dead}=read,write", f"transactional-id:tailwater-dlq-{dead}-*=write")
    broker.properties(user, service.secrets / "loader")
    service.request("POST", "/v1/sinks", jobs.sink_spec(broker.topic(), credentials_secret="loader"), service.root).rejected(40301, "the job's user needs Read")
    name = jobs.create(jobs.sink_spec(topic, credentials_secret="loader", on_error="dead-letter", dead_letter_topic=dead), service.root)
    assert jobs.assert_delivered(name, range(3), user=service.root)["records_rejected"] == 1
