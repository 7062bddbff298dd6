"""The console without --console-messages."""

import pytest

from system.analytics.console import query
from system.harness.visitor import Visitor
from system.harness.web import authority

pytestmark = pytest.mark.brokers("standalone", "kafka")


def test_nothing_shows_record_contents(broker, service):
    visitor, topic = Visitor(authority(service.console)), broker.topic()
    broker.produce(topic, [{"n": 1}, {"n": 2}, {"n": 3}, "confidential"])
    assert "--console-messages" in query(visitor, f"SELECT * FROM {topic}", 403)
    visitor.get(f"/messages?topic={topic}&match=index&filter=n:1", 403)
    service.request("POST", "/v1/sinks", {"name": "lake", "topic": topic, "sink": {"parquet": f"{broker.work}/lake"}})
    service.wait_for_state("sinks", "lake", "failed", "offset 3")
    assert "offset 3" not in visitor.get("/sink?name=lake")
