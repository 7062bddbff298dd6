"""Users share the memory for schemas and for idempotency keys."""

import itertools
import json

import pytest

from system.harness.services import ServicesProcess, create_service_users
from system.harness.web import request
from system.services.schemas import caller


@pytest.fixture(scope="module")
def broker(unstarted_broker):
    return unstarted_broker.enable_acls().start()


@pytest.fixture(scope="module")
def services(broker):
    names = ["registry", "http"]
    return ServicesProcess(broker, names, *create_service_users(broker, names), "--services-memory=128MiB").start()


@pytest.mark.brokers("standalone", "cluster")
def test_users_that_fill_the_registry_block_nobody_and_can_be_cleaned_up(broker, services):
    def register(name, size):
        schema = json.dumps({"type": "record", "name": "R", "fields": [], "doc": "x" * size})
        return users[name]("POST", f"/subjects/{name}-{next(numbers)}/versions", {"schema": schema})

    def check_admission():
        register("a", 900_000).rejected(42205, "--services-memory")
        users["a"]("PUT", "/config/a-unused", {"compatibility": "NONE"}).rejected(42205, "/owners")
        register("newcomer", 1000).ok()
        register("root", 400_000).ok()

    url, numbers = services.urls["registry"], itertools.count()
    users = {name: caller(url, user=broker.user(name, f"topic:{name}-*=all")) for name in [*"abcd", "newcomer"]}
    admin = users["root"] = caller(url, user=broker.root)
    users["b"]("PUT", "/config/b-without-versions", {"compatibility": "NONE"}).ok()
    for name, size in itertools.product("abcd", [900_000, 90_000]):
        while (response := register(name, size)).status == 200:
            pass
        response.rejected(42205, "no room")
    check_admission()

    before = admin("GET", "/owners").ok()
    assert before[0]["user"] == "a"
    broker.cli.run("users", "remove", "b", "-y")
    services.restart()
    assert admin("GET", "/owners").ok() == before
    check_admission()

    for path in ("/owners", "/owners/b"):
        users["a"]("GET", path).rejected(40301)
    for item in admin("GET", "/owners/b").ok():
        if item["type"] == "version":
            for query in ("", "?permanent=true"):
                admin("DELETE", f"/subjects/{item['subject']}/versions/{item['version']}{query}").ok()
        else:
            admin("DELETE", f"/{item['type']}/{item['subject']}").ok()
    assert "b" not in [owner["user"] for owner in admin("GET", "/owners").ok()]


def keyed_user(broker, name, topic):
    """Creates a user who may write to `topic` with idempotency keys."""
    markers = f"_tailwater_idempotency..by.{name}"
    return broker.user(name, f"topic:{topic}=write", f"topic:{markers}=all", f"transactional-id:{markers}.*=write")


@pytest.mark.slow
def test_users_with_many_idempotency_keys_block_nobody(broker, services):
    def produce(user, key, count):
        url = f"{services.urls['http']}/v1/topics/{topic}/records/batch"
        return request("POST", url, [{"value": 0}] * count, {"Idempotency-Key": str(key)}, user)

    topic = broker.topic()
    hoarders = [keyed_user(broker, f"hoarder{number}", topic) for number in range(3)]
    for user in hoarders:
        responses = (produce(user, key, 1000) for key in range(1000))
        next(response for response in responses if response.status != 200).rejected(42901, "idempotency keys")

    assert produce(hoarders[0], 0, 1000).headers["Idempotency-Replayed"] == "true"
    produce(keyed_user(broker, "modest", topic), 0, 10).ok()
    produce(broker.root, 0, 1000).ok()


def test_instance_without_room_for_stored_keys_replays_them(broker, services, cleanup):
    def produce(instance, key, value=0):
        url = f"{instance.urls['http']}/v1/topics/{topic}/records/batch"
        return request("POST", url, [{"value": value}], {"Idempotency-Key": key}, user)

    topic = broker.topic()
    user = keyed_user(broker, "repeater", topic)
    roomy = ServicesProcess(broker, ["http"])
    cleanup.callback(roomy.kill)
    roomy.start()

    # In each partition, the key's marker follows more markers than `services` has room for.
    markers = broker.topic(name="_tailwater_idempotency..by.repeater", partitions=8)
    large = [(bytes([number]) * 16, b"\1" + bytes(16 + 12 * 70_000)) for number in range(3)]
    for partition in range(8):
        broker.produce(markers, large, partition=partition)
    original = produce(roomy, "acknowledged").ok()

    for _ in range(2):
        replay = produce(services, "acknowledged")
        assert replay.ok() == original
        assert replay.headers["Idempotency-Replayed"] == "true"
    assert produce(services, "acknowledged", value=1).status == 422
    produce(services, "new").rejected(42901, "idempotency keys")
