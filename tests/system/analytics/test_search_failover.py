"""An index on an instance that the others cannot reach securely."""

import pytest

from system.analytics.indexes import ORDERS

pytestmark = [pytest.mark.slow, pytest.mark.brokers("standalone", "kafka")]


@pytest.fixture(scope="module")
def broker(unstarted_broker):
    return unstarted_broker.enable_acls().start()


@pytest.fixture(scope="module")
def service(new_service):
    return new_service("--analytics-advertise", "http://analytics.invalid:8084").start()


def test_never_forwards_in_clear_text_and_rebuilds_on_another_instance(service, indexes, start_service, cleanup):
    topic = indexes.indexed_topic(ORDERS)
    other = start_service()
    indexes.search(topic, "alice", other).rejected(50302, "unencrypted")
    service.kill()
    cleanup.callback(service.start)
    indexes.wait_for_total(topic, "alice", 3, service=other)
