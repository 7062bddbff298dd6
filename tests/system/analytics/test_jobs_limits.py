"""The owners of jobs share the cluster's limits."""

import pytest

from system.harness.deployment import unique


@pytest.fixture(scope="module")
def broker(unstarted_broker):
    return unstarted_broker.enable_acls().start()


@pytest.mark.slow
@pytest.mark.brokers("standalone", "cluster")
def test_users_with_many_indexes_block_nobody_and_can_be_cleaned_up(broker, service, cli, jobs):
    def create(user):
        return service.request("POST", "/v1/indexes", jobs.index_spec(topic), user)

    def is_saturated():
        statuses = [job["status"] for job in service.request("GET", "/v1/indexes", user=service.root).ok()]
        has_settled = all(status["state"] == "running" or status["error"] for status in statuses)
        return has_settled and any("number of running indexes" in (status["error"] or "") for status in statuses)

    def check_admission():
        broker.wait("the hoarders' shares are used up", is_saturated)
        for user in (broker.user(unique("newcomer"), grant), service.root):
            service.wait_for_state("indexes", create(user).ok(201)["spec"]["name"], "running", user=user)

    topic = broker.topic()
    grant = f"topic:{topic}=read,describe-configs"
    hoarders = [broker.user(f"hoarder{number}", grant) for number in range(4)]
    for user in hoarders:
        for _ in range(8):
            create(user).ok(201)
    check_admission()

    cli.run("users", "remove", "hoarder2", "-y")
    service.restart()
    check_admission()

    listed = cli.rows(
        "indexes", "list", "--analytics-url", service.urls["analytics"], "-F", broker.properties(service.root)
    )
    left_behind = [job["name"] for job in listed if job["owner"] == "User:hoarder2"]
    assert len(left_behind) == 8
    for name in left_behind:
        assert service.request("DELETE", f"/v1/indexes/{name}", user=service.root).status < 300


@pytest.mark.slow
def test_change_that_makes_a_job_larger_needs_room(broker, start_service, cleanup, jobs):
    def create(user, fields):
        spec = jobs.index_spec(topic, index={"fields": fields})
        cleanup.callback(small.request, "DELETE", f"/v1/indexes/{spec['name']}", user=small.root)
        return small.request("POST", "/v1/indexes", spec, user)

    def alter(fields):
        spec = jobs.index_spec(topic, name=name, index={"fields": fields})
        return small.request("PUT", f"/v1/indexes/{name}", spec, owner)

    small, topic = start_service("--services-memory=128MiB"), broker.topic()
    grant = f"topic:{topic}=read,describe-configs"
    owner, newcomer, *others = [broker.user(unique("user"), grant) for _ in range(10)]
    large = [f"field{number}".ljust(500, "x") for number in range(62)]
    name = create(owner, ["first", "second"]).ok(201)["spec"]["name"]
    for user in [owner, *others]:
        for _ in range(7):
            create(user, large)

    rejection = alter(large)
    assert rejection.status == 409 and b"bytes for jobs" in rejection.body
    alter(["first"]).ok()
    small.request("POST", f"/v1/indexes/{name}/pause", user=owner).ok()
    create(newcomer, []).ok(201)
    create(small.root, large).ok(201)
