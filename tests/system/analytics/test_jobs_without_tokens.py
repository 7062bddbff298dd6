"""Jobs on a broker without delegation tokens."""

import pytest

from system.analytics.jobs import orders

pytestmark = pytest.mark.brokers("standalone", "kafka")


@pytest.fixture(scope="module")
def broker(unstarted_broker):
    del unstarted_broker.enable_acls().settings["delegation.token.secret.key"]
    return unstarted_broker.start()


def test_job_needs_a_secret(broker, service, jobs):
    topic = broker.topic()
    broker.produce(topic, orders(1))
    service.request("POST", "/v1/sinks", jobs.sink_spec(topic), service.root).rejected(
        40301, "delegation.token.secret.key"
    )
    broker.properties(service.root, service.secrets / "root")
    jobs.assert_delivered(
        jobs.create(jobs.sink_spec(topic, credentials_secret="root"), service.root), [0], user=service.root
    )
