"""The owners of jobs share the cluster's limits."""

import subprocess

import pytest
from confluent_kafka.admin import NewPartitions

from system.harness.deployment import unique


@pytest.fixture(scope="module")
def broker(unstarted_broker):
    return unstarted_broker.enable_acls().start()


@pytest.fixture(scope="module")
def service(new_service):
    return new_service("--services-memory=128MiB").start()


@pytest.mark.slow
def test_index_that_fills_the_disk_stops_and_leaves_room_for_others(broker, service, jobs, cleanup):
    def has_stopped(job):
        broker.produce(topic, ["more"])
        return "bytes for indexes" in (job["status"]["error"] or "")

    (directory := service.directory / "indexes").mkdir(parents=True, exist_ok=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=16m", "tmpfs", directory], check=True)
    cleanup.callback(subprocess.run, ["umount", "--lazy", directory])
    broker.produce(topic := broker.topic(), ["first"])
    greedy, newcomer = (broker.user(unique("user"), f"topic:{topic}=read,describe-configs") for _ in range(2))
    name = jobs.create(jobs.index_spec(topic), greedy)
    job = service.wait_until_caught_up("indexes", name, user=greedy)

    # This file stands for the segments of a large index.
    (build,) = (directory / job["id"]).iterdir()
    (large := build / "large").write_bytes(bytes(10 << 20))
    service.wait_for_job("indexes", name, has_stopped, user=greedy, seconds=30)
    assert service.request("POST", "/v1/search", {"topic": topic, "query": "first"}, greedy).ok()["total"] == 1
    service.wait_until_caught_up("indexes", jobs.create(jobs.index_spec(topic), newcomer), user=newcomer)

    large.unlink()
    service.wait_until_caught_up("indexes", name, user=greedy)


@pytest.mark.slow
@pytest.mark.brokers("standalone", "cluster")
def test_users_with_many_indexes_block_nobody_and_can_be_cleaned_up(broker, service, cli, jobs):
    def check_all_index(word):
        """Adds the indexes of a newcomer and an administrator. There are then more indexes than writers."""
        for user in (broker.user(unique("newcomer"), grant), service.root):
            names.append(jobs.create(jobs.index_spec(topic), user))
        broker.produce(topic, [word])
        for name in names:
            service.wait_until_caught_up("indexes", name, user=service.root, seconds=60)
            search = {"topic": topic, "index": name, "query": word}
            assert service.request("POST", "/v1/search", search, service.root).ok()["total"] == 1

    topic = broker.topic()
    grant = f"topic:{topic}=read,describe-configs"
    hoarders = [broker.user(f"hoarder{number}", grant) for number in range(4)]
    names = [jobs.create(jobs.index_spec(topic), user) for user in hoarders for _ in range(8)]
    check_all_index("first")
    check_all_index("second")

    cli.run("users", "remove", "hoarder2", "-y")
    service.restart()
    del names[16:24]
    check_all_index("third")

    listed = cli.rows(
        "indexes", "list", "--analytics-url", service.urls["analytics"], "-F", broker.properties(service.root)
    )
    left_behind = [job["name"] for job in listed if job["owner"] == "User:hoarder2"]
    assert len(left_behind) == 8
    for name in left_behind:
        assert service.request("DELETE", f"/v1/indexes/{name}", user=service.root).status < 300


@pytest.mark.slow
def test_change_that_makes_a_job_larger_needs_room(broker, service, cleanup, jobs):
    def create(user, fields, topic):
        spec = jobs.index_spec(topic, index={"fields": fields})
        cleanup.callback(service.request, "DELETE", f"/v1/indexes/{spec['name']}", user=service.root)
        return service.request("POST", "/v1/indexes", spec, user)

    def alter(fields):
        spec = jobs.index_spec(growing, name=name, index={"fields": fields})
        return service.request("PUT", f"/v1/indexes/{name}", spec, owner)

    def check_no_room(response):
        assert response.status == 409 and b"bytes for jobs" in response.body

    topic, growing = broker.topic(), broker.topic()
    grants = [f"topic:{each}=read,describe-configs" for each in (topic, growing)]
    owner, newcomer, *others = [broker.user(unique("user"), *grants) for _ in range(10)]
    large = [f"field{number}".ljust(500, "x") for number in range(62)]
    name = create(owner, ["first", "second"], growing).ok(201)["spec"]["name"]
    for user in [owner, *others]:
        for _ in range(7):
            create(user, large, topic)

    check_no_room(alter(large))
    alter(["first"]).ok()

    # Further partitions would enlarge the status, and the offsets that `skip_deleted` stores.
    broker.admin.create_partitions([NewPartitions(growing, 50)])[growing].result()
    job = service.wait_for_job("indexes", name, lambda job: job["status"]["omitted_partitions"], owner, seconds=30)
    assert len(job["status"]["partitions"]) + job["status"]["omitted_partitions"] == 50
    check_no_room(service.request("POST", f"/v1/indexes/{name}/resume", {"skip_deleted": True}, owner))

    for action in "pause", "resume":
        service.request("POST", f"/v1/indexes/{name}/{action}", user=owner).ok()
    create(newcomer, [], topic).ok(201)
    create(service.root, large, topic).ok(201)
