"""The permissions of jobs and of their callers."""

import pytest
from confluent_kafka import KafkaException

from system.analytics.jobs import UNDECODABLE, orders
from system.harness import web
from system.harness.deployment import unique
from system.harness.services import GRANTS, ServicesProcess
from system.harness.waiting import wait_until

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
    request("POST", "/v1/indexes", jobs.index_spec(topic, credentials_secret="any"), owner).rejected(
        40301, "Alter on the cluster"
    )
    request(
        "POST", "/v1/indexes", jobs.index_spec(topic, on_error="dead-letter", dead_letter_topic="dead"), owner
    ).rejected(40301, "on topic dead")
    request(
        "POST", "/v1/cdc", {"name": "c", "cdc": {"postgres": "postgres://u@127.0.0.1:1/d", "tables": ["s.t"]}}, owner
    ).rejected(40301, "Alter on the cluster")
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
    service.request(
        "POST", "/v1/sinks", jobs.sink_spec(broker.topic(), credentials_secret="loader"), service.root
    ).rejected(40301, "the job's user needs Read")
    name = jobs.create(
        jobs.sink_spec(topic, credentials_secret="loader", on_error="dead-letter", dead_letter_topic=dead), service.root
    )
    assert jobs.assert_delivered(name, range(3), user=service.root)["records_rejected"] == 1


def test_grant_for_a_dead_letter_topic_fences_no_job_of_another(broker, cli, jobs):
    broker.produce(topic := broker.topic(), [*orders(3), UNDECODABLE])
    users, prefix = [], unique("dead")
    for dead in (prefix, f"{prefix}-other"):
        users.append(
            new_reader(
                broker, topic, "cluster=alter", f"topic:{dead}=all", f"transactional-id:tailwater-dlq-{dead}-/*=write"
            )
        )
        name = jobs.create(jobs.sink_spec(topic, on_error="dead-letter", dead_letter_topic=dead), users[-1])
        assert jobs.assert_delivered(name, range(3), user=users[-1])["records_rejected"] == 1
    (victim,) = [it for it in cli.text("transactions", "list").split() if f"{prefix}-other" in it]
    user, password = users[0].split(":")
    login = {
        "bootstrap.servers": broker.sasl_bootstrap,
        "security.protocol": "SASL_PLAINTEXT",
        "sasl.mechanism": "SCRAM-SHA-256",
        "sasl.username": user,
        "sasl.password": password,
    }
    with pytest.raises(KafkaException, match="TRANSACTIONAL_ID_AUTHORIZATION_FAILED"):
        broker.producer({"transactional.id": victim, **login}).init_transactions(60)


def test_views_and_transforms_have_only_their_owners_permissions(broker, service, cli, views, transforms):
    broker.produce(topic := broker.topic(), orders(3))
    owner, reader = (
        new_reader(
            broker,
            topic,
            "topic:mine=all",
            "topic:_tailwater-state-mine..*=all",
            "transactional-id:_tailwater-state-mine..*=write",
        ),
        new_reader(broker, "mine"),
    )
    sql = f"SELECT id, count(*) FROM {topic} GROUP BY id"
    views.post(sql=sql, user=reader).rejected(40301)
    transforms.post(topic=topic, jq=".", user=owner).rejected(40301, "Write on topic")
    transforms.post(name="mine..too", topic=topic, jq=".", user=owner).rejected(40002, "'..'")
    transforms.post(name="mine-too", topic=topic, jq=".", outputs=["mine"], user=owner).rejected(
        40301, "prefix _tailwater-state-"
    )
    views.caught_up(views.create(name="mine", sql=sql, user=owner))
    assert views.request("GET", "/mine/lookup?key=1", user=reader).ok()["rows"] == [{"id": 1, "count": 1}]
    views.request("GET", "/mine/lookup?key=1", user=new_reader(broker, topic)).rejected(40301)
    views.request("GET", "/mine/flink", user=reader).rejected(40301)
    assert [len(service.request("GET", "/v1/lineage/mine", user=it).ok()) for it in (owner, reader)] == [2, 0]
    cli.run("acls", "deny", owner.split(":")[0], "read", f"topic:{topic}")
    views.wait_for_state("mine", "retrying", "TOPIC_AUTHORIZATION_FAILED")


def test_tasks_of_a_transform_need_no_further_permissions(broker, transforms):
    broker.produce(topic := broker.topic(), orders(3))
    owner = new_reader(broker, topic, "topic:*=all", "transactional-id:*=write")
    name = transforms.create(topic=topic, jq=".", tasks=2, user=owner)
    assert transforms.caught_up(name)["records_written"] == 3


@pytest.mark.slow
@pytest.mark.parametrize("lost", ["password", "write"])
def test_service_is_not_ready_without_working_credentials(broker, cleanup, tmp_path, lost):
    config = broker.properties(broker.user(name := unique("analytics"), *GRANTS["analytics"]))
    own = ServicesProcess(
        broker, ["analytics"], "--analytics-client-config", config, "--analytics-dir", tmp_path
    ).start()
    cleanup.callback(own.kill)
    broker.cli.run(
        *(
            ["users", "remove", name, "-y"]
            if lost == "password"
            else ["acls", "deny", name, lost, "topic:_tailwater_jobs"]
        )
    )
    wait_until(
        "it is not ready",
        lambda: "--analytics-client-config" in str(web.request("GET", own.urls["analytics"] + "/ready").body),
        30,
    )
