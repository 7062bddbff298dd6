"""The permissions that searching and indexing need."""

import pytest

from system.analytics.indexes import ORDERS

pytestmark = pytest.mark.brokers("standalone", "kafka")


@pytest.fixture(scope="module")
def broker(unstarted_broker):
    return unstarted_broker.enable_acls().start()


def test_needs_read_on_the_topic_on_every_instance(broker, service, indexes, start_service):
    topic, own_topic = indexes.indexed_topic(ORDERS), broker.topic()
    reader = broker.user("reader", f"topic:{topic}=read")
    stranger = broker.user("stranger", f"topic:{topic}=describe,write", f"topic:{own_topic}=read,describe-configs")
    query = f"SELECT customer FROM search('{topic}', 'gift')"
    for instance in (service, start_service()):
        assert instance.request("GET", f"/v1/indexes/{topic}", user=service.root).ok()["instance"] == service.url
        assert indexes.search(topic, "gift", instance, reader).ok()["hits"][0]["key"] == "o-2"
        assert indexes.sql(query, reader, instance).ok()["rows"] == [["bob"]]
        indexes.search(topic, "(", instance, reader).rejected(40002, "syntax")
        indexes.search(topic, "gift", instance, stranger).rejected(40301, "Read")
        indexes.search(topic, "gift", instance, stranger, forwarded=True).rejected(40301, "Read")
        indexes.search(own_topic, "gift", instance, stranger, index=topic).rejected(40401)
        assert indexes.sql(query, stranger, instance).status >= 400
        assert instance.request("POST", "/v1/search", {"topic": topic}).status == 401
    indexes.search(topic, "gift", instance, forwarded=True).rejected(50302, "being assigned")

    service.request("POST", "/v1/indexes", {"name": "a", "topic": topic, "index": {}}, reader).rejected(
        40301, "DescribeConfigs"
    )
    with_model = {"name": "b", "topic": own_topic, "index": {"vectors": {"model": "/etc"}}}
    service.request("POST", "/v1/indexes", with_model, stranger).rejected(40301, "Alter")


def test_another_users_index_does_not_displace_ones_own(broker, service, indexes):
    topic = broker.topic()
    broker.produce(topic, ORDERS)
    other = broker.user("squatter", f"topic:{topic}=read,describe-configs")
    service.request(
        "POST", "/v1/indexes", {"name": f"{topic}-empty", "topic": topic, "index": {"fields": ["none"]}}, other
    ).ok(201)
    indexes.catch_up(f"{topic}-empty")
    named = indexes.search(topic, "bob", index=f"{topic}-empty").ok()
    assert "of User:squatter has only the fields none" in named["warnings"][0]
    indexes.create(topic, {"fields": ["customer"]})
    indexes.catch_up(topic)
    result = indexes.search(topic, "bob").ok()
    assert (result["index"], result["total"], result["warnings"]) == (topic, 1, [])
