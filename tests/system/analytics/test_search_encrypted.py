"""Indexes of a broker that encrypts its data."""

import secrets

import pytest

from system.analytics.indexes import ORDERS


@pytest.fixture(scope="module")
def broker(unstarted_broker):
    unstarted_broker.node.environment["MASTER_KEY"] = secrets.token_hex(32)
    return unstarted_broker.start("--encryption-key", "env:MASTER_KEY")


def test_an_index_needs_the_consent_of_the_operator(broker, service, indexes):
    spec = {"name": "index", "topic": broker.topic(), "index": {}}
    service.request("POST", "/v1/indexes", spec).rejected(40002, "--analytics-index-encrypted")
    service.request(
        "POST", "/v1/views", {"name": "v", "view": {"sql": f"SELECT count(*) FROM {spec['topic']}"}}
    ).rejected(40002, "encrypted at rest")
    service.flags.append("--analytics-index-encrypted=true")
    service.restart()
    assert indexes.offsets(indexes.indexed_topic(ORDERS), "bob") == [2]
