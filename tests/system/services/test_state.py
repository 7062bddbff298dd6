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


@pytest.mark.slow
def test_users_with_many_idempotency_keys_block_nobody(broker, services):
    def produce(user, key, count):
        url = f"{services.urls['http']}/v1/topics/{topic}/records/batch"
        return request("POST", url, [{"value": 0}] * count, {"Idempotency-Key": str(key)}, user)

    def new_user(name):
        markers = f"_tailwater_idempotency..by.{name}"
        return broker.user(name, f"topic:{topic}=write", f"topic:{markers}=all", f"transactional-id:{markers}.*=write")

    topic = broker.topic()
    hoarders = [new_user(f"hoarder{number}") for number in range(3)]
    for user in hoarders:
        responses = (produce(user, key, 1000) for key in range(1000))
        next(response for response in responses if response.status != 200).rejected(42901, "idempotency keys")

    assert produce(hoarders[0], 0, 1000).headers["Idempotency-Replayed"] == "true"
    produce(new_user("modest"), 0, 10).ok()
    produce(broker.root, 0, 1000).ok()
