"""What one user can learn about, and do to, the jobs of another."""

import hashlib
import json

import pytest
from confluent_kafka import KafkaException
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewPartitions, NewTopic

from system.analytics.indexes import ORDERS
from system.analytics.jobs import UNDECODABLE, orders
from system.analytics.pipelines import WebServer, written
from system.harness.cluster import Standalone
from system.harness.deployment import unique
from system.harness.ports import free_address

pytestmark = pytest.mark.brokers("standalone", "cluster")

WILDCARDS = ("topic:*=all", "group:*=all", "transactional-id:*=all")
DENIED = "AUTHORIZATION_FAILED"


@pytest.fixture(scope="module")
def broker(unstarted_broker):
    broker = unstarted_broker.enable_acls()
    if isinstance(broker, Standalone):
        return broker.start()

    for node in broker.add_voters("--cluster-secret-file", broker.secret_file()):
        broker.sasl_bootstrap = free_address()
        node.listeners = f"PLAINTEXT://{node.address},SASL_PLAINTEXT://{broker.sasl_bootstrap}"
        node.start()
    broker.wait_until_replicated()
    return broker


def new_user(broker, name, *grants):
    """Creates a user with a unique name, and returns NAME:PASSWORD once every node has the grants."""
    user = broker.user(unique(name), *grants)
    if not isinstance(broker, Standalone):
        everything = dict.fromkeys(("resource_type_filter", "pattern_type_filter", "operation", "permission_type"), 1)
        everything |= dict.fromkeys(("resource_name_filter", "principal_filter", "host_filter"))
        broker.wait(
            "all nodes have the same ACLs",
            lambda: len({str(node.call(29, 1, everything)["resources"]) for node in broker.running()}) == 1,
        )
    return user


def login(broker, user):
    """Returns librdkafka's settings for NAME:PASSWORD."""
    lines = broker.properties(user).read_text().splitlines()
    return {"bootstrap.servers": broker.sasl_bootstrap, "log_level": 0, **dict(line.split("=", 1) for line in lines)}


def own_topics(broker, job):
    """Returns a job's state topic, followed by its buffer if it has one."""

    def listed():
        return {tuple(sorted(topic["name"] for topic in node.metadata()["topics"])) for node in broker.running()}

    broker.wait("all nodes have the same topics", lambda: len(listed()) == 1)
    return [name for name in listed().pop() if name.startswith(f"_tailwater-state-{job}..")]


def assert_denied(futures):
    for future in futures.values():
        with pytest.raises(KafkaException, match=DENIED):
            future.result()


def test_broad_acls_reach_no_state_of_another_users_pipeline(broker, cli, pipelines, cleanup):
    topic, server = broker.topic(), WebServer(cleanup)
    name = pipelines.create(source={"topics": [topic]}, output={"webhook": {"url": server.url}})
    state, buffer = own_topics(broker, name)
    prefixes = ("topic:_*=all", "topic:_tailwater-state-*=all", "transactional-id:_tailwater-state-*=all")
    eve = new_user(broker, "eve", *WILDCARDS, *prefixes, "cluster=create,delete")
    cli.run("acls", "deny", eve.split(":")[0], "all", f"topic:{topic}")
    settings, flags = login(broker, eve), ("-b", broker.sasl_bootstrap, "-F", broker.properties(eve))
    admin = AdminClient(settings)
    assert "_tailwater_jobs" in admin.list_topics(timeout=60).topics

    for target in (state, buffer, "_tailwater_jobs"):
        cli.run("produce", target, *flags, stdin=b"forged\n", status=1, says=DENIED)
        cli.run("consume", target, *flags, status=1, says=DENIED)
        assert_denied(admin.delete_topics([target]))
        assert_denied(admin.create_partitions([NewPartitions(target, 2)]))
        change = ConfigEntry("retention.ms", "1", incremental_operation=AlterConfigOpType.SET)
        assert_denied(admin.incremental_alter_configs([ConfigResource("topic", target, incremental_configs=[change])]))
    assert_denied(admin.create_topics([NewTopic(it) for it in ("_tailwater_mqtt", ".schemas", f"{state}.other")]))
    with pytest.raises(KafkaException, match=DENIED):
        broker.producer({"transactional.id": state, **settings}).init_transactions(60)
    assert name not in str(list(admin.list_topics(timeout=60).topics))

    broker.produce(topic, ["honest"])
    written(pipelines, name, 1)
    assert server.accepted() == [b"honest"]


def test_wildcards_suffice_for_ones_own_jobs(broker, cli, service, jobs, views, transforms):
    owner, other = new_user(broker, "own.er", *WILDCARDS), new_user(broker, "other", *WILDCARDS)
    broker.produce(topic := broker.topic(), orders(3))
    view = views.create(sql=f"SELECT id, count(*) FROM {topic} GROUP BY id", user=owner)
    assert len(views.rows(view)) == 3

    transform = transforms.create(topic=topic, jq=".", user=owner)
    transforms.request("PUT", f"/{transform}", transforms.request("GET", f"/{transform}").ok()["spec"], owner).ok()
    assert len(transforms.values(transform)) == 3
    for user, status in ((owner, 0), (other, 1)):
        flags = ("-b", broker.sasl_bootstrap, "-F", broker.properties(user), "--analytics-url", service.url)
        cli.run("transforms", "logs", transform, *flags, status=status)
    transforms.request("DELETE", f"/{transform}", user=owner).ok(204)

    broker.produce(topic, [UNDECODABLE])
    index = jobs.create(jobs.index_spec(topic, on_error="dead-letter", dead_letter_topic=unique("dead")), owner)
    assert service.wait_until_caught_up("indexes", index, user=owner)["status"]["records_rejected"] == 1


def test_reserved_topics_are_internal(broker, cli, transforms):
    name = transforms.create(topic=(topic := broker.topic()), jq=".")
    [state] = own_topics(broker, name)
    request = {"topics": [{"name": it} for it in (topic, state)], "response_partition_limit": 10, "cursor": None}
    node = broker.running()[0]
    for response in (node.metadata(), node.call(75, 0, request)):
        is_internal = {it["name"]: it["is_internal"] for it in response["topics"]}
        assert is_internal[state] and not is_internal[topic]
    assert "_tailwater" not in cli.text("topics", "list")
    assert state in cli.text("topics", "list", "--internal")


@pytest.mark.brokers("standalone")
def test_reserved_topics_match_no_regular_expression(broker, transforms):
    transforms.create(topic=(topic := broker.topic()), jq=".")
    heartbeat = {
        "group_id": unique("group"),
        "member_id": "member",
        "rebalance_timeout_ms": 60_000,
        "subscribed_topic_regex": f"{topic}|_tailwater.*",
        "topic_partitions": [],
    }

    def assigned():
        response = broker.node.call(68, 1, heartbeat)
        heartbeat["member_epoch"] = max(response["member_epoch"], 0)
        return (response.get("assignment") or {}).get("topic_partitions")

    assert len(broker.wait("the member has partitions", assigned)) == 1


@pytest.mark.parametrize("offset", [0, 1])
def test_forged_position_leads_to_no_other_file(broker, pipelines, tmp_path, offset):
    (tmp_path / "app.log").write_text("public\n")
    (secret := tmp_path / "app.key").write_text("public, unlike hunter2\n")
    topic = broker.topic()
    name = pipelines.create(source={"file": {"path": f"{tmp_path}/app.log"}}, output={"topic": topic})
    written(pipelines, name, 1)
    pipelines.request("POST", f"/{name}/pause").ok()

    # Even a super user's record must not redirect the source.
    [state] = own_topics(broker, name)
    stored = json.loads([it for it in broker.consume(state) if it.key() == b"pipeline"][-1].value())
    [own] = stored["position"]
    entry = own["entry"] | {"name": secret.name, "inode": secret.stat().st_ino, "created_us": None}
    context = hashlib.sha256(secret.read_bytes()[:offset]).hexdigest()[:32]
    stored["position"].append(own | {"entry": entry, "offset": offset, "context": context})
    broker.produce(state, [("pipeline", stored)])

    pipelines.request("POST", f"/{name}/resume").ok()
    status = pipelines.wait(name, lambda status: status["state"] == "failed" or status["records_written"] > 1)
    assert [it.value() for it in broker.consume(topic)] == [b"public"]
    assert "leads to app.key" in status["error"]


@pytest.mark.parametrize("settings", [{"index": {"fields": ["none"]}}, {"index": {}}])
def test_another_users_index_is_never_chosen_silently(broker, service, indexes, settings):
    broker.produce(topic := broker.topic(), ORDERS)
    eve, carol = (new_user(broker, name, f"topic:{topic}=read,describe-configs") for name in ("eve", "carol"))
    service.request("POST", "/v1/indexes", {"name": (eves := f"{topic}-eve"), "topic": topic, **settings}, eve).ok(201)
    indexes.catch_up(eves)
    query = f"SELECT customer FROM search('{topic}', 'gift')"
    indexes.search(topic, "gift", user=carol).rejected(40401, f"{eves} of User:eve")
    assert eves in indexes.sql(query, carol).json["message"]
    indexes.sql(f"SELECT customer FROM search('{topic}', 'gift', 10, 'text', '{eves}')", carol).ok()

    indexes.create(topic)
    indexes.catch_up(topic)
    result = indexes.search(topic, "gift", user=carol).ok()
    assert (result["index"], result["total"]) == (topic, 1)
    assert "of the administrator User:root" in result["warnings"][0]
    assert indexes.sql(query, carol).ok()["rows"] == [["bob"]]

    indexes.control(topic, "pause")
    indexes.search(topic, "gift", user=carol).rejected(40401, "name the index")


def test_metrics_name_only_the_jobs_that_the_caller_may_see(broker, service, jobs):
    topics = broker.topic(), broker.topic()
    owners = [new_user(broker, "reader", f"topic:{topic}=read,describe-configs") for topic in topics]
    names = [jobs.create(jobs.index_spec(topic), owner) for topic, owner in zip(topics, owners)]
    prometheus = new_user(broker, "prometheus", "cluster=describe")

    def shown(user):
        response = service.request("GET", "/metrics", user=user)
        text = response.body.decode()
        assert response.status == 200 and "tailwater_analytics_requests_total{" in text and text.endswith("# EOF\n")
        return [name for name in names if name in text]

    broker.wait("both jobs have metrics", lambda: shown(prometheus) == names)
    assert [shown(user) for user in (*owners, new_user(broker, "stranger", "topic:other=read"))] == [
        names[:1],
        names[1:],
        [],
    ]


def test_errors_do_not_describe_hidden_jobs(broker, service, jobs, views, transforms):
    broker.produce(hidden := broker.topic(), orders(1))
    broker.produce(own := broker.topic(), orders(1))
    view, index = views.create(sql=f"SELECT id FROM {hidden}"), jobs.create(jobs.index_spec(hidden), service.root)
    eve = new_user(broker, "reader", f"topic:{own}=read,describe-configs")

    def errors(name):
        statement = {"sql": f"CREATE MATERIALIZED VIEW IF NOT EXISTS {name} AS SELECT id FROM {own}"}
        responses = [
            views.post(name, eve, sql=f"SELECT id FROM {own}"),
            transforms.post("mine", eve, topic=own, jq=".", outputs=[name]),
            service.request("POST", "/v1/query", statement, eve),
        ]
        return [(it.status, it.body.decode().replace(name, "NAME")) for it in responses]

    assert errors(view) == errors("unused")

    # Eve could create an index with any free name, so this one can only be refused.
    taken = {"name": index, "topic": own, "index": {}}
    service.request("POST", "/v1/indexes", taken, eve).rejected(40301, f"you may not create index {index}")
    service.request("POST", "/v1/indexes", taken, service.root).rejected(40901, "already exists")
